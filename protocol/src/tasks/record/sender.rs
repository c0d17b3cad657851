//! Applies the sender's tags, token claims and budget to a conversation turn.
//!
//! The sender is either an end user or the application's backend. Tags and budgets decide which
//! limits apply, so an end user must not be able to drop them by editing or regenerating a turn.
//!
//! A turn's *options* are JSON settings for the handler, which are sent with the message.
//! `options_by` records who set them: `Respondent::Client` stands for the end user, and
//! `Respondent::Owner` for the backend. *Forwarded* options came from an end user through the
//! backend.

use super::Task;
use super::queue_record::SenderSettings;
use super::tags::Tags;

impl SenderSettings {
    /// Returns whether the sender is an end user. A backend has no settings.
    #[must_use]
    pub fn is_end_user(&self) -> bool {
        *self != Self::default()
    }

    /// Returns a copy without the token's claims. The copy is stored in the task's queue record,
    /// which must not keep the user's claims after the conversation is deleted.
    #[must_use]
    pub fn without_claims(&self) -> Box<Self> {
        Box::new(Self {
            claims: None,
            ..self.clone()
        })
    }

    /// Applies these settings to a turn that was derived from another turn. The turn keeps its own
    /// tags and budget, except where these settings replace them.
    pub fn apply_to(&self, turn: &mut Task) {
        if let Some(tags) = &self.tags {
            turn.set_tags(turn.backend_tags(), tags);
        }

        turn.claims.clone_from(&self.claims);
        let options = &mut turn.queue.options;
        options.budget = self.budget.clone().or(options.budget.take());
    }
}

impl Task {
    /// Returns the tags that the backend set, as opposed to the tags from an end user's token. If
    /// an end user derives a new turn from this turn, the new turn inherits these tags.
    #[must_use]
    pub fn backend_tags(&self) -> Tags {
        if let Some(tags) = &self.queue.backend_tags {
            return tags.clone();
        }

        let is_from_end_user = self.claims.is_some() || self.has_end_users_options();
        if is_from_end_user {
            Tags::default()
        } else {
            self.tags.clone()
        }
    }

    fn set_tags(&mut self, backend_tags: Tags, user_tags: &Tags) {
        self.tags = backend_tags.clone().with(user_tags);
        self.queue.backend_tags = Some(backend_tags);
    }

    /// Copies the backend's tags and the budget from the turn that this regenerated turn replaces.
    /// The new turn's own tags and budget take precedence.
    pub fn inherit_limits_from(&mut self, replaced: &Self, is_by_end_user: bool) {
        let own_tags = std::mem::take(&mut self.tags);
        if is_by_end_user {
            self.set_tags(replaced.backend_tags(), &own_tags);
        } else {
            self.tags = replaced.backend_tags().with(&own_tags);
        }

        if self.queue.options.budget.is_none() {
            self.queue.options.budget = replaced.original_budget();
        }
    }
}
