//! The limits that a turn gets from whoever has caused it.

use serde::{Deserialize, Serialize};

use super::Task;
use super::budget::Budget;
use super::questions::Respondent;
use super::tags::Tags;
use crate::base::json::Json;

/// What an end user's token and app give each of that user's turns. For a backend, all fields are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SenderTerms {
    pub tags: Tags,
    pub claims: Option<Json>,
    pub budget: Option<Budget>,
}

impl SenderTerms {
    /// Applies these terms to a turn that was derived from another. The turn keeps the limits that they do not replace.
    pub fn apply_to(&self, turn: &mut Task) {
        // Without a recorded source, the claims show whose the options are, so the source is recorded before they change.
        let options_by = if turn.has_end_users_options() { Respondent::Client } else { Respondent::Owner };
        turn.tags = std::mem::take(&mut turn.tags).with(&self.tags);
        turn.claims.clone_from(&self.claims);
        if let Some(record) = &mut turn.queue {
            record.options_by = Some(options_by);
            record.terms.budget = self.budget.clone().or(record.terms.budget.take());
        }
    }
}

impl Task {
    /// Gives a regenerated turn the tags and the budget of the turn that it replaces, where it has none of its own.
    pub fn keep_limits_of(&mut self, replaced: &Self) {
        self.tags = replaced.tags.clone().with(&self.tags);
        if let Some(record) = self.queue.as_mut().filter(|record| record.terms.budget.is_none()) {
            record.terms.budget = replaced.budget().map(|(budget, _)| budget.clone());
        }
    }
}
