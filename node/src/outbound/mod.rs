//! The node's own HTTP requests: webhooks, the keys of identity providers, and traces.

pub mod otlp;
pub mod webhook;
