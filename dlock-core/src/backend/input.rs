//! TLS settings, secrets, files and durations. All backends read them with these functions, so that one set of rules
//! holds for every store. `TlsOptions` needs the cargo feature `tls` or `tls-no-provider`.

#[cfg(feature = "tls-no-provider")]
pub use crate::tls::options::{TlsOptions, crypto_provider, private_key};
pub use crate::types::tls_mismatch::is_tls_mismatch;
pub use crate::user_input::duration::parse_duration;
pub use crate::user_input::files::{MAX_FILE_SIZE, Secret, decode, describe, read_file, read_secret};
