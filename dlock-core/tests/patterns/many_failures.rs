//! A job remembers the used attempts of each id until a retry, however many ids have failed.

use crate::jobs::{begin, runs};
use crate::many_ids::{connect, crashing, crowded_ids, deploy, ids, prepare, space};
use crate::support::client;
use crate::{settle, with_time};
use dlock_core::backend::LockBackend;
use dlock_core::memory::Memory;
use dlock_core::{__private, Clock, Error, ErrorKind, Job, JobOutcome};
use futures_util::TryStreamExt;

/// Calls the job for each id with work that fails, and returns how many have started.
async fn fail(job: &Job, ids: &[String]) -> usize {
    let mut started = 0;
    for id in ids {
        match job.clone().once_for(id).begin().await {
            Ok(JobOutcome::Ran(run)) => {
                started += 1;
                run.fail("no disk").await.unwrap();
            }
            Ok(outcome) => panic!("{id}: {outcome:?}"),
            Err(error) => assert_eq!(error.kind(), ErrorKind::OutOfAttempts, "{error}"),
        }
    }
    started
}

fn hashes(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{number:064x}")).collect()
}

#[tokio::test]
async fn no_failed_id_starts_again_before_a_retry() {
    for ids in [ids("order", 40), hashes(40)] {
        let memory = Memory::new();
        let job = client(&memory).job("a").attempts(1);
        assert_eq!([fail(&job, &ids).await, fail(&job, &ids).await], [ids.len(), 0]);
        assert_eq!(job.clone().once_for(&ids[0]).done().await.unwrap(), None);
        let notes: Vec<_> = memory.notes().unwrap().list_notes("").try_collect().await.unwrap();
        assert!(notes.iter().all(|(name, _)| name.as_str() == "a" || name.as_str().starts_with("a/dlock-done-")));
        assert_eq!(client(&memory).jobs("").try_collect::<Vec<_>>().await.unwrap().len(), 1);

        assert!(client(&memory).job("a").retry().await.unwrap());
        assert_eq!([fail(&job, &ids).await, fail(&job, &ids).await], [ids.len(), 0]);
        assert!(client(&memory).job("a").retry().await.unwrap());
        assert_eq!([deploy(&job, &ids).await, deploy(&job, &ids).await], [ids.len(), 0]);
        assert!(!client(&memory).job("a").retry().await.unwrap());
        space(&memory).await;
    }
}

#[tokio::test]
async fn full_page_passes_attempts_on() {
    let memory = Memory::new();
    let job = client(&memory).job("a").attempts(1);
    let ids = crowded_ids("x", 100);
    assert_eq!([fail(&job, &ids).await, fail(&job, &ids).await], [100, 0]);
    assert!(space(&memory).await.0 > 2);
    assert!(client(&memory).job("a").retry().await.unwrap());
    assert_eq!([fail(&job, &ids).await, fail(&job, &ids).await], [100, 0]);
}

#[tokio::test]
async fn failures_stay_beside_many_successes_with_long_ids() {
    let job = client(&Memory::new()).job("a").attempts(1);
    let ids = hashes(80);
    let mut failed = Vec::new();
    for pair in ids.chunks(2) {
        assert_eq!([fail(&job, &pair[..1]).await, deploy(&job, &pair[1..]).await], [1, 1]);
        failed.push(pair[0].clone());
    }
    assert_eq!(fail(&job, &failed).await, 0);
}

#[tokio::test]
async fn count_of_an_id_continues_after_many_others() {
    let job = client(&Memory::new()).job("a").attempts(3);
    let ids = ids("order", 50);
    for started in [50, 50, 50, 0] {
        assert_eq!(fail(&job, &ids).await, started);
    }
}

#[tokio::test]
async fn crashed_and_given_up_ids_are_remembered_too() {
    let memory = Memory::new();
    let job = client(&memory).job("a").wait();
    let crashed = client(&memory).job("a").once_for("crashed").attempts(1);
    std::mem::forget(begin(&crashed).await);
    memory.lose("a");
    __private::give_up(begin(&job.clone().once_for("given up")).await, "").await.unwrap();
    fail(&job.clone().attempts(1), &ids("order", 40)).await;
    assert_eq!(fail(&job.clone().attempts(1), &["crashed".to_owned()]).await, 0);
    assert_eq!(fail(&job, &["given up".to_owned()]).await, 0);
}

#[tokio::test(start_paused = true)]
async fn spawned_id_stays_given_up_after_many_others() {
    let clock = Clock::manual();
    let job = client(&Memory::with_clock(clock.clone())).job("a");
    let spawned = job.clone().once_for("first").spawn(async |_| Err("no disk")).unwrap();
    crate::pass(&clock, 90).await;
    assert_eq!(spawned.stop().await.unwrap_err().kind(), ErrorKind::OutOfAttempts);
    fail(&job.clone().attempts(1), &ids("order", 40)).await;
    let spawned = job.once_for("first").spawn(async |_| Ok::<_, Error>(())).unwrap();
    settle().await;
    assert_eq!(spawned.stop().await.unwrap_err().kind(), ErrorKind::OutOfAttempts);
}

#[tokio::test]
async fn retry_of_single_ids_frees_each_of_them_and_no_other() {
    for count in [12, 60] {
        let job = client(&Memory::new()).job("a").attempts(1);
        let ids = ids("order", count);
        fail(&job, &ids).await;
        let (kept, retried) = ids.split_at(2);
        for id in retried.iter().rev() {
            assert!(job.clone().once_for(id).retry().await.unwrap(), "{id}");
        }
        assert!(!job.clone().once_for("unknown").retry().await.unwrap());
        assert_eq!([fail(&job, kept).await, fail(&job, retried).await, fail(&job, &ids).await], [0, count - 2, 0]);
    }
}

#[tokio::test]
async fn retries_of_single_ids_keep_the_retry_of_all() {
    let locks = client(&Memory::new());
    let job = locks.job("a").attempts(1);
    let [earlier, later] = [ids("earlier", 3), ids("later", 10)];
    fail(&job, &earlier).await;
    assert!(locks.job("a").retry().await.unwrap());
    fail(&job, &later).await;
    for id in &later {
        assert!(job.clone().once_for(id).retry().await.unwrap());
    }
    assert_eq!(fail(&job, &[earlier, later].concat()).await, 13);
}

#[tokio::test]
async fn retry_finds_a_failure_that_has_left_the_history() {
    let locks = client(&Memory::new());
    let job = locks.job("a").attempts(1);
    let ids = ids("order", 40);
    fail(&job, &ids).await;
    assert_eq!(deploy(&job.clone().force(), &ids[1..]).await, 39);
    assert_eq!(fail(&job, &ids[..1]).await, 0);
    assert!(locks.job("a").retry().await.unwrap());
    assert!(runs(&job.once_for(&ids[0])).await && !locks.job("a").retry().await.unwrap());
}

#[tokio::test]
async fn used_attempts_survive_a_move_and_end_with_forget() {
    let [old, new] = ["memory:failed-old", "memory:failed-new"].map(|url| url.parse().unwrap());
    let [of_old, of_new, of_both] = [ids("old", 50), ids("new", 30), ids("both", 3)];
    for key in ["a", "b"] {
        fail(&connect(&old).await.job(key).attempts(1), &of_old).await;
        fail(&connect(&new).await.job(key).attempts(1), &of_new).await;
    }
    let plan = prepare(&old, &new).await;
    // Only the switch joins the notes of `a`.
    let all = [of_old, of_new].concat();
    let job = connect(plan.both()).await.job("b").attempts(1);
    assert_eq!([fail(&job, &all).await, fail(&job, &of_both).await], [0, 3]);
    drop(plan.switch().await.unwrap());
    let moved = connect(plan.new_url()).await;
    assert_eq!(fail(&moved.job("b").attempts(1), &[all.clone(), of_both].concat()).await, 0);
    let job = moved.job("a").attempts(1);
    assert_eq!(fail(&job, &all).await, 0);

    assert!(moved.job("a").forget().await.unwrap());
    let notes: Vec<_> = Memory::named("failed-new").notes().unwrap().list_notes("a").try_collect().await.unwrap();
    assert!(notes.iter().all(|(_, text)| !text.contains("old-") && !text.contains("new-")), "{notes:?}");
    assert_eq!([fail(&job, &all).await, fail(&job, &all).await], [80, 0]);
}

#[tokio::test(start_paused = true)]
async fn crash_between_two_writes_forgets_no_attempt() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let job = client(&memory).job("a").attempts(1).wait();
    let ids = ids("order", 32);
    fail(&job, &ids).await;
    // A run writes a page, its beginning and its end.
    for writes in 0..3 {
        let call = crashing(&memory, writes).once_for(format!("crash-{writes}")).attempts(1);
        let _crashed = with_time(&clock, call.run(async |_| Ok::<_, Error>(()))).await;
        memory.lose("a");
        assert_eq!(with_time(&clock, fail(&job, &ids)).await, 0, "{writes}");
    }
    // The first write of `forget` suffices.
    with_time(&clock, crashing(&memory, 1).forget()).await.unwrap_err();
    assert_eq!(fail(&job, &ids).await, 32);
}
