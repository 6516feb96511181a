//! [`Refusals`]: the note that tells clients that their locks have left this store (rule M7). It does no I/O.
//!
//! It is not a part of the note of the switches, because a client drops unknown fields when it adds a switch.

use super::note::{MOVE_KEYS, Note, decode, encode};
use crate::{Error, LockKey, Result};
use serde::{Deserialize, Serialize};

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Refusals {
    /// Newest first.
    #[serde(rename = "refusals")]
    all: Vec<Refusal>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Refusal {
    /// The `token_offset` of the old store and of the new one, which identify the move (rule M3).
    #[serde(rename = "offsets")]
    pub(crate) offsets: [u64; 2],
    /// Empty for the clients without a prefix.
    #[serde(rename = "prefix")]
    pub(crate) prefix: String,
    /// Without its secrets.
    #[serde(rename = "url")]
    pub(crate) new_url: String,
}

impl Refusals {
    pub(crate) fn name() -> Result<LockKey> {
        LockKey::new(format!("{MOVE_KEYS}refusals"))
    }

    pub(crate) fn of(note: Option<&Note>) -> Result<Self> {
        note.map_or(Ok(Self::default()), |note| decode(&note.text))
    }

    pub(crate) fn add(&mut self, refusal: Refusal) {
        self.lift(|other| other.offsets == refusal.offsets && other.prefix == refusal.prefix);
        self.all.insert(0, refusal);
    }

    pub(crate) fn lift(&mut self, is_lifted: impl Fn(&Refusal) -> bool) {
        self.all.retain(|refusal| !is_lifted(refusal));
    }

    /// The oldest refusals make room.
    pub(crate) fn into_text(mut self) -> String {
        while encode(&self).len() > Note::MAX_BYTES {
            self.all.pop();
        }
        encode(&self)
    }

    /// The note as a client with this `token_offset` in its URL must see it. The client itself knows no offset, and
    /// looks for zero. An explicit zero states that the program took part in no move.
    pub(crate) fn seen_with(mut self, offset: u64) -> Self {
        self.lift(|refusal| offset == 0 || refusal.offsets[0] != offset);
        self.all.iter_mut().for_each(|refusal| refusal.offsets[0] = 0);
        self
    }

    /// Why a client with this prefix gets no lock.
    pub(crate) fn error_for(&self, prefix: &str) -> Option<Error> {
        let refusal = self.all.iter().find(|refusal| refusal.offsets[0] == 0 && refusal.prefix == prefix)?;
        let new_url = refusal.new_url.replace(char::is_control, "");
        let error = Error::invalid_config(format!(
            "the locks have moved from this store to {new_url}, so this client would not exclude their holders; use \
             that URL, or if this program is meant to stay, repeat the move's switch with `dlock move --switch \
             --force OLD NEW`"
        ));
        Some(error.moved())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_and_text_never_change() {
        assert_eq!(Refusals::name().unwrap().as_str(), "dlock-move/refusals");
        let fields = r#""refusals":[{"offsets":[0,7],"prefix":"shop","url":"etcd://new?token_offset=7"}]}"#;
        let refusals: Refusals = decode(&format!(r#"{{"v":1,"write":"9f",{fields}"#)).unwrap();
        assert!(refusals.error_for("shop").unwrap().to_string().contains("etcd://new?token_offset=7"));
        assert!(refusals.into_text().ends_with(fields));
    }
}
