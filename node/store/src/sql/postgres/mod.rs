//! The PostgreSQL driver: connection pools, failover, and retries that apply each write at most
//! once.

pub mod connect;
mod connections;
pub mod lease;
mod parameters;
mod passfile;
mod permits;
pub mod pool;
mod pooler;
pub mod probe;
mod retries;
pub mod servers;
pub mod session;
pub mod tickets;
mod tls;
mod url;
pub mod witness;
