//! [`locked`]: locks a mutex without a check for poisoning.

use std::sync::{Mutex, PoisonError};

/// Locks a mutex, even if a thread panicked while it held the mutex. Use this function only if such a panic can't leave
/// the data inconsistent.
pub fn locked<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
