//! Parses HTTP/1.1 requests and replies.

use super::{ClientUnit, ProtocolParser, ReplyOrder, ServerUnit};

#[derive(Debug, Default)]
pub(super) struct Http1 {
    order: ReplyOrder,
    /// Whether the next message from the server is a chunk of a reply's body.
    is_in_body: bool,
}

impl ProtocolParser for Http1 {
    fn next_from_client(&mut self, bytes: &[u8]) -> Option<ClientUnit> {
        let length = match head(bytes)? {
            (head, Some(body)) => head + body,
            (mut end, None) => loop {
                let (length, is_last) = chunk(bytes.get(end..)?)?;
                end += length;
                if is_last {
                    break end;
                }
            },
        };
        let request = (bytes.len() >= length).then(|| self.order.next_request())?;
        Some(ClientUnit { length, request: Some(request), ..ClientUnit::default() })
    }

    /// Treats each chunk of a reply as a separate message, because the server may send the next chunk much later.
    fn next_from_server(&mut self, bytes: &[u8]) -> Option<(usize, ServerUnit)> {
        let part = self.order.next().map_or(ServerUnit::Other, ServerUnit::ReplyPart);
        if self.is_in_body {
            let (length, is_last) = chunk(bytes)?;
            self.is_in_body = !is_last;
            return Some((length, if is_last { self.order.next_reply() } else { part }));
        }
        let (head, body) = head(bytes)?;
        let Some(body) = body else {
            self.is_in_body = true;
            return Some((head, part));
        };
        // `100 Continue` is sent before the actual reply.
        let preliminary = bytes.get(9..11).is_some_and(|code| code == b"10");
        let length = (bytes.len() >= head + body).then_some(head + body)?;
        Some((length, if preliminary { ServerUnit::Other } else { self.order.next_reply() }))
    }
}

fn find(bytes: &[u8], what: &[u8]) -> Option<usize> {
    bytes.windows(what.len()).position(|part| part == what)
}

/// Returns the lengths of the first message's head and body, or `None` if the head is incomplete. A chunked body has no
/// length.
fn head(bytes: &[u8]) -> Option<(usize, Option<usize>)> {
    let length = find(bytes, b"\r\n\r\n")? + 4;
    let head = String::from_utf8_lossy(&bytes[..length]).to_ascii_lowercase();
    let field = |name: &str| {
        let line = head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        line.map(|value| value.trim().to_owned())
    };
    let is_chunked = field("transfer-encoding").is_some_and(|value| value.contains("chunked"));
    let body = field("content-length").and_then(|value| value.parse().ok()).unwrap_or(0);
    Some((length, (!is_chunked).then_some(body)))
}

/// Returns the length of the first chunk, and whether it is the last chunk. Returns `None` if the chunk is incomplete.
fn chunk(bytes: &[u8]) -> Option<(usize, bool)> {
    let line = find(bytes, b"\r\n")?;
    let size = std::str::from_utf8(&bytes[..line]).ok()?;
    let size = usize::from_str_radix(size.split(';').next()?.trim(), 16).ok()?;
    let length = line + 2 + size + 2;
    (bytes.len() >= length).then_some((length, size == 0))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{client_units, server_units};
    use super::*;

    #[test]
    fn message_has_a_head_and_a_body() {
        let mut parser = Http1::default();
        let post = b"POST / HTTP/1.1\r\nContent-Length: 5\r\n\r\n{key}GET / HTTP/1.1\r\nHost: a\r\n\r\n";
        assert_eq!(client_units(&mut parser, post).iter().map(|unit| unit.1).collect::<Vec<_>>(), [Some(1), Some(2)]);
        let replies = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n\
                        3;x=y\r\nabc\r\n0\r\n\r\nHTTP/1.1 204 None\r\n\r\n";
        let what: Vec<_> = server_units(&mut parser, replies).iter().map(|unit| unit.1).collect();
        let part = ServerUnit::ReplyPart(1);
        let end = ServerUnit::ReplyEnd(1);
        assert_eq!(what, [ServerUnit::Other, part, part, end, ServerUnit::ReplyEnd(2)]);
    }
}
