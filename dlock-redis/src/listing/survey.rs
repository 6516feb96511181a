//! [`Survey`]: repeated listings that put little load on the server.

use super::catalog::{Catalog, Progress};
use crate::connect::driver_that;
use dlock_core::backend::{Driver, locked};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

/// Reading a lock takes the server up to 20 µs, which is 0.25% of this pause.
const PAUSE_PER_NAME: Duration = Duration::from_millis(8);

/// Lets a monitor list the locks and jobs again and again, within 1% of the server's time. `dlock exporter` uses it.
///
/// Redis can find locks only by scanning all keys. With this driver, each listing of locks continues one scan for as
/// long as its share allows, and then reads the current state of all locks that it knows. **So among many other keys, a
/// listing may lack new locks.**
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Survey {
    catalogs: Arc<Mutex<Vec<Weak<Catalog>>>>,
}

impl Survey {
    /// A replacement for [`driver`](crate::driver).
    pub fn driver(&self) -> Driver {
        let catalogs = self.catalogs.clone();
        driver_that(move |mut builder| {
            let mut catalogs = locked(&catalogs);
            catalogs.retain(|catalog| catalog.strong_count() > 0);
            catalogs.push(Arc::downgrade(builder.catalog.insert(Arc::default())));
            Ok(builder)
        })
    }

    /// The last listing has shown every lock that has been held since this time. `None` until the first scan is
    /// complete.
    pub fn complete_as_of(&self) -> Option<SystemTime> {
        self.progress().iter().map(|progress| progress.searched_at).fold(Some(SystemTime::now()), Ord::min)
    }

    /// The least pause between two listings that keeps their share. It grows with the number of locks and jobs.
    pub fn pause(&self) -> Duration {
        let names: usize = self.progress().iter().map(|progress| progress.names).sum();
        PAUSE_PER_NAME * u32::try_from(names).unwrap_or(u32::MAX)
    }

    fn progress(&self) -> Vec<Progress> {
        locked(&self.catalogs).iter().filter_map(Weak::upgrade).map(|catalog| catalog.progress()).collect()
    }
}
