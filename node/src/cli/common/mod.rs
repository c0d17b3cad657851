//! Code that several commands share: reading arguments, connecting and printing results.

pub(crate) mod advice;
pub(crate) mod agent_client;
pub(crate) mod input;
pub(crate) mod output;
