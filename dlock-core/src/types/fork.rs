//! What a backend needs to stay correct after a `fork`: [`random_id`] and [`Process`].

use rand::TryRngCore;
use rand::rngs::OsRng;

/// Returns 64 random bits for an id or a version.
///
/// The bits come from the operating system. A generator in the process, such as `rand::random`, would give two forked
/// workers the same numbers.
///
/// # Panics
/// Panics if the operating system has no source of random numbers.
pub fn random_id() -> u64 {
    u64::from_ne_bytes(random_bytes())
}

pub(crate) fn random_bytes<const N: usize>() -> [u8; N] {
    #[cfg(test)]
    if let Some(bytes) = crate::simulation::seeded() {
        return bytes;
    }
    let mut bytes = [0; N];
    OsRng.try_fill_bytes(&mut bytes).expect("the operating system gives random numbers");
    bytes
}

/// Remembers the process that created it. A forked child has a copy of its parent's memory and connections, but none of
/// its threads.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Process(forkguard::Guard);

impl Process {
    /// The process that runs this call.
    pub fn current() -> Self {
        Self(forkguard::new())
    }

    /// Returns `false` in a child that was forked after this value was created. The check makes no system call.
    pub fn is_current(&self) -> bool {
        !self.0.clone().detected_fork()
    }
}
