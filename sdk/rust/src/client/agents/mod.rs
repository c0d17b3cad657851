//! Finds, watches and messages other agents.

pub mod discovery;
pub mod methods;
pub mod presence;
pub mod refunds;
pub mod selling;
