//! Commands that a developer runs in a project's folder, such as `muster dev`.

mod agent_keys;
pub(crate) mod connect;
pub(crate) mod dev;
pub(crate) mod env_file;
pub(crate) mod init;
pub(crate) mod init_agent;
mod owner;
pub(crate) mod reload;
