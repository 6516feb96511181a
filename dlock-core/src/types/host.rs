//! [`Host`]: the name and the port of a server.

use std::fmt;

/// One host of a [`StoreUrl`](crate::StoreUrl).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// The host name or IP address, without the brackets of an IPv6 address.
    pub name: String,
    /// The port, if the URL has one.
    pub port: Option<u16>,
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.name.contains(':') {
            write!(f, "[{}]", self.name)?
        } else {
            f.write_str(&self.name)?
        }
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}
