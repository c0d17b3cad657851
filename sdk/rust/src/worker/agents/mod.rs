//! The task's methods for working with other agents: messages, charges, price negotiations and
//! votes.

pub mod buying;
pub mod charges;
pub mod methods;
pub mod negotiations;
pub mod price_strategy;
pub mod refunds;
pub mod selling;
pub mod votes;
