//! The HTTP server: accepts connections, terminates TLS, and routes each request to its endpoint.

mod audited;
mod doors;
mod end_users;
pub mod listener;
pub(crate) mod paths;
mod refused_output;
pub mod router;
pub mod starting;
mod tenants;
pub mod tls;
