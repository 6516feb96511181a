#![doc = include_str!("../README.md")]

mod api;
mod cluster;
mod config;
mod credentials;
mod error;
mod kubeconfig;
mod lease;
mod plugin;
mod program;
mod renewal;
mod store;

pub use config::{KUBE_CAPABILITIES, driver};
pub use lease::LeaseObject;
pub use store::{KubeBackend, KubeStore};

#[doc(hidden)]
#[deprecated(note = "use `LeaseObject`; this type is not a `dlock_core::Lease`")]
pub type Lease = LeaseObject;
