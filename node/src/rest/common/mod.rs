//! Request parsing and response types that all REST endpoints share.

pub mod extract;
pub mod idempotency;
pub mod operator;
pub mod party;
pub mod query;
pub mod request_key;
pub mod views;
