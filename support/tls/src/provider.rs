//! Finds the cryptography for rustls.

use crate::Result;
use rustls::crypto::CryptoProvider;
use std::sync::Arc;

/// The provider that the program has installed. If there is none: ring with the feature `ring`, or else the only
/// provider among the features of rustls. In the last case, rustls installs that provider, as it does for the program's
/// own connections.
pub fn provider() -> Result<Arc<CryptoProvider>> {
    CryptoProvider::get_default().cloned().map_or_else(built_in, Ok)
}

#[cfg(feature = "ring")]
#[allow(
    deprecated,
    reason = "ring has no post-quantum key exchange; a program that needs it installs another provider"
)]
fn built_in() -> Result<Arc<CryptoProvider>> {
    Ok(Arc::new(rustls::crypto::ring::default_provider()))
}

#[cfg(not(feature = "ring"))]
fn built_in() -> Result<Arc<CryptoProvider>> {
    let problem = "this program has no crypto provider for TLS, or has two; enable one of the features aws_lc_rs and \
                   ring of rustls, or call CryptoProvider::install_default before you connect";
    // Only this function reveals the features of rustls. It panics unless they name exactly one provider.
    #[allow(deprecated, reason = "older versions of rustls lack the replacement")]
    let found = std::panic::catch_unwind(|| rustls::ClientConfig::builder().crypto_provider().clone());
    found.map_err(|_| crate::Invalid(problem.to_owned()))
}
