//! The ledger's limits, its merges and its stored form.

use super::*;
use crate::FencingToken;

fn run(attempt: u32, occasion: Occasion, state: RunState) -> Run {
    Run {
        number: 0,
        attempt: u32::MAX - attempt,
        state,
        started: 1_800_000_000_000,
        token: FencingToken(u64::MAX / 2),
        occasion: Some(occasion),
        duration: Some(9_999_999_999),
        holder: None,
        label: Some("\"".repeat(128)),
        detail: Some("\u{1}".repeat(128)),
        count: (state != RunState::Succeeded).then_some(u32::MAX),
        before: (state != RunState::Succeeded).then_some([u32::MAX; 3].into()),
        interrupted_after: None,
        times: None,
    }
}

fn id(number: u32) -> Occasion {
    Occasion::Id(format!("{number:0MAX_ID_BYTES$}"))
}

#[test]
fn longest_ids_and_the_last_period_outlast_any_number_of_failures() {
    let period = Occasion::Period { start: 1_800_000_000_000, end: 1_800_000_001_000, next_end: 1_800_000_002_000 };
    let mut ledger = Ledger { erased: (1_700_000_000_000..).take(100).collect(), ..Ledger::default() };
    ledger.begin(&run(1_000, period.clone(), RunState::Succeeded));
    for number in 0..70 {
        ledger.begin(&run(number, id(number), if number < 40 { RunState::Succeeded } else { RunState::Failed }));
        let text = ledger.fit().text;
        assert!(text.len() <= Note::MAX_BYTES, "{} bytes", text.len());
        ledger = decode(&text).unwrap();
    }
    let remembered: Vec<_> = (0..70).filter(|number| ledger.done(&id(*number)).is_some()).collect();
    assert_eq!(remembered, (8..40).collect::<Vec<_>>());
    assert!(ledger.done(&period).is_some());
}

#[test]
fn merge_keeps_each_end_and_brings_nothing_forgotten_back() {
    let mut old = Ledger::default();
    old.begin(&run(1, id(1), RunState::Running));
    let mut new = old.clone();
    assert!(old.end(&run(1, id(1), RunState::Succeeded)));
    new.begin(&run(2, id(2), RunState::Succeeded));
    let merged = old.clone().merge(new.clone());
    assert_eq!(merged, new.clone().merge(old.clone()));
    assert!(merged.done(&id(1)).is_some() && merged.done(&id(2)).is_some());
    new.forget();
    assert!(old.merge(new).is_empty());
}

#[test]
fn forgetting_a_trial_in_one_store_keeps_the_earlier_successes_of_the_other() {
    let (mut old, mut new) = (Ledger::default(), Ledger::default());
    old.begin(&run(1, id(1), RunState::Succeeded));
    new.begin(&Run { started: 1_900_000_000_000, ..run(2, id(2), RunState::Succeeded) });
    new.forget();
    let merged = old.clone().merge(new);
    assert!(merged.done(&id(1)).is_some());
    let text = merged.fit().text;
    assert!(text.ends_with(r#","forgotten_until":0}"#), "{text}");
    let mut merged: Ledger = decode(&text).unwrap();
    assert_eq!(old.clone().merge(merged.clone()).forgotten_until(), 0);
    merged.forget();
    assert_eq!(old.merge(merged).forgotten_until(), 1_900_000_000_000);
}

#[test]
fn mark_of_archived_attempts_never_changes_and_outlasts_the_forgotten_runs() {
    let mut ledger = Ledger { erased: (1_700_000_000_000..).take(100).collect(), ..Ledger::default() };
    for number in 0..40 {
        ledger.begin(&run(number, id(number), RunState::Failed));
    }
    let Fitted { text, attempts } = ledger.fit();
    assert!(text.len() <= Note::MAX_BYTES && text.contains(r#""erased":[0,1700000000037,"#), "{text}");
    let ledger: Ledger = decode(&text).unwrap();
    assert_eq!((ledger.runs().len() + attempts.len(), ledger.forgotten_until()), (40, 1_700_000_000_099));
}

#[test]
fn neither_a_run_in_the_future_nor_one_for_the_past_moves_the_alert() {
    let hour = 3_600_000;
    let overdue_at = |hours: &[u64]| {
        let mut ledger = Ledger::default();
        for (start, attempt) in hours.iter().map(|at| at * hour).zip(0..) {
            let period = Occasion::Period { start, end: start + hour, next_end: start + 2 * hour };
            ledger.begin(&run(attempt, period, RunState::Succeeded));
        }
        ledger.overdue_at(time_at(10 * hour)).map(|at| at / hour)
    };
    assert_eq!([&[9, 900][..], &[9, 3], &[900], &[]].map(overdue_at), [Some(11), Some(11), Some(10), None]);
}

#[test]
fn first_format_stays_readable() {
    let text = concat!(
        r#"{"v":1,"write":"9f","erased":[7],"runs":[
        {"n":3001,"a":8,"s":"failed","t":3000,"f":12,"o":"schema-42","d":5,"l":"b","e":"exit status 3"},
        {"n":1500,"a":7,"s":"succeeded","t":1500,"f":11,"o":{"start":1000,"end":2000,"next_end":3000},"#,
        r#""d":20,"l":"a"}]}"#,
    );
    let history = decode::<Ledger>(text).unwrap().history(LockKey::new("job").unwrap(), false, time_at(4000));
    assert_eq!((history.runs[0].id.as_deref(), history.runs[0].state), (Some("schema-42"), RunState::Failed));
    assert_eq!((history.last_success.unwrap().period, history.overdue_at), (Some(time_at(1000)), Some(time_at(3000))));
    assert_eq!(decode::<Ledger>(r#"{"v":2}"#).unwrap_err().kind(), crate::ErrorKind::Unsupported);
    assert!(!decode::<Ledger>(r#""secret""#).unwrap_err().chain().contains("secret"));
}
