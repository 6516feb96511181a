//! A job remembers each successful id until it is forgotten.

use crate::jobs::{begin, runs};
use crate::support::client;
use crate::support::fake_backend::{FakeBackend, Step};
use crate::with_time;
use dlock_core::backend::{LockBackend, Note};
use dlock_core::memory::Memory;
use dlock_core::{Clock, Config, Error, ErrorKind, Job, JobOutcome, LockKey, Locks, Registry, StoreMove, StoreUrl};
use futures_util::TryStreamExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

pub(crate) fn ids(name: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{name}-{number}")).collect()
}

/// Ids of the greatest length that all belong to one page of the archive.
pub(crate) fn crowded_ids(name: &str, count: usize) -> Vec<String> {
    let page = |id: &str| {
        let hash =
            id.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
        let fold = |hash: u64| hash ^ (hash >> 33);
        fold(fold(hash).wrapping_mul(0xff51_afd7_ed55_8ccd)).wrapping_mul(0xc4ce_b9fe_1a85_ec53) >> 56
    };
    let longest = |number: usize| format!("{name}{number:0width$}", width = Job::MAX_ID_BYTES - name.len());
    (0..).map(longest).filter(|id| page(id) == 0).take(count).collect()
}

/// Calls the job for each id, and returns how many have run.
pub(crate) async fn deploy(job: &Job, ids: &[String]) -> usize {
    let mut count = 0;
    for id in ids {
        count += usize::from(runs(&job.clone().once_for(id)).await);
    }
    count
}

/// How many notes the store has, and their bytes.
pub(crate) async fn space(memory: &Memory) -> (usize, usize) {
    let notes: Vec<_> = memory.notes().unwrap().list_notes("").try_collect().await.unwrap();
    for (name, text) in &notes {
        assert!(text.len() <= Note::MAX_BYTES && name.as_str().len() <= Note::MAX_NAME_BYTES, "{name}");
    }
    (notes.len(), notes.iter().map(|(_, text)| text.len()).sum())
}

pub(crate) async fn connect(url: &StoreUrl) -> Locks {
    Registry::new().connect_with(&Config::new(url.clone())).await.unwrap()
}

pub(crate) async fn prepare(old: &StoreUrl, new: &StoreUrl) -> StoreMove {
    StoreMove::prepare(&Registry::new(), old, new).await.unwrap()
}

#[tokio::test]
async fn second_deployment_repeats_none_of_33_migrations() {
    let memory = Memory::new();
    let migrations = ids("schema", 33);
    let job = client(&memory).job("migrate");
    assert_eq!(deploy(&job, &migrations[..1]).await, 1);
    let mut first = job.clone().once_for(&migrations[0]).done().await.unwrap().unwrap();
    assert_eq!(deploy(&job, &migrations).await, 32);

    let job = client(&memory).job("migrate");
    assert_eq!(deploy(&job, &migrations).await, 0);
    let oldest = job.once_for(&migrations[0]);
    first.label.clear();
    assert_eq!(oldest.done().await.unwrap(), Some(first));
    // A failed forced run leaves the success.
    begin(&oldest.clone().force()).await.fail("on purpose").await.unwrap();
    assert!(!runs(&oldest).await && runs(&oldest.force()).await);
}

async fn ids_cost_little_and_survive_a_move(name: &str, count: usize) {
    let memory = Memory::named(name);
    let requests = Arc::new(AtomicUsize::new(0));
    let store = FakeBackend::over(&memory).count(Step::CALLS, &requests);
    let locks = Locks::new(store).unwrap();
    locks.lock("first").acquire().await.unwrap().release().await.unwrap();
    let ids: Vec<_> = (0..count).map(|number| format!("{number:036}")).collect();
    for must_run in [true, false] {
        let mut costs = Vec::new();
        for id in &ids {
            let before = requests.load(Ordering::Relaxed);
            assert_eq!(runs(&locks.job("orders").once_for(id)).await, must_run, "{id}");
            costs.push(requests.load(Ordering::Relaxed) - before);
        }
        let [least, most] = [costs.iter().min(), costs.iter().max()].map(|cost| *cost.unwrap());
        assert!(most <= least + if must_run { 3 } else { 1 }, "a call takes {least} to {most} requests");
    }
    let listed: Vec<_> = locks.jobs("").try_collect().await.unwrap();
    assert_eq!((listed.len(), listed[0].runs.len()), (1, Job::REMEMBERED_IDS));
    let (notes, full) = space(&memory).await;
    assert!(notes <= 257, "{notes} notes");

    let [old, new] = [format!("memory:{name}"), format!("memory:{name}-new")].map(|url| url.parse().unwrap());
    let plan = prepare(&old, &new).await;
    drop(plan.switch().await.unwrap());
    let job = connect(plan.new_url()).await.job("orders");
    assert_eq!(deploy(&job, &ids).await, 0);

    assert!(job.forget().await.unwrap());
    let (_, left) = space(&Memory::named(&format!("{name}-new"))).await;
    println!("{count} ids take {full} bytes in {notes} notes, and leave {left}");
    assert!(left < full / 2, "{left} of {full} bytes are left");
    assert_eq!(deploy(&job, &ids[..80]).await, 80);
}

#[tokio::test]
async fn hundreds_of_ids_cost_little_and_survive_a_move() {
    ids_cost_little_and_survive_a_move("hundreds", 400).await;
}

#[tokio::test]
#[ignore = "full: makes 30,000 calls"]
async fn ten_thousand_ids_cost_little_and_survive_a_move() {
    ids_cost_little_and_survive_a_move("thousands", 10_000).await;
}

#[tokio::test]
async fn full_page_passes_ids_on_and_long_names_keep_jobs_apart() {
    let memory = Memory::new();
    let [one, other] = ["a", "b"].map(|end| client(&memory).job(format!("{}{end}", "é".repeat(99))));
    let ids = crowded_ids("x", 120);
    assert_eq!([deploy(&one, &ids).await, deploy(&other, &ids[..40]).await], [120, 40]);
    let (notes, full) = space(&memory).await;
    assert_eq!((deploy(&one, &ids).await, notes), (0, 8));
    assert!(other.forget().await.unwrap());
    assert_eq!(deploy(&one, &ids).await, 0);
    assert!(one.forget().await.unwrap());
    assert!(space(&memory).await.1 < full / 10);
    assert_eq!([deploy(&one, &ids).await, deploy(&one, &ids).await], [120, 0]);
}

#[tokio::test]
async fn switch_joins_the_ids_of_two_stores_that_both_have_the_job() {
    let [old, new] = ["memory:joined-old", "memory:joined-new"].map(|url| url.parse().unwrap());
    let [of_old, of_new, of_both] = [crowded_ids("old", 80), crowded_ids("new", 80), crowded_ids("both", 2)];
    for key in ["a", "b"] {
        deploy(&connect(&old).await.job(key), &of_old).await;
        deploy(&connect(&new).await.job(key), &of_new).await;
    }
    let plan = prepare(&old, &new).await;
    // Only the switch joins the notes of `a`.
    let all = [of_old, of_new].concat();
    let job = connect(plan.both()).await.job("b");
    assert_eq!([deploy(&job, &all).await, deploy(&job, &of_both).await], [0, 2]);
    drop(plan.switch().await.unwrap());
    let moved = connect(plan.new_url()).await;
    assert_eq!(deploy(&moved.job("a"), &all).await, 0);
    assert_eq!(deploy(&moved.job("b"), &[all, of_both].concat()).await, 0);
    space(&Memory::named("joined-new")).await;
}

#[tokio::test]
async fn forgotten_trial_in_one_store_does_not_forget_the_ids_of_the_other() {
    // The second number says how many ids succeed after the trial.
    for (is_tried_in_new, later) in [(true, 0), (true, 40), (false, 0), (false, 40)] {
        let url = |store| format!("memory:tried-{store}-{is_tried_in_new}-{later}").parse().unwrap();
        let [old, new] = ["old", "new"].map(url);
        let [real, tried] = if is_tried_in_new { [&old, &new] } else { [&new, &old] };
        let ids = ids("schema", 60 + later);
        let job = connect(real).await.job("a");
        deploy(&job, &ids[..60]).await;
        // A run's number is its millisecond, or higher if the runs come faster. The trial needs a number of its own.
        tokio::time::sleep(std::time::Duration::from_millis(70)).await;
        let trial = connect(tried).await.job("a").once_for("trial");
        assert!(runs(&trial).await && trial.forget().await.unwrap());
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        assert_eq!(deploy(&job, &ids).await, later);
        let plan = prepare(&old, &new).await;
        assert_eq!(deploy(&connect(plan.both()).await.job("a"), &ids).await, 0);
        drop(plan.switch().await.unwrap());
        let moved = connect(plan.new_url()).await.job("a");
        assert_eq!(deploy(&moved, &ids).await, 0);
        assert!(runs(&moved.once_for("trial")).await);
    }
}

#[tokio::test]
async fn forget_with_an_id_is_refused_if_other_ids_would_run_again() {
    let locks = client(&Memory::new());
    let job = locks.job("a");
    let ids = ids("id", 100);
    deploy(&job, &ids).await;
    for id in ["id-1", "id-99", "unknown"] {
        let error = job.clone().once_for(id).forget().await.unwrap_err();
        assert!(error.kind() == ErrorKind::InvalidConfig && error.message().contains("force"), "{error}");
    }
    assert_eq!(deploy(&job, &ids).await, 0);
    assert!(job.forget().await.unwrap());

    // A failure without a limit of attempts blocks nothing, so nothing is lost with it.
    begin(&job.clone().once_for("failed")).await.fail("").await.unwrap();
    let only = job.clone().once_for("only");
    assert!(runs(&only).await && only.forget().await.unwrap() && runs(&only).await);
    begin(&job.once_for("failed").attempts(1)).await.fail("").await.unwrap();
    assert_eq!(only.forget().await.unwrap_err().kind(), ErrorKind::InvalidConfig);
}

/// A client that can write only this many notes.
pub(crate) fn crashing(memory: &Memory, writes: usize) -> Job {
    let written = AtomicUsize::new(0);
    let store = FakeBackend::over(memory).check(&[Step::SwapNote], move |_| {
        let has_crashed = written.fetch_add(1, Ordering::Relaxed) >= writes;
        if has_crashed { Err(Error::new(ErrorKind::Unavailable, "the client has crashed")) } else { Ok(()) }
    });
    Locks::new(store).unwrap().job("a")
}

#[tokio::test(start_paused = true)]
async fn crash_between_two_writes_forgets_no_id() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let job = client(&memory).job("a").wait();
    let ids = crowded_ids("x", 100);
    deploy(&job, &ids[..95]).await;
    // A run writes a lower page, the top page, its beginning and its end.
    for (writes, id) in ids[95..].iter().enumerate() {
        let _crashed =
            with_time(&clock, crashing(&memory, writes).once_for(id).run(async |_| Ok::<_, Error>(()))).await;
        memory.lose("a");
        assert_eq!(with_time(&clock, runs(&job.clone().once_for(id))).await, writes < 4, "{writes}");
    }
    assert_eq!(deploy(&job, &ids).await, 0);
}

#[tokio::test(start_paused = true)]
async fn first_write_of_forget_forgets_all_ids_and_a_second_call_frees_their_space() {
    let clock = Clock::manual();
    let ids = ids("schema", 80);
    for is_repeated in [false, true] {
        let memory = Memory::with_clock(clock.clone());
        let job = client(&memory).job("a");
        deploy(&job, &ids).await;
        with_time(&clock, crashing(&memory, 1).forget()).await.unwrap_err();
        if is_repeated {
            let (_, before) = space(&memory).await;
            assert!(!job.forget().await.unwrap() && space(&memory).await.1 < before);
        }
        assert_eq!([deploy(&job, &ids).await, deploy(&job, &ids).await], [80, 0]);
    }
}

#[tokio::test]
async fn waiter_finds_an_id_that_was_archived_during_its_wait() {
    let memory = Memory::new();
    let locks = client(&memory);
    let job = locks.job("a");
    deploy(&job, &ids("before", 40)).await;
    let lock = locks.lock("a").acquire().await.unwrap();
    let waiter = tokio::spawn(client(&memory).job("a").once_for("during-0").wait().begin());
    crate::support::queued(&locks, 1).await;
    for id in ids("during", 40) {
        let JobOutcome::Ran(run) = job.clone().once_for(id).begin_with(&lock.held()).await.unwrap() else { panic!() };
        run.succeed().await.unwrap();
    }
    lock.release().await.unwrap();
    assert!(matches!(waiter.await.unwrap().unwrap(), JobOutcome::AlreadyDone(_)));
}

#[tokio::test]
async fn unreadable_note_stops_a_call_before_its_work_and_is_named() {
    for name in ["a/dlock-done-00", "a/dlock-orders", "a"] {
        let memory = Memory::new();
        let job = client(&memory).job("a");
        let ids = crowded_ids("x", 41);
        deploy(&job, &ids[..40]).await;
        let name = LockKey::new(name).unwrap();
        let note = memory.notes().unwrap().read_note(&name).await.unwrap();
        let truncated = note.as_ref().map_or("other data", |note| &note.text[..100]);
        assert!(memory.notes().unwrap().swap_note(&name, note.as_ref(), truncated).await.unwrap());
        let error = job.once_for(&ids[40]).begin().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Corrupt);
        assert!(error.to_string().contains(&format!("{name:?}")), "{error}");
        assert_eq!(error.to_string().contains(r#""a""#), name.as_str() == "a", "{error}");
    }
}
