//! Endpoints for sessions and keys, and for deleting accounts with their content.

pub mod auth;
pub mod erasure;
pub mod keys;
