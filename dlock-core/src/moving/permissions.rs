//! Explains a refusal of the move's own keys, for which a user who is limited to a prefix has no permission.

use crate::types::note::MOVE_KEYS;
use crate::{Error, ErrorKind};

/// What a request does with the keys under [`MOVE_KEYS`].
#[derive(Clone, Copy)]
pub(super) enum Access {
    Read,
    Write,
}

/// Takes the error of a request for the move's own keys. A refusal gets advice for these keys, and becomes the source.
pub(super) fn explain(error: Error, store: &str, access: Access) -> Error {
    if error.kind() != ErrorKind::Unauthorized {
        return error;
    }
    let verb = match access {
        Access::Read => "read",
        Access::Write => "write",
    };
    let message = format!(
        "this user may not {verb} the keys under {MOVE_KEYS}, which a move uses outside any prefix; {}",
        advice(store, access)
    );
    let explained = Error::new(error.kind(), message).with_effect(error.effect());
    if error.is_passing() { explained.passing() } else { explained }.with_source(error)
}

/// Three stores spell the keys in their own way.
fn advice(store: &str, access: Access) -> &'static str {
    match (store, access) {
        ("etcd", Access::Read) => {
            "grant read on dlock/dlock-move%2F (with your root path), and readwrite for `dlock move`"
        }
        ("etcd", Access::Write) => "grant readwrite on dlock/dlock-move%2F (with your root path)",
        ("consul", Access::Read) => {
            "grant read on key_prefix \"dlock/dlock-move=2f\" (with your root path), and write for `dlock move`"
        }
        ("consul", Access::Write) => "grant write on key_prefix \"dlock/dlock-move=2f\" (with your root path)",
        ("redis", _) => "add the patterns ~dlock-move/* ~{dlock-move/* to the user",
        (_, Access::Read) => "let the user read them, and also write them for `dlock move`",
        (_, Access::Write) => "give the user the same permissions for them as for its own locks",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Effect;

    #[test]
    fn only_a_refusal_is_explained_and_it_keeps_its_properties() {
        let refusal = Error::new(ErrorKind::Unauthorized, "denied").with_effect(Effect::Unknown).passing();
        let error = explain(refusal, "dynamo", Access::Write);
        assert_eq!(
            (error.kind(), error.effect(), error.is_passing()),
            (ErrorKind::Unauthorized, Effect::Unknown, true)
        );
        assert!(error.message().contains(MOVE_KEYS) && error.chain().ends_with(": denied"), "{}", error.chain());
        assert_eq!(explain(Error::new(ErrorKind::Unavailable, "down"), "etcd", Access::Read).chain(), "down");
    }
}
