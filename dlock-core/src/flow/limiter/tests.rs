use super::*;
use futures_util::FutureExt;

const SECOND: Duration = Duration::from_secs(1);

fn limiter() -> Limiter {
    Limiter::new(Clock::manual(), 5 * SECOND)
}

/// Takes the free slots, and leaves no sign of a caller that gives up.
fn take_all(limiter: &Limiter, class: Class) -> Vec<Slot<'_>> {
    std::iter::from_fn(|| limiter.admit(class).now_or_never()?.ok()).collect()
}

/// Lets a whole window of requests take this time.
fn answer_window(limiter: &Limiter, took: Duration) {
    let slots = take_all(limiter, Class::New);
    limiter.clock.advance(took);
    slots.iter().for_each(Slot::answered);
}

fn window(limiter: &Limiter) -> usize {
    let slots = take_all(limiter, Class::New);
    slots.iter().for_each(Slot::ignore);
    slots.len()
}

#[test]
fn requests_that_fail_out_of_order_give_their_slots_back() {
    let limiter = limiter();
    for _ in 0..3 {
        let slots = take_all(&limiter, Class::New);
        assert_eq!(slots.len(), 16);
        slots.into_iter().rev().for_each(drop);
    }
}

#[test]
fn requests_that_are_never_polled_again_give_their_slots_back() {
    let limiter = limiter();
    let _kept = take_all(&limiter, Class::New);
    limiter.clock.advance(10 * SECOND);
    assert_eq!(window(&limiter), 16);
}

#[test]
fn answer_to_a_probe_frees_the_slots_of_all_requests_that_hang() {
    let limiter = limiter();
    let _hanging = take_all(&limiter, Class::New);
    limiter.clock.advance(SECOND / 4);
    let probes = take_all(&limiter, Class::New);
    assert_eq!(probes.len(), 1);
    probes[0].answered();
    assert!(window(&limiter) >= 16);
}

#[test]
fn window_falls_to_one_for_late_answers_and_recovers_with_quick_ones() {
    let limiter = limiter();
    answer_window(&limiter, SECOND / 100);
    for _ in 0..6 {
        answer_window(&limiter, SECOND * 9 / 2);
    }
    assert_eq!(window(&limiter), 1);
    assert_eq!(take_all(&limiter, Class::Release).len(), 16, "each class has its own window");
    for _ in 0..4 {
        answer_window(&limiter, SECOND / 100);
    }
    assert_eq!(window(&limiter), 16);
}

#[test]
fn distant_store_keeps_its_window() {
    let limiter = limiter();
    answer_window(&limiter, SECOND / 100);
    for _ in 0..5 {
        answer_window(&limiter, SECOND * 3 / 2);
    }
    assert_eq!(window(&limiter), 16);
}

#[test]
fn throttled_requests_halve_their_window_once() {
    let limiter = limiter();
    for expected in [8, 4, 2, 1, 1] {
        for slot in take_all(&limiter, Class::New) {
            slot.run(async { throttling::report() }).now_or_never().unwrap();
            slot.answered();
        }
        assert_eq!(window(&limiter), expected);
    }
}

#[test]
fn caller_that_leaves_after_an_answer_is_no_sign_of_overload() {
    for (is_answered, expected) in [(true, 16..17), (false, 1..8)] {
        let limiter = limiter();
        answer_window(&limiter, SECOND / 100);
        let leaving = limiter.admit(Class::New).now_or_never().unwrap().unwrap();
        if is_answered {
            leaving.answered();
        }
        limiter.clock.advance(SECOND * 9 / 10);
        leaving.abandoned();
        leaving.ignore();
        let slots: Vec<_> = (0..16).map(|_| limiter.count(Class::New)).collect();
        limiter.clock.advance(SECOND * 8 / 10);
        slots.iter().for_each(Slot::answered);
        assert!(expected.contains(&window(&limiter)), "{is_answered}");
    }
}

#[test]
fn only_one_new_request_is_in_flight_while_releases_wait() {
    let limiter = limiter();
    let releases = take_all(&limiter, Class::Release);
    let mut waiting = Box::pin(limiter.admit(Class::Release));
    assert!(waiting.as_mut().now_or_never().is_none());
    assert_eq!(window(&limiter), 1);
    releases[0].answered();
    assert_eq!(window(&limiter), 16);
}

#[tokio::test(start_paused = true)]
async fn store_that_throttles_everything_fails_all_waiting_requests_in_time() {
    let limiter = limiter();
    let began = limiter.clock.now();
    let call = async || {
        let slot = limiter.admit(Class::New).await?;
        while limiter.clock.now() < slot.answer_by {
            slot.run(async { throttling::report() }).await;
            limiter.clock.sleep(SECOND / 10).await;
        }
        Ok::<_, Error>(())
    };
    let calls = futures_util::future::join_all((0..1000).map(|_| call()));
    let ended = tokio::select! {
        biased;
        ended = calls => ended,
        () = async {
            loop {
                tokio::time::sleep(SECOND / 100).await;
                limiter.clock.advance(SECOND / 100);
            }
        } => unreachable!(),
    };
    assert!(limiter.clock.now().since(began) < 7 * SECOND);
    let error = ended.into_iter().find_map(Result::err).expect("most requests are never sent");
    assert!(error.to_string().contains("throttles") && error.effect() == Effect::NotApplied, "{error}");
}
