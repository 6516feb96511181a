//! [`Certificates`]: the TLS settings, which follow their files.

use dlock_core::backend::input::{TlsOptions, crypto_provider};
use dlock_core::{Error, Result, StoreUrl};
use zookeeper_client::{Connector, TlsCa, TlsCerts, TlsDynamicCerts, TlsIdentity};

pub(crate) struct Certificates {
    given: TlsOptions,
    /// The driver reads this cell for each connection.
    cell: TlsDynamicCerts,
}

impl Certificates {
    pub(crate) fn read(url: &StoreUrl) -> Result<Self> {
        // The driver uses only the provider of the process, and panics if a program links several and has chosen none.
        let _ = (*crypto_provider()?).clone().install_default();
        let given = TlsOptions::from_url(url)?;
        let mut certs = TlsCerts::builder().with_ca(authorities(&given)?);
        if let Some(identity) = identity(&given)? {
            certs = certs.with_identity(identity);
        }
        Ok(Self { cell: TlsDynamicCerts::new(certs.build().map_err(unusable)?), given })
    }

    pub(crate) fn add_to(&self, connector: Connector) -> Connector {
        connector.with_tls(zookeeper_client::TlsOptions::new().with_certs(self.cell.clone()))
    }

    /// Reads the files again. A file that can't be used changes nothing.
    pub(crate) fn reload(&self) {
        let current = self.given.current();
        // The authorities of the operating system take too long to read.
        if let Some(Ok(ca)) = current.ca_pem().map(|_| authorities(&current)) {
            self.cell.update_ca(ca);
        }
        if let Ok(identity) = identity(&current) {
            self.cell.update_identity(identity);
        }
    }
}

fn authorities(options: &TlsOptions) -> Result<TlsCa> {
    TlsCa::from_pem(&options.authorities_pem()?).map_err(unusable)
}

fn identity(options: &TlsOptions) -> Result<Option<TlsIdentity>> {
    options.identity_pem()?.map(|(cert, key)| TlsIdentity::from_pem(&cert, &key).map_err(unusable)).transpose()
}

/// The driver's errors may contain the text that it could not use.
fn unusable(_: zookeeper_client::Error) -> Error {
    Error::invalid_config("ZooKeeper's driver can't use the files of ca, cert and key; check them")
}
