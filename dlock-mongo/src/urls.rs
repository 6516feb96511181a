//! What the URLs of this store may contain.

use dlock_core::backend::{Parameter, PathKind, Property, StoreTable};

pub(crate) static TABLE: StoreTable = StoreTable::new("mongo", &["mongodb", "mongodb+srv"], PathKind::Folder)
    .examples(&[("MongoDB", "mongodb://host/database")])
    .ports(&[("mongodb", 27017)])
    .properties(&[Property::HostList, Property::UserIsNoSecret])
    .parameters(&[
        Parameter::setting("database", "The database that has the locks, if the path is only for authentication.")
            .default("the path; `dlock` if that is empty or `admin`")
            .selects_locks(),
        Parameter::setting(
            "collection",
            "The collection of the locks. Job histories are in the same name plus `.notes`.",
        )
        .default("`dlock_locks`")
        .selects_locks(),
        Parameter::setting("replicaSet", "The name of the replica set."),
        Parameter::setting("directConnection", "`true` uses only the URL's host, which must be the primary.")
            .default("`false`"),
        Parameter::text("authSource", "The database that has the user.").default("the path, or `admin`"),
        Parameter::setting("authMechanism", "The way to log in, such as `MONGODB-X509`.").default("SCRAM"),
        Parameter::secret("authMechanismProperties", "The settings of that mechanism."),
        Parameter::text("appName", "The client's name in the server's log.").default("`dlock`"),
        Parameter::setting("tls", "`true` connects with TLS. Also `ssl`.").default("on with `+srv`, `ca` or `cert`"),
        Parameter::file("ca", "A PEM file with the trusted CA certificates. Also `tlsCAFile`.")
            .default("Mozilla's CA certificates"),
        Parameter::file("cert", "One PEM file with the client's certificate and key. Also `tlsCertificateKeyFile`."),
        Parameter::POLL.default("`250ms`, if no change stream wakes them"),
        Parameter::PURGE_AFTER,
        Parameter::CLOCK_MARGIN.default("`200ms`"),
    ]);

/// The parameters that MongoDB's driver reads as they are.
pub(crate) const PASSED_ON: &[&str] = &[
    "appName",
    "authMechanism",
    "authMechanismProperties",
    "authSource",
    "heartbeatFrequencyMS",
    "maxIdleTimeMS",
    "replicaSet",
    "serverMonitoringMode",
    "srvMaxHosts",
    "srvServiceName",
];

/// Like [`PASSED_ON`], for the parameters that are `true` or `false`.
pub(crate) const FLAGS: &[&str] = &["directConnection", "loadBalanced", "tls"];

/// The parameters that could break a lock. dlock makes its own choice, and `doctor` names them.
pub(crate) const OVERRIDDEN: &[&str] = &["w", "journal", "readConcernLevel", "readPreference", "retryWrites"];

/// The parameters that must not be `true`.
pub(crate) const UNVERIFIED: &[&str] = &["tlsInsecure", "tlsAllowInvalidCertificates", "tlsAllowInvalidHostnames"];

/// Other names for the parameters.
pub(crate) const ALIASES: &[(&str, &str)] = &[
    ("ssl", "tls"),
    ("tlsCAFile", "ca"),
    ("tls_ca", "ca"),
    ("ssl_ca_certs", "ca"),
    ("sslrootcert", "ca"),
    ("tlsCertificateKeyFile", "cert"),
    ("sslInvalidHostNameAllowed", "tlsAllowInvalidHostnames"),
    ("j", "journal"),
];

/// The parameters that tune the application's own client. `op_timeout` replaces the time limits.
pub(crate) const IGNORED: &[&str] = &[
    "autoReconnect",
    "compressors",
    "connectTimeoutMS",
    "enableOverloadRetargeting",
    "keepAlive",
    "localThresholdMS",
    "maxAdaptiveRetries",
    "maxConnecting",
    "maxLifeTimeMS",
    "maxPoolSize",
    "maxStalenessSeconds",
    "minPoolSize",
    "poolSize",
    "readPreferenceTags",
    "reconnectInterval",
    "reconnectTries",
    "retryReads",
    "serverSelectionTimeoutMS",
    "serverSelectionTryOnce",
    "socketTimeoutMS",
    "timeoutMS",
    "tlsDisableCertificateRevocationCheck",
    "tlsDisableOCSPEndpointCheck",
    "useNewUrlParser",
    "useUnifiedTopology",
    "uuidRepresentation",
    "waitQueueMultiple",
    "waitQueueTimeoutMS",
    "wtimeout",
    "wtimeoutMS",
    "zlibCompressionLevel",
];

pub(crate) const REFUSED: &[(&str, &str)] = &[
    ("key", "put the key into the file of the certificate, and name that file with cert="),
    ("tlsCertificateKeyFilePassword", "save the key without a password, as `openssl pkey` does"),
    ("proxyHost", "connect without a SOCKS proxy, or pass your own client to driver_with"),
];
