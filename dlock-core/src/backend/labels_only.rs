//! Tells a store that the caller of `inspect` needs only the holders' ids and labels.

tokio::task_local! {
    /// `inspect` takes only a key. A wrapper would not forward a second method, so etcd would send one more request per
    /// holder behind it.
    static LABELS_ONLY: ();
}

/// Marks the calls of `inspect` that `read` makes in its own task.
pub(crate) fn labels_only<F: Future>(read: F) -> impl Future<Output = F::Output> {
    LABELS_ONLY.scope((), read)
}

/// No API. Whether the present call of `inspect` may omit the details that cost a request per holder.
pub fn is_labels_only() -> bool {
    LABELS_ONLY.try_with(|()| ()).is_ok()
}
