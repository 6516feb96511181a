//! [`Address`]: where a server listens.

use dlock_core::Error;
use std::fmt;
use std::path::PathBuf;

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Address {
    Tcp { host: String, port: u16 },
    Unix(PathBuf),
}

impl Address {
    /// Lets the message of an outage name this server.
    pub(crate) fn add_to(&self, error: Error) -> Error {
        match self {
            Self::Tcp { .. } => error.with_address(self.to_string()),
            Self::Unix(_) => error,
        }
    }

    /// The address of a server that the server at this address has named. An empty host stands for the same host.
    pub(crate) fn neighbour(&self, host: &str, port: u16) -> Self {
        let host = match self {
            Self::Tcp { host: own, .. } if host.is_empty() => own,
            _ => host.trim_matches(['[', ']']),
        };
        Self::Tcp { host: host.to_owned(), port }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp { host, port } => write!(f, "{host}:{port}"),
            // The path comes from a URL, in which it could be a misplaced password.
            Self::Unix(_) => f.write_str("the Unix socket"),
        }
    }
}
