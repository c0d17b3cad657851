//! The connections to Muster that clients and workers share: REST with retries, event streams and
//! the Phoenix channel.

pub mod api;
pub mod channel;
pub mod responses;
