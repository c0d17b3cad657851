//! Selections and lists of step records.

use muster_protocol::step_records::record::StepRecord;
use muster_protocol::tasks::steps::view::EndedWait;

/// Selects which of a task's steps to list. The record that describes the handler itself is never
/// listed.
#[derive(Clone, Copy, Debug)]
pub enum StepSelection {
    /// Up to `limit` steps, starting at this number.
    From { number: u32, limit: usize },
    /// The newest `limit` steps, and up to `limit` steps that failed or were abandoned.
    Notable { limit: usize },
}

/// A list of step records in the order of their numbers, without their keys and JSON documents.
#[derive(Debug, Default)]
pub struct StepList {
    pub steps: Vec<(StepRecord, Option<EndedWait>)>,
    /// The total number of the task's steps.
    pub total: u64,
}
