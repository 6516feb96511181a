//! What the URLs of this store may contain.

use dlock_core::backend::{Parameter, PathKind, StoreTable};

pub(crate) static TABLE: StoreTable = StoreTable::new("kube", &["kube"], PathKind::Existing)
    .examples(&[("Kubernetes", "kube://namespace")])
    .scheme_aliases(&[("k8s", "kube"), ("kubernetes", "kube")])
    .parameters(&[
        Parameter::text("context", "The context in the kubeconfig.").default("the current one").selects_locks(),
        Parameter::setting("endpoint", "The URL of an API server, such as `https://10.0.0.1:6443`.").selects_locks(),
        Parameter::file("token_file", "With `endpoint`: a file with the client's token."),
        Parameter::CA,
        Parameter::CLOCK_MARGIN.default("`2s`, which is the minimum"),
        Parameter::PURGE_AFTER,
    ]);
