//! Commands that run a node, check it and maintain its store.

pub mod backup;
pub(crate) mod doctor;
pub mod documents;
pub(crate) mod migrate;
pub mod operator_token;
pub(crate) mod serve;
pub(crate) mod store;
