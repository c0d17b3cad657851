//! Endpoints for the ledger, negotiations and payment channels.

pub mod ledger;
pub mod negotiations;
pub mod payments;
