//! Bounds the turns that follow from a task with a budget by posting to each other.
//!
//! A posted turn is not limited by its poster's budget, because it must be able to deliver a result that has used all of it.
//! Without a bound, a handler that posts to itself could spend any amount.

use serde::{Deserialize, Serialize};

use super::amounts::Amounts;
use crate::base::error_code::{ErrorCode, Refusal};

/// How many posts may follow each other once their chain has used up the budget.
const POSTS_OVER_BUDGET_MAX: u8 = 3;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PostChain {
    /// What the earlier tasks of the chain have left of the budget.
    left: Amounts,
    posts_over_budget: u8,
}

impl PostChain {
    #[must_use]
    pub const fn new(budget: Amounts) -> Self {
        Self { left: budget, posts_over_budget: 0 }
    }

    /// The chain for a turn that is posted by a tree which has used these amounts.
    pub fn after_post(&self, used: &Amounts) -> Result<Self, Refusal> {
        let subtract = |(meter, left): (_, i64)| (meter, (left - used.get(meter).unwrap_or(0)).max(0));
        let left: Amounts = self.left.iter().map(subtract).collect();
        let posts_over_budget = self.posts_over_budget + u8::from(left.iter().any(|(_, left)| left == 0));
        if posts_over_budget > POSTS_OVER_BUDGET_MAX {
            let message = format!(
                "this chain of posts has spent the budget of the task that began it, and has posted {POSTS_OVER_BUDGET_MAX} times since"
            );
            return Err(Refusal::saying(ErrorCode::BudgetSpent, message));
        }
        Ok(Self { left, posts_over_budget })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn posts_until_refused(budget: i64, used_by_each: i64) -> usize {
        let used = Amounts::from_iter([("cost", used_by_each), ("tokens", 1_000)]);
        let first = PostChain::new(Amounts::from_iter([("cost", budget)]));
        std::iter::successors(Some(first), |chain| chain.after_post(&used).ok()).skip(1).take(100).count()
    }

    #[test]
    fn a_chain_ends_three_posts_after_it_has_spent_the_budget() {
        assert_eq!(posts_until_refused(10, 10), 3);
        assert_eq!(posts_until_refused(10, 2), 4 + 3);
        assert_eq!(posts_until_refused(10, 0), 100);
    }
}
