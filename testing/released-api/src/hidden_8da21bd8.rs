//! The hidden names that release 8 added. `__private` is no API.

const _: fn(&dlock_core::Config) -> bool = |config| config.is_prefix_checked;
