//! What the client sends to the scripts, and how it reads a server's replies.

pub(crate) mod call;
pub(crate) mod keys;
pub(crate) mod reply;
pub(crate) mod server_info;
