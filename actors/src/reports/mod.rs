//! Analytics counters, and the alerts and cluster totals that are derived from them.

pub mod alert_subscription;
pub mod alerts;
pub mod analytics;
pub(crate) mod disputes;
pub mod global_stats;
pub(crate) mod message_chains;
mod owed_tasks;
