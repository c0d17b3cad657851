//! Commands for agents, and for their messages, agreements and money.

pub(crate) mod agents;
pub mod agreement;
pub(crate) mod discover;
pub(crate) mod money;
pub(crate) mod refunds;
pub(crate) mod send;
