//! Money: the double-entry ledger, price negotiations and payment channels.
//!
//! In these modules, a *statement* is the exact text that an agent or the server signs.

pub mod ledger;
pub mod negotiation;
pub mod payment_channel;
