//! [`Context`]: what a command knows about its store besides the options.

use dlocks::Registry;

#[derive(Clone, Debug, Default)]
pub(crate) struct Context {
    pub(crate) registry: Registry,
}
