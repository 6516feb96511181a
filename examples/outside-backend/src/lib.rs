//! An example of a backend in a crate outside this project. The backend keeps one JSON file per lock in a folder. This
//! code only reads and replaces records, and `RecordBackend` does everything else.

mod driver;
mod folder;
mod purge;

pub use driver::driver;
pub use folder::{Folder, FolderBackend};
