//! Code that several commands share: reading arguments, connecting and printing results.

pub(crate) mod advice;
pub(crate) mod as_agent;
pub(crate) mod input;
pub(crate) mod output;
