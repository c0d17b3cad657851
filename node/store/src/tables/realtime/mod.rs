//! Realtime apps: their keys, the history of their channels, and their requests for human input.

pub(crate) mod app_history;
pub(crate) mod app_positions;
pub(crate) mod apps;
pub(crate) mod interventions;
