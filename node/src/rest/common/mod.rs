//! Code that all REST endpoints share: authenticating the caller, parsing requests, handling
//! idempotency keys, and the common response types.

pub mod endings;
pub mod extract;
pub mod idempotency;
pub mod operator;
pub mod party;
pub mod query;
pub mod request_key;
pub mod views;
