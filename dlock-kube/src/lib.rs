// The example names `dlocks`, so `testing/manual` compiles it.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

mod api;
mod cluster;
mod config;
mod connect;
mod credentials;
mod error;
mod kubeconfig;
mod kubeconfig_files;
mod lease;
mod login;
mod notes;
mod plugin;
mod program;
mod purge;
mod renewal;
mod store;
mod urls;
mod yaml_size;

pub use config::KUBE_CAPABILITIES;
pub use connect::driver;
pub use lease::LeaseObject;
pub use store::{KubeBackend, KubeStore};
