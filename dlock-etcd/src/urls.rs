//! What the URLs of this store may contain.

use dlock_core::backend::{Parameter, PathKind, Property, StoreTable};

pub(crate) static TABLE: StoreTable = StoreTable::new("etcd", &["etcd", "etcds"], PathKind::Folder)
    .examples(&[("etcd", "etcd://host:2379")])
    .move_permissions(
        "grant read on dlock/dlock-move%2F (with your root path), and readwrite for `dlock move`",
        "grant readwrite on dlock/dlock-move%2F (with your root path)",
    )
    .ports(&[("etcd", crate::config::PORT)])
    .properties(&[Property::HostList, Property::KeepsDoubledSlash])
    .advice(advice)
    .parameters(&[Parameter::CA, Parameter::CERT, Parameter::KEY, Parameter::DOMAIN]);

fn advice(text: &str) -> Option<&'static str> {
    match text.split(':').next()? {
        "http" => Some("write etcd://h1:2379,h2:2379"),
        "https" => Some("write etcds://h1:2379,h2:2379"),
        "etcd3" | "etcd3+http" => Some("write etcd://"),
        "etcd3+https" => Some("write etcds://"),
        _ => None,
    }
}
