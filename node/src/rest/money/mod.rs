//! Endpoints for the ledger, negotiations, payment channels and refunds.

pub mod ledger;
pub mod negotiations;
pub mod payments;
pub mod refunds;
