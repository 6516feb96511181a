//! Parses NATS requests and replies.

use super::{ClientUnit, ProtocolParser, ServerUnit};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Identifies each request by a hash of its reply subject.
#[derive(Debug)]
pub(super) struct Nats;

/// Returns the fields in the message's first line, and the message's length. Returns `None` if the message is
/// incomplete.
fn message(bytes: &[u8]) -> Option<(Vec<&str>, usize)> {
    let end = bytes.windows(2).position(|pair| pair == b"\r\n")?;
    let words: Vec<_> = std::str::from_utf8(&bytes[..end]).unwrap_or_default().split_ascii_whitespace().collect();
    let has_payload = words.first().is_some_and(|name| ["PUB", "HPUB", "MSG", "HMSG"].contains(name));
    let payload = if has_payload { words.last()?.parse::<usize>().ok()? + 2 } else { 0 };
    let length = end + 2 + payload;
    (bytes.len() >= length).then_some((words, length))
}

fn number(subject: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    subject.hash(&mut hasher);
    hasher.finish()
}

impl ProtocolParser for Nats {
    fn next_from_client(&mut self, bytes: &[u8]) -> Option<ClientUnit> {
        let (words, length) = message(bytes)?;
        let reply_to = match words[..] {
            ["PUB", _, reply_to, _] | ["HPUB", _, reply_to, _, _] => Some(reply_to),
            _ => None,
        };
        Some(ClientUnit { length, request: reply_to.map(number), ..ClientUnit::default() })
    }

    fn next_from_server(&mut self, bytes: &[u8]) -> Option<(usize, ServerUnit)> {
        let (words, length) = message(bytes)?;
        let unit = match words[..] {
            ["MSG" | "HMSG", subject, ..] => ServerUnit::ReplyEnd(number(subject)),
            _ => ServerUnit::Other,
        };
        Some((length, unit))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{client_units, server_units};
    use super::*;

    #[test]
    fn reply_has_the_subject_that_its_request_names() {
        let sent = b"CONNECT {}\r\nSUB inbox.* 1\r\nPUB news 2\r\n\r\n\r\nPUB a inbox.1 3\r\nx\r\n\r\n\
                     HPUB b inbox.2 2 4\r\n\r\nyz\r\nPING\r\n";
        let requests: Vec<_> = client_units(&mut Nats, sent).iter().map(|unit| unit.1).collect();
        let first = number("inbox.1");
        let second = number("inbox.2");
        assert_eq!(requests, [None, None, None, Some(first), Some(second), None]);
        let received = b"INFO {}\r\nHMSG inbox.2 1 2 4\r\n\r\nyz\r\n+OK\r\nMSG inbox.1 1 0\r\n\r\n";
        let replies: Vec<_> = server_units(&mut Nats, received).iter().map(|unit| unit.1).collect();
        let expected =
            [ServerUnit::Other, ServerUnit::ReplyEnd(second), ServerUnit::Other, ServerUnit::ReplyEnd(first)];
        assert_eq!(replies, expected);
    }
}
