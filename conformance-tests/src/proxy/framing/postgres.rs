//! Parses PostgreSQL requests and replies.

use super::{ClientUnit, ProtocolParser, ReplyOrder, ServerUnit, length, u32_at};

#[derive(Debug, Default)]
pub(super) struct Postgres {
    order: ReplyOrder,
    up: Phase,
    /// The client has requested encryption. The server answers this with a single byte.
    asked_for_encryption: bool,
    /// Whether the server has completed the login by sending its first `ReadyForQuery`.
    ready: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum Phase {
    /// The first messages of a connection have no type byte.
    #[default]
    Start,
    Typed,
    /// All data on the connection is encrypted.
    Encrypted,
}

const ENCRYPTION: [u32; 2] = [80_877_103, 80_877_104];
const CANCEL: u32 = 80_877_102;

impl ProtocolParser for Postgres {
    fn next_from_client(&mut self, bytes: &[u8]) -> Option<ClientUnit> {
        match self.up {
            Phase::Encrypted => (!bytes.is_empty()).then_some(ClientUnit {
                length: bytes.len(),
                request: None,
                ..ClientUnit::default()
            }),
            Phase::Start => {
                let length = length(u32_at(bytes, 0)?);
                let code = u32_at(bytes, 4)?;
                if ENCRYPTION.contains(&code) {
                    self.asked_for_encryption = true;
                } else if code != CANCEL && bytes.len() >= length {
                    self.up = Phase::Typed;
                }
                (bytes.len() >= length).then_some(ClientUnit { length, request: None, ..ClientUnit::default() })
            }
            Phase::Typed => {
                let mut end = 0;
                loop {
                    let kind = *bytes.get(end)?;
                    end += 1 + length(u32_at(bytes, end + 1)?);
                    if bytes.len() < end {
                        return None;
                    }
                    match kind {
                        b'Q' | b'S' | b'F' => {
                            return Some(ClientUnit {
                                length: end,
                                request: Some(self.order.next_request()),
                                ..ClientUnit::default()
                            });
                        }
                        // `Parse`, `Bind`, `Describe`, `Execute` and `Close` are parts of a request, which ends with
                        // `Sync`.
                        b'P' | b'B' | b'D' | b'E' | b'C' => {}
                        _ => return Some(ClientUnit { length: end, request: None, ..ClientUnit::default() }),
                    }
                }
            }
        }
    }

    fn next_from_server(&mut self, bytes: &[u8]) -> Option<(usize, ServerUnit)> {
        let kind = *bytes.first()?;
        if self.up == Phase::Encrypted {
            return Some((bytes.len(), ServerUnit::Other));
        }
        if std::mem::take(&mut self.asked_for_encryption) {
            if kind != b'N' {
                self.up = Phase::Encrypted;
            }
            return Some((1, ServerUnit::Other));
        }
        let end = 1 + length(u32_at(bytes, 1)?);
        if bytes.len() < end {
            return None;
        }
        let what = match kind {
            b'Z' if !std::mem::replace(&mut self.ready, true) => ServerUnit::Other,
            b'Z' => self.order.next_reply(),
            // Notifications, notices and parameter status messages may arrive at any time.
            b'A' | b'N' | b'S' => ServerUnit::Other,
            _ => self.order.next().map_or(ServerUnit::Other, ServerUnit::ReplyPart),
        };
        Some((end, what))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{client_units, server_units};
    use super::*;

    fn message(kind: u8, body: &[u8]) -> Vec<u8> {
        let length = u32::try_from(body.len() + 4).expect("short").to_be_bytes();
        [&[kind], &length[..], body].concat()
    }

    #[test]
    fn request_ends_with_sync_and_reply_with_ready() {
        let mut parser = Postgres::default();
        let start = [&12_u32.to_be_bytes()[..], &196_608_u32.to_be_bytes(), b"user"].concat();
        let encryption = [&8_u32.to_be_bytes()[..], &ENCRYPTION[0].to_be_bytes()].concat();
        assert_eq!(client_units(&mut parser, &encryption), [(8, None)]);
        assert_eq!(server_units(&mut parser, b"N"), [(1, ServerUnit::Other)]);
        assert_eq!(client_units(&mut parser, &[start, message(b'p', b"secret\0")].concat()), [(12, None), (12, None)]);
        let greeting = [message(b'R', b"\0\0\0\0"), message(b'S', b"a\0b\0"), message(b'Z', b"I")].concat();
        assert!(server_units(&mut parser, &greeting).iter().all(|unit| unit.1 == ServerUnit::Other));
        let asked = [message(b'B', b"key"), message(b'E', b""), message(b'S', b""), message(b'Q', b"x")].concat();
        assert_eq!(client_units(&mut parser, &asked), [(18, Some(1)), (6, Some(2))]);
        let reply = [message(b'D', b"row"), message(b'A', b"told"), message(b'Z', b"I"), message(b'Z', b"I")].concat();
        let what: Vec<_> = server_units(&mut parser, &reply).iter().map(|unit| unit.1).collect();
        assert_eq!(
            what,
            [ServerUnit::ReplyPart(1), ServerUnit::Other, ServerUnit::ReplyEnd(1), ServerUnit::ReplyEnd(2)]
        );
    }

    #[test]
    fn encrypted_bytes_are_not_parsed() {
        let mut parser = Postgres::default();
        let encryption = [&8_u32.to_be_bytes()[..], &ENCRYPTION[0].to_be_bytes()].concat();
        client_units(&mut parser, &encryption);
        assert_eq!(server_units(&mut parser, b"S"), [(1, ServerUnit::Other)]);
        assert_eq!(
            parser.next_from_client(b"\x16\x03\x01abc"),
            Some(ClientUnit { length: 6, request: None, ..ClientUnit::default() })
        );
        assert_eq!(parser.next_from_server(b"\x16\x03"), Some((2, ServerUnit::Other)));
    }
}
