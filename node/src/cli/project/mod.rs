//! Commands that a developer runs in a project's folder, such as `muster dev`.

pub(crate) mod connect;
pub(crate) mod dev;
pub(crate) mod env_file;
pub(crate) mod init;
pub(crate) mod reload;
