//! The services for the ledger, price negotiations and payment channels. Their rules are in
//! [`muster_protocol::money`]. [`deal_effects`] starts and wakes tasks for negotiations and votes.

pub mod deal_effects;
pub mod ledger;
pub mod negotiations;
pub mod payments;
