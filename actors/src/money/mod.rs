//! The ledger, price negotiations and payment channels. Their rules are in
//! [`muster_protocol::money`].

pub mod deal_effects;
pub mod ledger;
pub mod negotiations;
pub mod payments;
