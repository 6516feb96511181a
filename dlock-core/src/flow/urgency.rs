//! Tells a store which of its calls serve a renewal, so that it can let them go first (rule K5).

tokio::task_local! {
    /// `RecordStore::read` has no argument that could carry this value, and a wrapper would not forward a new method.
    static IS_URGENT: bool;
}

/// Marks all calls of the store that `requests` makes in its own task.
pub(crate) fn with_urgency<F: Future>(is_urgent: bool, requests: F) -> impl Future<Output = F::Output> {
    IS_URGENT.scope(is_urgent, requests)
}

/// No API. Whether the present call of a [`RecordStore`](crate::record::RecordStore) serves a renewal. Ask before you
/// spawn a task.
pub fn is_urgent() -> bool {
    IS_URGENT.try_with(|is_urgent| *is_urgent).unwrap_or(false)
}
