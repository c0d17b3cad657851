//! The HTTP server: accepts connections, terminates TLS, and routes each request to its endpoint.

mod audited_requests;
mod end_users;
pub mod listener;
pub(crate) mod paths;
mod rejected_output;
mod route_table;
pub mod router;
pub mod startup_listener;
mod tenants;
pub mod tls;
mod viewers;
