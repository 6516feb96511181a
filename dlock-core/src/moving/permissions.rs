//! Explains a refusal of the move's own keys, for which a user who is limited to a prefix has no permission.

use crate::types::note::MOVE_KEYS;
use crate::url::table::StoreTable;
use crate::{Error, ErrorKind};

const USUAL_ADVICE: [&str; 2] = [
    "let the user read them, and also write them for `dlock move`",
    "give the user the same permissions for them as for its own locks",
];

/// What a request does with the keys under [`MOVE_KEYS`].
#[derive(Clone, Copy)]
pub(super) enum Access {
    Read,
    Write,
}

/// Takes the error of a request for the move's own keys. A refusal gets advice for these keys, and becomes the source.
pub(super) fn explain(error: Error, table: Option<&StoreTable>, access: Access) -> Error {
    if error.kind() != ErrorKind::Unauthorized {
        return error;
    }
    let [read, write] = table.and_then(|table| table.move_permissions).unwrap_or(USUAL_ADVICE);
    let (verb, advice) = match access {
        Access::Read => ("read", read),
        Access::Write => ("write", write),
    };
    let message =
        format!("this user may not {verb} the keys under {MOVE_KEYS}, which a move uses outside any prefix; {advice}");
    let explained = Error::new(error.kind(), message).with_effect(error.effect());
    if error.is_passing() { explained.passing() } else { explained }.with_source(error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Effect;

    #[test]
    fn only_a_refusal_is_explained_and_it_keeps_its_properties() {
        let refusal = Error::new(ErrorKind::Unauthorized, "denied").with_effect(Effect::Unknown).passing();
        let error = explain(refusal, None, Access::Write);
        assert_eq!(
            (error.kind(), error.effect(), error.is_passing()),
            (ErrorKind::Unauthorized, Effect::Unknown, true)
        );
        assert!(error.message().contains(MOVE_KEYS) && error.chain().ends_with(": denied"), "{}", error.chain());
        assert_eq!(explain(Error::new(ErrorKind::Unavailable, "down"), None, Access::Read).chain(), "down");
    }
}
