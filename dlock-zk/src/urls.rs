//! What the URLs of this store may contain.

use dlock_core::backend::{Parameter, PathKind, Property, StoreTable};

const HAS_TLS: bool = cfg!(feature = "tls-no-provider");

pub(crate) static TABLE: StoreTable =
    StoreTable::new("zookeeper", if HAS_TLS { &["zk", "zks"] } else { &["zk"] }, PathKind::Folder)
        .examples(&[("ZooKeeper", "zk://host:2181")])
        .scheme_aliases(&[("zookeeper", "zk")])
        .ports(&[("zk", crate::config::PORT)])
        .properties(&[Property::HostList])
        .parameters(if HAS_TLS { &[Parameter::CA, Parameter::CERT, Parameter::KEY] } else { &[] });

pub(crate) const REFUSED: &[(&str, &str)] =
    &[("sasl", NO_SASL), ("sasl_mechanism", NO_SASL), ("jaas", NO_SASL), ("keytab", NO_SASL)];

const NO_SASL: &str =
    "dlock has no SASL or Kerberos login, so use a user and a password (digest), or a client certificate";
