//! What the URLs of this store may contain.

use dlock_core::backend::{Parameter, PathKind, StoreTable};

pub(crate) static TABLE: StoreTable = StoreTable::new("nats", &["nats", "tls"], PathKind::Existing)
    .examples(&[("NATS", "nats://host:4222")])
    .ports(&[("nats", crate::config::PORT)])
    .advice(advice)
    .parameters(&[
        Parameter::setting("replicas", "The number of replicas of a new bucket, from 1 to 5.")
            .default("3 in a cluster, otherwise 1"),
        Parameter::setting(
            "js_domain",
            "The JetStream domain that stores the bucket, for a client of a leaf node. With `nats://`, also `domain`.",
        )
        .default("that of the server")
        .selects_locks(),
        Parameter::setting(
            "max_bytes",
            "The size limit of a new bucket, such as `64MiB`, for an account that demands one.",
        )
        .default("none"),
        Parameter::secret("token", "The server's token. `token_file` names a file with it."),
        Parameter::file(
            "creds",
            "A file with the user's credentials, as `nsc` writes it. The client reads it for each connection.",
        ),
        Parameter::file("nkey", "A file with the user's nkey seed."),
        Parameter::setting("inbox", "The prefix of the subjects on which the client receives replies.")
            .default("`_INBOX`"),
        Parameter::setting("tls_first", "`true` for a server with `handshake_first`.").default("`false`"),
        Parameter::CREATE,
        Parameter::PURGE_AFTER,
        Parameter::CLOCK_MARGIN.default("`200ms`"),
        Parameter::CA,
        Parameter::CERT,
        Parameter::KEY,
        Parameter::DOMAIN,
    ]);

/// Other names for the parameters. With `tls://`, `domain` is the name in the server's certificate.
pub(crate) const ALIASES: &[(&str, &str)] = &[
    ("auth_token", "token"),
    ("token_file", "password_file"),
    ("credentials", "creds"),
    ("handshake_first", "tls_first"),
    ("jetstream_domain", "js_domain"),
    ("domain", "js_domain"),
    ("max_bucket_size", "max_bytes"),
];

fn advice(text: &str) -> Option<&'static str> {
    match text.split(':').next()? {
        "ws" | "wss" => Some("WebSocket is not supported; write nats:// or tls:// with the server's client port"),
        _ => None,
    }
}
