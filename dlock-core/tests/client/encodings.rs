//! Property tests for encoded values (records, keys and URLs) and for the estimate of a store's clock.

use dlock_core::__private::StoreClock;
use dlock_core::backend::record::{ClockReading, Entry, Holder, Record, StoreTime, Waiter};
use dlock_core::{ErrorKind, HolderId, LockKey, Mode, Moment, StoreUrl};
use proptest::prelude::*;
use std::num::NonZeroU32;
use std::time::Duration;

fn mode() -> impl Strategy<Value = Mode> {
    let permit = any::<NonZeroU32>().prop_map(|limit| Mode::Permit { limit });
    prop_oneof![Just(Mode::Exclusive), Just(Mode::Shared), permit]
}

fn entry() -> impl Strategy<Value = Entry> {
    (any::<String>(), mode(), any::<u64>(), any::<String>(), any::<u64>(), any::<u32>(), any::<Option<String>>())
        .prop_map(|(id, mode, ttl_ms, label, since, tokens, origin)| {
            let id = HolderId::from_store(id);
            Entry { id, mode, ttl_ms, label, since, tokens, origin }
        })
}

fn record() -> impl Strategy<Value = Record> {
    let holder = (entry(), any::<(u64, u64, u64)>()).prop_map(|(entry, (token, floor, expires))| Holder {
        entry,
        token,
        floor,
        expires: StoreTime(expires),
    });
    let waiter = (entry(), any::<u64>()).prop_map(|(entry, until)| Waiter { entry, alive_until: StoreTime(until) });
    let lists = (prop::collection::vec(holder, 0..4), prop::collection::vec(waiter, 0..4));
    (any::<(u64, u64)>(), lists).prop_map(|((last_token, last_exclusive), (holders, queue))| Record {
        last_token,
        last_exclusive,
        holders,
        queue,
    })
}

/// The parts of a URL: scheme, credentials, hosts with their ports, and path.
type Parts = (String, Option<(String, String)>, Vec<(String, Option<u16>)>, String);

fn url() -> impl Strategy<Value = Parts> {
    let login = prop::option::of(("[a-z]{1,8}", "[ -~äß]{1,12}"));
    let host = ("[a-z][a-z0-9.-]{0,12}", prop::option::of(1..u16::MAX));
    ("[a-z][a-z0-9+.-]{0,8}", login, prop::collection::vec(host, 1..4), "[ -~äß]{0,12}")
}

fn escaped(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

proptest! {
    #![proptest_config(crate::seeded_config())]

    #[test]
    fn an_encoded_record_can_be_decoded(record in record()) {
        let text = record.encode();
        prop_assert!(!text.contains('\n'));
        prop_assert_eq!(Record::decode(text.as_bytes()).unwrap(), record);
    }

    #[test]
    fn changing_one_byte_makes_a_record_invalid_or_different(record in record(), at: prop::sample::Index, byte: u8) {
        let mut bytes = record.encode().into_bytes();
        let at = at.index(bytes.len());
        bytes[at] = byte;
        match Record::decode(&bytes) {
            Ok(read) => prop_assert_eq!(Record::decode(read.encode().as_bytes()).unwrap(), read),
            Err(error) => prop_assert!(matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Unsupported)),
        }
    }

    #[test]
    fn random_bytes_are_reported_as_corrupt(bytes: Vec<u8>) {
        let error = Record::decode(&bytes).unwrap_err();
        prop_assert_eq!(error.kind(), ErrorKind::Corrupt);
    }

    #[test]
    fn different_keys_have_different_segments(one in "[ -~ä🔒]{1,40}", other in "[ -~ä🔒]{1,40}") {
        let one = LockKey::new(one).unwrap();
        let other = LockKey::new(other).unwrap();
        prop_assert_eq!(LockKey::from_segment(&one.to_segment()).unwrap(), one.clone());
        prop_assert_eq!(one.to_segment() == other.to_segment(), one == other);
        prop_assert!(!one.to_segment().contains('/') && !one.to_segment().starts_with('.'));
    }

    #[test]
    fn a_url_is_parsed_into_its_parts((scheme, login, hosts, path) in url()) {
        let userinfo =
            login.as_ref().map_or(String::new(), |(user, password)| format!("{user}:{}@", escaped(password)));
        let port = |port: &Option<u16>| port.map_or(String::new(), |port| format!(":{port}"));
        let authority: Vec<_> = hosts.iter().map(|(name, number)| format!("{name}{}", port(number))).collect();
        let text = format!("{scheme}://{userinfo}{}/{}?x=1", authority.join(","), escaped(&path));
        let url: StoreUrl = text.parse().unwrap();
        prop_assert_eq!(url.scheme(), scheme.as_str());
        prop_assert_eq!(url.username(), login.as_ref().map(|(user, _)| user.as_str()));
        prop_assert_eq!(url.password(), login.as_ref().map(|(_, password)| password.as_str()));
        let read: Vec<_> = url.hosts().iter().map(|host| (host.name.clone(), host.port)).collect();
        prop_assert_eq!(&read, &hosts);
        prop_assert_eq!(url.path(), format!("/{path}"));
        // In the displayed URL, the password is hidden and the path is unescaped. Without a registry, the store is
        // unknown, and the path may be a password too.
        let may_be_password = login.is_none()
            && path.trim_matches('/').len() > 2
            && path.contains(|c: char| c.is_ascii_digit() || c.is_ascii_uppercase());
        let rest = if may_be_password { "***".to_owned() } else { format!("{path}?x=1") };
        let login = login.map_or(String::new(), |(user, _)| format!("{user}:***@"));
        prop_assert_eq!(url.to_string(), format!("{scheme}://{login}{}/{rest}", authority.join(",")));
    }

    /// The interval that a client computes always contains the store's time. The client never mistakes clock drift for
    /// a clock jump.
    #[test]
    fn the_clock_estimate_contains_the_stores_time(
        start in 1_000_000..1_000_000_000_u64,
        drift_ppm in -500..=500_i64,
        granularity in prop_oneof![Just(0_u64), Just(1_000), Just(1_000_000)],
        steps in prop::collection::vec((0..100_000_000_u64, 0..2_000_000_u64, 0..2_000_000_u64), 1..30),
    ) {
        // Converts a local time to the time on the store's clock, which may run at a different rate.
        let store_at = |local: u64| {
            let by = i128::from(local) * i128::from(drift_ppm) / 1_000_000;
            u64::try_from(i128::from(start) + i128::from(local) + by).unwrap()
        };
        let at = |micros: u64| Moment::from_nanos(micros * 1_000);
        let mut clock = StoreClock::default();
        let mut local = 0;
        for (pause, there, back) in steps {
            let sent = local + pause;
            let read = sent + there;
            let received = sent + there + back;
            let shown = store_at(read);
            let shown = shown - shown.checked_rem(granularity).unwrap_or(0);
            clock.observe(&ClockReading {
                at: StoreTime(shown),
                granularity: Duration::from_micros(granularity),
                unix_micros: shown,
                sent: at(sent),
                received: at(received),
            });
            prop_assert!(!clock.jumped_within(Duration::MAX, at(received)));
            for later in [received, received + 1, received + 50_000_000] {
                let now = clock.now(at(later)).unwrap();
                let truth = StoreTime(store_at(later));
                prop_assert!(now.earliest <= truth && truth <= now.latest, "{:?} does not contain {:?}", now, truth);
                prop_assert!(now.unix_micros >= truth.0);
            }
            local = received;
        }
    }
}
