//! The hidden names that release 7 added. `__private` is no API.

const _: fn() = dlock_core::record::warn_of_throttling;
const _: fn(&dlock_core::StoreUrl) -> Vec<String> = dlock_core::StoreUrl::swallowed_parameters;
