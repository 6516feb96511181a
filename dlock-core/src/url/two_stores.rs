//! The URL `move:OLD|NEW`, and the parameter `token_offset`.

use super::CLIENT_PARAMETERS;
use super::hints::Tables;
use crate::{Error, Result, StoreUrl};

pub(crate) const SCHEME: &str = "move";
pub(crate) const TOKEN_OFFSET: &str = "token_offset";

/// Tokens must stay below 2^63, so half of that range is left for the store's own.
const MAX_OFFSET: u64 = 1 << 62;

impl StoreUrl {
    /// The URLs of the old and the new store, if this is a `move:` URL.
    pub fn stores_of_move(&self) -> Option<[StoreUrl; 2]> {
        let mut stores = (**self.stores.as_ref()?).clone();
        // Both stores get the client's time limit.
        if let Some(op_timeout) = self.param("op_timeout") {
            stores.iter_mut().for_each(|store| store.set_param("op_timeout", op_timeout.to_owned()));
        }
        Some(stores)
    }

    /// Parses the text after `move:`.
    pub(crate) fn parse_move(text: &str, tables: Tables<'_>) -> Result<Self> {
        let [old, new] = text.split('|').collect::<Vec<_>>()[..] else {
            return Err(Error::invalid_config(
                "a move URL has two URLs with one | between them; write 'move:OLD|NEW' in quotes, and any other | as \
                 %7C",
            ));
        };
        let parse = |text: &str, role| {
            let failed = |error| Error::invalid_config(format!("in the {role} half of the move URL, {error}"));
            Self::parse(text.trim(), tables).map_err(failed)
        };
        Self::of_move(parse(old, "old")?, parse(new, "new")?)
    }

    pub(crate) fn of_move(old: Self, new: Self) -> Result<Self> {
        Self::check_move(&old, &new)?;
        if new.token_offset()? <= old.token_offset()? {
            return Err(Error::invalid_config(
                "the new half of the move URL needs a token_offset above the old store's tokens; run `dlock move OLD \
                 NEW`, and use the URL that it prints",
            ));
        }
        let mut url = Self { scheme: SCHEME.to_owned(), ..Self::default() };
        for name in CLIENT_PARAMETERS {
            if let Some(value) = new.param(name).or(old.param(name)) {
                url.set_param(name, value.to_owned());
            }
        }
        url.stores = Some(Box::new([old, new]));
        Ok(url)
    }

    pub(crate) fn check_move(old: &Self, new: &Self) -> Result<()> {
        if old.stores.is_some() || new.stores.is_some() {
            return Err(Error::invalid_config("a move URL can't be part of another move; finish the first move"));
        }
        if old.param("prefix").unwrap_or_default() != new.param("prefix").unwrap_or_default() {
            return Err(Error::invalid_config(
                "the old and the new URL have different prefixes, so clients would not exclude each other; give both \
                 the same prefix",
            ));
        }
        Ok(())
    }

    /// Zero if the URL has none.
    pub(crate) fn token_offset(&self) -> Result<u64> {
        let Some(text) = self.param(TOKEN_OFFSET) else { return Ok(0) };
        let offset = text.trim().parse().ok().filter(|offset| *offset <= MAX_OFFSET);
        offset.ok_or_else(|| self.bad_param(TOKEN_OFFSET, "write the whole number that `dlock move` has printed"))
    }

    pub(crate) fn without_token_offset(&self) -> Self {
        let mut url = self.clone();
        url.params.retain(|(name, _)| name != TOKEN_OFFSET);
        url
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn move_url_has_two_stores_and_shares_the_settings_of_the_client() {
        let clean = "move:redis://:hunter2@a?ttl=5s&prefix=p&outage=1s|etcd://b,c/x?prefix=p&ttl=9s&token_offset=7";
        let url: StoreUrl = clean.parse().unwrap();
        assert_eq!(url.to_string(), clean.replace("hunter2", "***"));
        assert_eq!([url.param("ttl"), url.param("outage"), url.param("prefix")], [Some("9s"), Some("1s"), Some("p")]);
        let [old, new] = url.stores_of_move().unwrap();
        assert_eq!((old.password(), new.hosts().len(), new.token_offset().unwrap()), (Some("hunter2"), 2, 7));
        for saved in [format!("export DLOCK_URL='{clean}'\r\n"), clean.replace('|', " | ").replace("move", "MOVE")] {
            assert_eq!(saved.parse::<StoreUrl>().unwrap(), url, "{saved}");
        }
    }

    #[test]
    fn wrong_move_url_is_refused_without_its_password() {
        for (text, advice) in [
            ("move:redis://:hunter2@a", "one |"),
            ("move:redis://:hunter2|3@a|etcd://b?token_offset=7", "%7C"),
            ("move:redis://:hunter2@a|etcd://b", "dlock move OLD NEW"),
            ("move:redis://a?token_offset=8|etcd://u:hunter2@b?token_offset=7", "dlock move OLD NEW"),
            ("move:redis://a|etcd://b?token_offset=-1", "whole number"),
            ("move:redis://a|etcd://b?token_offset=9223372036854775807", "whole number"),
            ("move:redis://a?prefix=x|etcd://b?token_offset=7", "the same prefix"),
            ("move:redis://a|", "new half"),
            ("move:redis://:hunter2@a:0|etcd://b?token_offset=7", "old half"),
        ] {
            let error = text.parse::<StoreUrl>().unwrap_err().to_string();
            assert!(error.contains(advice) && !error.contains("hunter2"), "{text}: {error}");
        }
    }
}
