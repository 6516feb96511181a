//! [`Groups`]: gives each key the value of its `group` label, from a bounded set of names.

use dlocks::LockKey;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The group of all keys for which there is no room.
const OTHER: &str = "*";
/// The most groups that begin with the same word. Keys such as `users/alice` have ids that no pattern finds.
const MOST_SIBLINGS: usize = 20;
/// A longer first word with a digit is taken for a random id.
const LONGEST_NAME: usize = 12;
/// A group without locks keeps its name for this long, so that rare keys don't create new series all the time.
const KEPT_FOR: Duration = Duration::from_secs(24 * 60 * 60);

pub(super) struct Groups {
    /// The beginnings of keys that the user has named, longest first.
    given: Vec<String>,
    /// The other groups, and when each had a lock last.
    found: BTreeMap<String, Instant>,
    limit: usize,
}

impl Groups {
    pub(super) fn new(mut given: Vec<String>, limit: usize) -> Self {
        given.sort_by_key(|begin| std::cmp::Reverse(begin.len()));
        Self { given, found: BTreeMap::new(), limit }
    }

    /// Frees the names of idle groups. Returns the remaining names.
    pub(super) fn current(&mut self, now: Instant) -> impl Iterator<Item = String> {
        self.found.retain(|_, seen| now.duration_since(*seen) < KEPT_FOR);
        self.given.iter().map(|begin| name_of(begin)).chain(self.found.keys().cloned())
    }

    pub(super) fn of(&mut self, key: &LockKey, now: Instant) -> String {
        if let Some(begin) = self.given.iter().find(|begin| key.as_str().starts_with(begin.trim_end_matches('*'))) {
            return name_of(begin);
        }
        let mut name = pattern(key);
        if !self.found.contains_key(&name)
            && let Some(end) = name.find(|c: char| c.is_ascii_punctuation() || c.is_ascii_digit())
        {
            let family = name[..=end].trim_end_matches(|c: char| c.is_ascii_digit());
            let siblings = self.found.range(family.to_owned()..).take_while(|(name, _)| name.starts_with(family));
            if siblings.count() >= MOST_SIBLINGS {
                name = name_of(family);
            }
        }
        if !self.found.contains_key(&name) && self.found.len() >= self.limit {
            return OTHER.to_owned();
        }
        self.found.insert(name.clone(), now);
        name
    }
}

/// Like [`LockKey::pattern`], but the first word says what kind of lock it is. So `k8s` and `db1` stay, and
/// `order12345` becomes `order*`.
fn pattern(key: &LockKey) -> String {
    let pattern = key.pattern();
    let text = key.as_str();
    let (word, rest) = text.split_at(text.find(|c: char| !c.is_alphanumeric()).unwrap_or(text.len()));
    let is_hash = word.len() >= 6 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !pattern.starts_with('*') || !word.starts_with(char::is_alphabetic) || is_hash {
        return pattern;
    }
    let rest = LockKey::new(rest).map(|rest| rest.pattern()).unwrap_or_default();
    let stem = word.trim_end_matches(|c: char| c.is_ascii_digit());
    if word.len() <= LONGEST_NAME && word.bytes().filter(u8::is_ascii_digit).count() <= 2 {
        format!("{word}{rest}")
    } else if stem.chars().all(char::is_alphabetic) {
        format!("{stem}*{rest}")
    } else {
        pattern
    }
}

fn name_of(begin: &str) -> String {
    format!("{}*", begin.trim_end_matches('*'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn first_word_with_a_digit_is_a_name_unless_it_looks_like_an_id() {
        let mut groups = Groups::new(Vec::new(), 100);
        let mut of = |key: &str| groups.of(&LockKey::new(key).unwrap(), Instant::now());
        assert_eq!(
            ["k8s", "db1", "s3-sync/7", "order12345/pdf", "abcdef12/lock", "42"].map(&mut of),
            ["k8s", "db1", "s3-sync/*", "order*/pdf", "*/lock", "*"]
        );
        let users: BTreeSet<_> = (0..500).map(|number| of(&format!("user{number}"))).collect();
        assert!(users.len() == MOST_SIBLINGS + 1 && users.contains("user*"), "{users:?}");
    }

    #[test]
    fn keys_with_any_kind_of_id_get_a_bounded_number_of_groups() {
        let now = Instant::now();
        let mut groups = Groups::new(vec!["jobs/".into(), "jobs/backup*".into()], 50);
        let mut of = |key: &str, now| groups.of(&LockKey::new(key).unwrap(), now);
        assert_eq!(
            [of("jobs/mail", now), of("jobs/backup-db", now), of("invoices/7", now)],
            ["jobs/*", "jobs/backup*", "invoices/*"]
        );
        let words = || {
            (0..5_000)
                .map(|number: u32| number.to_string().bytes().map(|digit| char::from(digit + 55)).collect::<String>())
        };
        let users: BTreeSet<_> = words().map(|word| of(&format!("users/{word}"), now)).collect();
        assert!(users.len() == MOST_SIBLINGS + 1 && users.contains("users/*"), "{users:?}");
        assert_eq!(of("report", now), "report", "one family has taken all names");
        let plain: BTreeSet<_> = words().map(|word| of(&word, now)).collect();
        assert!(plain.len() < 50 && plain.contains(OTHER));
        assert_eq!([of("late", now), of("report", now + KEPT_FOR)], [OTHER, "report"]);
        assert_eq!(groups.current(now + KEPT_FOR).collect::<Vec<_>>(), ["jobs/backup*", "jobs/*", "report"]);
    }
}
