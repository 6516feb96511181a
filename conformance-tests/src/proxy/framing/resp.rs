//! Parses Redis requests and replies.

use super::{ClientUnit, ProtocolParser, ReplyOrder, ServerUnit};

#[derive(Debug, Default)]
pub(super) struct Resp(ReplyOrder);

/// With RESP3, the server answers these commands with a push message instead of a reply.
const PUSHED: [&[u8]; 6] =
    [b"SUBSCRIBE", b"UNSUBSCRIBE", b"PSUBSCRIBE", b"PUNSUBSCRIBE", b"SSUBSCRIBE", b"SUNSUBSCRIBE"];

impl ProtocolParser for Resp {
    fn next_from_client(&mut self, bytes: &[u8]) -> Option<ClientUnit> {
        let (length, pushed) = if bytes.first()? == &b'*' {
            let length = value(bytes)?;
            (length, PUSHED.iter().any(|name| command(bytes).is_some_and(|command| command.eq_ignore_ascii_case(name))))
        } else {
            (line(bytes)?.1, false)
        };
        Some(ClientUnit { length, request: (!pushed).then(|| self.0.next_request()), ..ClientUnit::default() })
    }

    fn next_from_server(&mut self, bytes: &[u8]) -> Option<(usize, ServerUnit)> {
        let length = value(bytes)?;
        Some((length, if bytes[0] == b'>' { ServerUnit::Other } else { self.0.next_reply() }))
    }
}

/// Returns the first line without its line break, and the offset of the next line.
fn line(bytes: &[u8]) -> Option<(&[u8], usize)> {
    let end = bytes.iter().position(|byte| *byte == b'\n')?;
    Some((bytes[..end].strip_suffix(b"\r").unwrap_or(&bytes[..end]), end + 1))
}

fn number(bytes: &[u8]) -> Option<usize> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

/// Returns the length of the first value, or `None` if the value is incomplete.
fn value(bytes: &[u8]) -> Option<usize> {
    let (first, mut length) = line(bytes)?;
    // A negative length stands for a null value.
    let count = first.get(1..).and_then(number).unwrap_or(0);
    let mut values = |count: usize| {
        for _ in 0..count {
            length += value(&bytes[length..])?;
        }
        Some(length)
    };
    match first.first()? {
        b'$' | b'!' | b'=' if first.get(1) != Some(&b'-') => {
            let end = length + count + 2;
            (bytes.len() >= end).then_some(end)
        }
        b'*' | b'~' | b'>' => values(count),
        b'%' => values(2 * count),
        // Attributes are sent before the value that they describe.
        b'|' => values(2 * count + 1),
        _ => Some(length),
    }
}

fn command(bytes: &[u8]) -> Option<&[u8]> {
    let (_, first) = line(bytes)?;
    let (size, second) = line(&bytes[first..])?;
    bytes.get(first + second..first + second + number(size.get(1..)?)?)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{client_units, server_units};
    use super::*;

    #[test]
    fn replies_come_in_order_and_pushes_at_any_time() {
        let mut parser = Resp::default();
        let sent =
            client_units(&mut parser, b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n*2\r\n$9\r\nsubscribe\r\n$1\r\nc\r\nPING\r\n");
        assert_eq!(sent.iter().map(|unit| unit.1).collect::<Vec<_>>(), [Some(1), None, Some(2)]);
        let replies = b">3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n*3\r\n$-1\r\n*-1\r\n%1\r\n+a\r\n$2\r\n\r\n\r\n\
                        >1\r\n_\r\n-ERR no\r\n#t\r\n";
        let got = server_units(&mut parser, replies);
        let what: Vec<_> = got.iter().map(|unit| unit.1).collect();
        assert_eq!(
            what,
            [ServerUnit::Other, ServerUnit::ReplyEnd(1), ServerUnit::Other, ServerUnit::ReplyEnd(2), ServerUnit::Other]
        );
    }
}
