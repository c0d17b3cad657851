//! Analytics of agent activity, and the alert rules evaluated over them.

pub mod alerts;
pub mod analytics;
pub mod backlog;
pub mod benchmarks;
