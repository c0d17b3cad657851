//! The JSON bodies of a team's log entries.
//!
//! A *resolution* is the decision of the team's owner on an escalation.

use serde::Serialize;

use super::Severity;
use crate::base::ids::EntryId;
use crate::base::json::Json;

#[derive(Serialize)]
pub(super) struct MessageBody<'a> {
    pub content: &'a Json,
}

/// A knowledge entry.
#[derive(Serialize)]
pub(super) struct KnowledgeBody<'a> {
    pub topic: &'a str,
    pub content: &'a Json,
}

/// An escalation's resolution.
#[derive(Serialize)]
pub(super) struct ResolutionBody<'a> {
    pub escalation_id: EntryId,
    pub decision: &'a Json,
}

#[derive(Serialize)]
pub(super) struct EscalationBody<'a> {
    pub reason: &'a str,
    pub severity: Severity,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub details: Option<&'a Json>,
}
