#![doc = include_str!("../README.md")]

pub mod aws;
pub mod azure;
pub mod google;

use std::error::Error as StdError;

/// The value of an environment variable, without white space around it. An empty variable counts as unset.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// Joins the messages of an error and its sources, without repetitions. The debug output of a library's error may
/// contain a reply with secrets, so keep only this text.
pub fn text_of(error: &(dyn StdError + 'static)) -> String {
    dlock_http::causes(error).skip(1).fold(error.to_string(), |text, source| {
        let added = source.to_string();
        if text.contains(&added) { text } else { format!("{text}: {added}") }
    })
}
