//! One busy record with an inbox: distant clients get their turns, and nobody else pays much for that (rule I1).

use super::busy_keys::{Crowd, LockOf, Refused, permit, reader, writer};
use super::inboxes::{ItemTable, Poster};
use super::remote::{Route, Site};
use super::{SECOND, events, millis, simulate};
use crate::{ErrorKind, Locks, locked};
use std::time::Duration;

/// Four near replicas, which make 40 calls a second.
fn near(site: &Site, table: &ItemTable, poster: Poster, lock: LockOf) -> Crowd {
    Crowd { connect: Some(table.connect(site, poster)), ..Crowd::new(4, 40, lock) }
}

fn distant(site: &Site, table: &ItemTable, poster: Poster, round_trip: u64) -> Locks {
    table.connect(site, poster)(&Route::of(millis(round_trip)))
}

/// Runs a crowd alone. Returns its failed calls, and its write units.
fn alone(seed: u64, poster: Poster, crowd: Crowd, time: Duration) -> (Vec<Refused>, usize) {
    simulate(seed, |site| async move {
        let table = ItemTable::default();
        let refused = Crowd { connect: Some(table.connect(&site, poster)), ..crowd }.run(site, time).await;
        (refused, table.write_units())
    })
}

/// Returns the failed calls of `crowd`, which runs for ten seconds beside the near replicas.
fn beside_near_replicas(seed: u64, near_poster: Poster, poster: Poster, crowd: Crowd) -> usize {
    simulate(seed, |site| async move {
        let table = ItemTable::default();
        near(&site, &table, near_poster, permit).start(&site).await;
        Crowd { connect: Some(table.connect(&site, poster)), ..crowd }.run(site, 10 * SECOND).await.len()
    })
}

#[test]
fn distant_clients_get_free_permits() {
    for (replicas, calls_per_second, round_trip) in [(1, 1, 70), (4, 10, 70), (1, 1, 150)] {
        let crowd = Crowd {
            round_trip: millis(round_trip),
            wait: 2 * SECOND,
            ..Crowd::new(replicas, calls_per_second, permit)
        };
        let failed = |poster| beside_near_replicas(0, poster, poster, crowd.clone());
        assert_eq!(failed(Poster::Posts), 0, "{replicas} at {round_trip} ms");
        assert!(failed(Poster::Old) > 0, "the load is too light for {replicas} at {round_trip} ms");
    }
}

#[test]
fn distant_holder_keeps_its_permit_for_two_minutes() {
    let keeps = |poster| {
        simulate(0, |site| async move {
            let table = ItemTable::default();
            let guard = permit(&distant(&site, &table, poster, 150)).acquire().await.unwrap();
            near(&site, &table, poster, permit).start(&site).await;
            let is_kept = site.clock.timeout_at(site.clock.now() + 120 * SECOND, guard.lost()).await.is_none();
            is_kept && guard.release().await.is_ok()
        })
    };
    assert!(keeps(Poster::Posts) && !keeps(Poster::Old));
}

#[test]
fn reset_connection_costs_a_distant_client_no_call_and_no_permit() {
    simulate(0, |site| async move {
        let table = ItemTable::default();
        let (locks, faults) = table.client(&site, Poster::Posts, millis(70));
        let guard = permit(&locks).ttl(5 * SECOND).acquire().await.unwrap();
        Crowd { calls_per_second: 100, ..near(&site, &table, Poster::Posts, permit) }.start(&site).await;
        for call in 0..30 {
            locked(&faults).resets_connection |= call % 10 == 3;
            let ran = permit(&locks).wait_at_most(2 * SECOND).run(async |_| ()).await;
            assert!(ran.is_ok() && guard.is_valid(), "call {call}: {ran:?}");
        }
        assert!(!locked(&faults).resets_connection);
    });
}

#[test]
fn late_release_of_a_grant_in_a_pause_frees_no_later_lock() {
    simulate(0, |site| async move {
        let table = ItemTable::default();
        let (locks, faults) = table.client(&site, Poster::Posts, millis(70));
        locked(&faults).fails_over = true;
        let first = writer(&locks).acquire().await.unwrap();
        table.deliver_late_post(&faults);
        let rival = distant(&site, &table, Poster::Posts, 5);
        let second = writer(&rival).wait_at_most(2 * SECOND).acquire().await;
        let overlap = first.valid_until().since(site.clock.now());
        assert!(first.is_valid() && second.is_err(), "two clients hold the lock for {overlap:?}");
    });
}

#[test]
fn distant_writer_gets_the_lock_beside_readers() {
    let gets = |poster| {
        simulate(0, |site| async move {
            let table = ItemTable::default();
            Crowd { calls_per_second: 100, ..near(&site, &table, poster, reader) }.start(&site).await;
            writer(&distant(&site, &table, poster, 70)).wait_at_most(2 * SECOND).acquire().await.is_ok()
        })
    };
    assert!(gets(Poster::Posts) && !gets(Poster::Old));
}

#[test]
fn distant_try_and_break_succeed() {
    simulate(0, |site| async move {
        let table = ItemTable::default();
        Crowd { calls_per_second: 100, ..near(&site, &table, Poster::Posts, permit) }.start(&site).await;
        let guard = permit(&distant(&site, &table, Poster::Posts, 70)).try_acquire().await.unwrap().unwrap();
        let operator = distant(&site, &table, Poster::Posts, 70);
        assert!(operator.break_lock(guard.key().as_str(), &guard.holder()).await.unwrap());
        assert!(!operator.break_lock(guard.key().as_str(), &guard.holder()).await.unwrap());
        assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::LeaseLost);
    });
}

#[test]
fn wait_that_ends_during_its_post_times_out_and_leaves_nothing() {
    simulate(0, |site| async move {
        let table = ItemTable::default();
        Crowd { calls_per_second: 100, ..near(&site, &table, Poster::Posts, permit) }.start(&site).await;
        for limit in (260..420).step_by(20) {
            let locks = distant(&site, &table, Poster::Posts, 100);
            let error = permit(&locks).label("distant").wait_at_most(millis(limit)).acquire().await.err();
            assert!(error.as_ref().is_none_or(|error| error.kind() == ErrorKind::TimedOut), "{limit} ms: {error:?}");
            site.clock.sleep(2 * SECOND).await;
            let holders = locks.inspect("busy").await.unwrap().holders;
            assert!(holders.iter().all(|holder| holder.label.as_deref() != Some("distant")), "{limit} ms");
        }
    });
}

#[test]
fn crowds_complete_their_calls_for_fewer_write_units() {
    let readers = Crowd { round_trip: millis(50), wait: 2 * SECOND, ..Crowd::new(64, 96, reader) };
    for crowd in [Crowd::new(16, 200, permit), readers] {
        let [(refused, units), (refused_before, units_before)] =
            [Poster::Posts, Poster::Old].map(|poster| alone(0, poster, crowd.clone(), 3 * SECOND));
        println!("{} replicas: {} failed calls, and {units} write units", crowd.replicas, refused.len());
        println!("without posts: {} failed calls, and {units_before} write units", refused_before.len());
        assert!(refused.is_empty(), "{:?}", refused[0].error);
        assert!(units < units_before);
    }
}

#[test]
fn near_replicas_pay_at_most_a_fifth_more() {
    let [(refused, units), (_, units_before)] =
        [Poster::Posts, Poster::Old].map(|poster| alone(0, poster, Crowd::new(4, 40, permit), 20 * SECOND));
    println!("{units} write units, and {units_before} without posts");
    assert!(refused.is_empty() && units * 5 <= units_before * 6);
}

#[test]
fn clients_that_take_turns_send_no_further_request() {
    let requests = |poster| {
        simulate(0, |site| async move {
            let table = ItemTable::default();
            let clients = [5, 70].map(|round_trip| distant(&site, &table, poster, round_trip));
            for turn in [0, 0, 1, 1, 0, 1, 0] {
                writer(&clients[turn]).acquire().await.unwrap().release().await.unwrap();
            }
            (table.requests(), table.write_units())
        })
    };
    assert_eq!(requests(Poster::Posts), requests(Poster::Old));
}

#[test]
fn clients_that_cannot_post_lose_no_more_beside_those_that_do() {
    let crowd = Crowd { round_trip: millis(20), wait: millis(300), ..Crowd::new(2, 10, permit) };
    for poster in [Poster::LacksRight, Poster::Old] {
        let failed = |near| (0..2).map(|seed| beside_near_replicas(seed, near, poster, crowd.clone())).sum::<usize>();
        let (beside_posts, before) = (failed(Poster::Posts), failed(Poster::Old));
        println!("{poster:?}: {beside_posts} of about 200 calls fail, and {before} without posts");
        // The runs draw different random numbers, so allow for two standard deviations.
        assert!(before > 0 && beside_posts <= before + 2 * (2 * before).isqrt());
    }
}

#[test]
#[ignore = "full: crowds take long to simulate"]
fn clients_that_cannot_post_lose_no_more_in_a_crowd() {
    let readers = Crowd { round_trip: millis(50), wait: 2 * SECOND, ..Crowd::new(32, 48, reader) };
    let mut is_fair = true;
    for crowd in [Crowd::new(16, 200, permit), readers] {
        for poster in [Poster::LacksRight, Poster::Old] {
            let [beside_posts, before] = [Poster::Posts, Poster::Old].map(|others| {
                let crowd = crowd.clone();
                simulate(0, |site| async move {
                    let table = ItemTable::default();
                    let others = Crowd { connect: Some(table.connect(&site, others)), ..crowd.clone() };
                    tokio::spawn(others.run(site.clone(), 60 * SECOND));
                    let connect = Some(table.connect(&site, poster));
                    Crowd { replicas: 4, calls_per_second: 10, connect, ..crowd }.run(site, 6 * SECOND).await.len()
                })
            });
            println!(
                "{poster:?} among {}: {beside_posts} of about 60 calls fail, and {before} without posts",
                crowd.replicas
            );
            is_fair &= beside_posts <= before + 2 * (2 * before + 1).isqrt();
        }
    }
    assert!(is_fair);
}

#[test]
fn ticket_is_renewed_beside_clients_that_post() {
    let near = Crowd { wait: millis(10), ..Crowd::new(8, 100, writer) };
    let far = Crowd { wait: SECOND, round_trip: millis(50), ..Crowd::new(16, 20, writer) };
    for (crowd, round_trip) in [(near, 10), (far, 50)] {
        simulate(0, |site| async move {
            let table = ItemTable::default();
            let locks = distant(&site, &table, Poster::Posts, round_trip);
            let ticket = writer(&locks).acquire().await.unwrap().into_ticket(600 * SECOND).await.unwrap();
            Crowd { connect: Some(table.connect(&site, Poster::Posts)), ..crowd }.start(&site).await;
            for _ in 0..20 {
                locks.renew_ticket(&ticket, 900 * SECOND).await.unwrap();
                site.clock.sleep(millis(100)).await;
            }
        });
    }
}

#[test]
fn user_without_the_right_is_warned_once_and_fails_no_call() {
    simulate(0, |site| async move {
        let table = ItemTable::default();
        let crowd = Crowd { connect: Some(table.connect(&site, Poster::LacksRight)), ..Crowd::new(8, 100, permit) };
        let refused = crowd.run(site, 5 * SECOND).await;
        assert!(refused.is_empty(), "{refused:?}");
        let warnings = events::take().into_iter().filter(|event| event.contains("this user may not post")).count();
        assert!((1..=8).contains(&warnings), "{warnings} warnings of 8 clients");
    });
}
