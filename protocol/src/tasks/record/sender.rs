//! The limits that a turn gets from whoever has caused it.

use super::Task;
use super::questions::Respondent;
use super::tags::Tags;
use super::terms::SenderTerms;

impl SenderTerms {
    /// These terms without the claims, which must not stay in a record when its conversation is
    /// deleted.
    #[must_use]
    pub fn limits(&self) -> Box<Self> {
        Box::new(Self {
            claims: None,
            ..self.clone()
        })
    }

    /// Applies these terms to a turn that was derived from another. The turn keeps the limits that
    /// they do not replace.
    pub fn apply_to(&self, turn: &mut Task) {
        // Without a recorded source, the claims show whose the options are, so the source is
        // recorded before they change.
        let options_by = if turn.has_end_users_options() {
            Respondent::Client
        } else {
            Respondent::Owner
        };

        if let Some(tags) = &self.tags {
            turn.set_tags(turn.backend_tags(), tags);
        }

        turn.claims.clone_from(&self.claims);
        if let Some(record) = &mut turn.queue {
            record.set_options_source(Some(options_by), record.has_forwarded_options);
            record.terms.budget = self.budget.clone().or(record.terms.budget.take());
        }
    }
}

impl Task {
    /// The tags that do not come from an end user's token, and so pass to a turn that another token
    /// derives from this one.
    #[must_use]
    pub fn backend_tags(&self) -> Tags {
        let record = self.queue.as_deref();
        let is_of_end_user = self.claims.is_some()
            || record.is_some_and(|record| record.options_by == Some(Respondent::Client));
        let inherited = record.and_then(|record| record.backend_tags.clone());
        inherited.unwrap_or_else(|| {
            if is_of_end_user {
                Tags::default()
            } else {
                self.tags.clone()
            }
        })
    }

    fn set_tags(&mut self, of_backend: Tags, of_user: &Tags) {
        self.tags = of_backend.clone().with(of_user);
        if let Some(record) = &mut self.queue {
            record.backend_tags = Some(of_backend);
        }
    }

    /// Gives a regenerated turn the tags and the budget of the turn that it replaces, where it has
    /// none of its own.
    pub fn keep_limits_of(&mut self, replaced: &Self, is_by_end_user: bool) {
        let own = std::mem::take(&mut self.tags);
        if is_by_end_user {
            self.set_tags(replaced.backend_tags(), &own);
        } else {
            self.tags = replaced.backend_tags().with(&own);
        }

        if let Some(record) = self
            .queue
            .as_mut()
            .filter(|record| record.terms.budget.is_none())
        {
            record.terms.budget = replaced.budget().map(|(budget, _)| budget.clone());
        }
    }
}
