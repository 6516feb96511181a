//! What the URLs of this store may contain.

use dlock_core::backend::{Parameter, PathKind, Property, StoreTable};

pub(crate) static TABLE: StoreTable = StoreTable::new("consul", &["consul", "consuls"], PathKind::Folder)
    .examples(&[("Consul", "consul://host:8500")])
    .move_permissions(
        "grant read on key_prefix \"dlock/dlock-move=2f\" (with your root path), and write for `dlock move`",
        "grant write on key_prefix \"dlock/dlock-move=2f\" (with your root path)",
    )
    .ports(&[("consul", 8500)])
    .properties(&[Property::HostList])
    .advice(advice)
    .parameters(&[
        Parameter::setting("dc", "The datacenter that stores the locks.").default("that of the host").selects_locks(),
        Parameter::setting("ns", "The namespace (Consul Enterprise).").default("that of the token").selects_locks(),
        Parameter::setting("partition", "The admin partition (Consul Enterprise).")
            .default("that of the token")
            .selects_locks(),
        Parameter::setting(
            "session_ttl_min",
            "The value of `session_ttl_min` in the servers' configuration. The client raises shorter TTLs to it.",
        )
        .default("`10s`"),
        Parameter::setting("consul_lock", "`true` shares the locks with programs that use `consul lock`.")
            .default("`false`")
            .selects_locks(),
        Parameter::CA,
        Parameter::CERT,
        Parameter::KEY,
        Parameter::DOMAIN,
    ]);

fn advice(text: &str) -> Option<&'static str> {
    match text.split(':').next()? {
        "http" => Some("write consul://host:8500"),
        "https" => Some("write consuls://host:8501"),
        _ => None,
    }
}
