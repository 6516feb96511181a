//! Stands in for the parser of a protocol that the proxy does not know.

use super::{ClientUnit, ProtocolParser, ServerUnit};

/// Takes whatever a client has sent at once for a request, and the next bytes from the server for its reply.
#[derive(Debug)]
pub(super) struct Unknown;

impl ProtocolParser for Unknown {
    fn next_from_client(&mut self, bytes: &[u8]) -> Option<ClientUnit> {
        (!bytes.is_empty()).then_some(ClientUnit { length: bytes.len(), request: Some(0), cancels: None })
    }

    fn next_from_server(&mut self, bytes: &[u8]) -> Option<(usize, ServerUnit)> {
        (!bytes.is_empty()).then_some((bytes.len(), ServerUnit::ReplyEnd(0)))
    }
}
