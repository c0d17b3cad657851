//! Limits chains of conversation turns that start from a task with a budget.
//!
//! A handler can post a message to a conversation, which starts a new turn. The new turn does not
//! count against the posting task's budget, so that a result can be delivered even if the budget is
//! spent.
//!
//! That turn's handler can post again, and so on, which forms a *chain*. An endless chain could
//! spend any amount, so the turns of a chain share a separate copy of the original budget.

use serde::{Deserialize, Serialize};

use super::amounts::MeterAmounts;
use super::tags::{POST_CHAIN, tag_id};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;

/// The number of posts that a chain may contain before its usage is checked against the budget.
const UNCHECKED_POSTS_MAX: u32 = 3;

/// A sequence of conversation turns, in which each turn started the next. A task posted a message,
/// which started the first turn. That turn posted another message, and so on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PostChain {
    /// The task that owns the budget from which the chain started.
    origin: TaskId,
    budget: MeterAmounts,
    /// The number of posts from the origin to this turn.
    length: u32,
}

impl PostChain {
    /// Starts a chain. Call this when a task that has a budget posts a message, and so starts a new
    /// conversation turn.
    #[must_use]
    pub const fn new(origin: TaskId, budget: MeterAmounts) -> Self {
        Self {
            origin,
            budget,
            length: 1,
        }
    }

    /// Returns the key by which the store finds all turns of the chain.
    #[must_use]
    pub fn tag_id(&self) -> [u8; 16] {
        tag_id(POST_CHAIN, &self.origin.to_string())
    }

    /// Returns whether the chain is long enough that [`Self::extended`] checks its usage.
    #[must_use]
    pub const fn needs_usage_check(&self) -> bool {
        self.length >= UNCHECKED_POSTS_MAX
    }

    /// Returns the chain for the next turn, or fails if the budget is spent. `used` is the combined
    /// usage of all turns in the chain and their descendants.
    pub fn extended(self, used: &MeterAmounts) -> Result<Self, Refusal> {
        let is_budget_spent = || {
            self.budget
                .iter()
                .any(|(meter, max)| used.get(meter) >= Some(max))
        };
        if self.needs_usage_check() && is_budget_spent() {
            let message = format!(
                "cannot post another turn, because the budget ({}) is spent. All posted turns share the \
                 original task's budget. To allow more turns, give the original task a larger budget",
                self.budget
            );
            return Err(Refusal::with_message(ErrorCode::BudgetSpent, message));
        }

        Ok(Self {
            length: self.length.saturating_add(1),
            ..self
        })
    }
}
