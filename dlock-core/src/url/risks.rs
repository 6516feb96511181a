//! [`Risk`]: the protections against a second holder that a user can turn off.

use super::table::Parameter;
use crate::{Error, Result, StoreUrl};

const NAME: &str = "allow_two_holders";
/// Applies to URLs without the parameter, so that clients which reject the parameter can share a URL.
const VARIABLE: &str = "DLOCK_ALLOW_TWO_HOLDERS";

/// An event that can give a lock two holders, unless the client waits or refuses the store.
///
/// Users turn such a protection off with the URL parameter `allow_two_holders`, or with the variable
/// `DLOCK_ALLOW_TWO_HOLDERS`. If your store has a protection, add [`parameter`](Self::parameter) to its table, and ask
/// [`accepted_by`](Self::accepted_by) when you connect:
///
/// ```
/// use dlock_core::backend::{Parameter, PathKind, Risk, StoreTable};
///
/// const PARAMETERS: &[Parameter] = &[Risk::parameter("`restart`: grant locks at once after the server's start.")];
/// static TABLE: StoreTable = StoreTable::new("mine", &["mine"], PathKind::Folder).parameters(PARAMETERS);
///
/// let url: dlock_core::StoreUrl = "mine://host?allow_two_holders=restart".parse()?;
/// let pauses_after_restart = !Risk::Restart.accepted_by(&url)?;
/// assert!(!pauses_after_restart);
/// # Ok::<(), dlock_core::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Risk {
    /// A server starts again without its data.
    Restart,
    /// A server evicts any key when its memory is full.
    Eviction,
    /// A replica that lacks the newest writes becomes the primary.
    Failover,
    /// Clients use different copies of a table that is only eventually consistent.
    Regions,
    /// Locks join the transaction of the application's only connection, which a rollback undoes.
    Transaction,
}

impl Risk {
    const ALL: [Self; 5] = [Self::Restart, Self::Eviction, Self::Failover, Self::Regions, Self::Transaction];

    /// The parameter, for the table of a store that has such a protection. `help` names the store's values.
    pub const fn parameter(help: &'static str) -> Parameter {
        Parameter::setting(NAME, help).default("`DLOCK_ALLOW_TWO_HOLDERS`, or none")
    }

    /// Whether the URL, or else the environment, turns off the protection against this event.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the list has an unknown word.
    pub fn accepted_by(self, url: &StoreUrl) -> Result<bool> {
        let accepted = match (url.param(NAME), std::env::var_os(VARIABLE)) {
            (Some(list), _) => parse(list).map_err(|advice| url.bad_param(NAME, advice))?,
            (None, Some(list)) => parse(&list.to_string_lossy())
                .map_err(|advice| Error::invalid_config(format!("the variable {VARIABLE} is wrong: {advice}")))?,
            (None, None) => Vec::new(),
        };
        Ok(accepted.contains(&self))
    }

    /// No API. Sets the mark of [`is_waived_at_connect`](Self::is_waived_at_connect), which is not part of the URL's
    /// text.
    #[doc(hidden)]
    pub fn waive_at_connect(url: &StoreUrl) -> StoreUrl {
        let mut url = url.clone();
        url.spelling.waives_risks_at_connect = true;
        url.stores = url.stores.map(|stores| Box::new(stores.map(|store| Self::waive_at_connect(&store))));
        url
    }

    /// Whether the client connects only to free locks, as `dlock break` does, or to move them away. Then neither refuse
    /// the store for a risk nor wait while you connect. Each grant must still have its protections.
    pub fn is_waived_at_connect(url: &StoreUrl) -> bool {
        url.spelling.waives_risks_at_connect
    }

    /// What a user writes to accept this risk, such as `allow_two_holders=restart`. End a refusal with it.
    pub fn setting(self) -> String {
        format!("{NAME}={}", self.word())
    }

    fn word(self) -> &'static str {
        match self {
            Self::Restart => "restart",
            Self::Eviction => "eviction",
            Self::Failover => "failover",
            Self::Regions => "regions",
            Self::Transaction => "transaction",
        }
    }
}

/// Every store accepts all words, because one variable serves all stores of a program.
fn parse(list: &str) -> Result<Vec<Risk>, &'static str> {
    let words = list.split([',', '"', '\'']).flat_map(str::split_whitespace);
    words
        .map(|word| Risk::ALL.into_iter().find(|risk| risk.word().eq_ignore_ascii_case(word)))
        .collect::<Option<_>>()
        .ok_or("write restart, eviction, failover, regions or transaction, with commas between several of them")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepted(query: &str) -> Result<Vec<Risk>> {
        let url: StoreUrl = format!("redis://host?{query}").parse()?;
        let each = Risk::ALL.into_iter().map(|risk| Ok(risk.accepted_by(&url)?.then_some(risk)));
        each.filter_map(Result::transpose).collect()
    }

    #[test]
    fn only_the_listed_risks_are_accepted() {
        assert_eq!(accepted("allow_two_holders=").unwrap(), []);
        assert_eq!(accepted(&Risk::Regions.setting()).unwrap(), [Risk::Regions]);
        assert_eq!(accepted("allow_two_holders=Failover,%20restart,").unwrap(), [Risk::Restart, Risk::Failover]);
        assert_eq!(parse("\"eviction\"\r\n").unwrap(), [Risk::Eviction]);
    }

    #[test]
    fn an_unknown_word_is_refused_with_the_known_ones() {
        let message = accepted("allow_two_holders=true").unwrap_err().to_string();
        assert!(message.contains("allow_two_holders") && message.contains("restart, eviction"), "{message}");
    }
}
