//! Publishes and subscribes to realtime channels. A *peer* is a client of those channels, such as a
//! browser or an agent.

// Each module uses only the modules that are listed above it.
pub mod events;

pub mod requests;

mod resumption;

mod connection;

pub mod subscription;
