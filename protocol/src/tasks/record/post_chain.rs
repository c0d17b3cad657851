//! Bounds the turns that follow from a task with a budget by posting to each other.
//!
//! A posted turn is not limited by its poster's budget, because it must be able to deliver a result
//! that has used all of it. Without a bound, a handler that posts to itself could spend any amount.

use serde::{Deserialize, Serialize};

use super::amounts::Amounts;
use super::tags::{POST_CHAIN, tag_id};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;

/// So many posts may follow each other whatever they have used.
const FREE_POSTS: u32 = 3;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PostChain {
    /// The task with the budget.
    origin: TaskId,
    budget: Amounts,
    /// The number of posts from the origin to this turn.
    length: u32,
}

impl PostChain {
    /// The chain of a turn that is posted by a task under this budget.
    #[must_use]
    pub const fn new(origin: TaskId, budget: Amounts) -> Self {
        Self {
            origin,
            budget,
            length: 1,
        }
    }

    /// The key by which the store finds all turns of the chain.
    #[must_use]
    pub fn tag_id(&self) -> [u8; 16] {
        tag_id(POST_CHAIN, &self.origin.to_string())
    }

    /// Whether [`Self::extended`] needs to know the usage.
    #[must_use]
    pub const fn is_long(&self) -> bool {
        self.length >= FREE_POSTS
    }

    /// The chain for a further turn. `used` is what all turns of the chain have used with their
    /// descendants.
    pub fn extended(self, used: &Amounts) -> Result<Self, Refusal> {
        if self.is_long()
            && self
                .budget
                .iter()
                .any(|(meter, max)| used.get(meter) >= Some(max))
        {
            let message = format!(
                "cannot post another turn, because the budget ({}) is spent. All posted turns share the \
                 original task's budget. To allow more turns, give the original task a larger budget",
                self.budget
            );
            return Err(Refusal::saying(ErrorCode::BudgetSpent, message));
        }

        Ok(Self {
            length: self.length.saturating_add(1),
            ..self
        })
    }
}
