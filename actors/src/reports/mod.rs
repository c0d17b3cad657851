//! Analytics counters, and the alerts and cluster totals that are derived from them.

pub mod alerts;
pub mod analytics;
pub mod global_stats;
