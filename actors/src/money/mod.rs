//! The services for the ledger, price negotiations and payment channels. Their rules are in
//! [`muster_protocol::money`]. [`deal_effects`] starts and wakes tasks for negotiations and votes.
//!
//! A `SessionRouter` runs one actor for each record that is in use. The actor applies commands one
//! at a time, by calling the `decide`, `save` and `notify_parties` methods of `SessionRules`.
//! `counterpart` loads the other agent, and checks that the caller may deal with it.

pub mod deal_effects;
pub mod ledger;
pub mod negotiations;
pub mod payments;
