//! The order of the results of a search for agents.
//!
//! A search can match far more agents than it returns. It therefore compares small [`SearchRank`]s,
//! and builds full results only for the best matches.

use std::cmp::Ordering;

use serde::Deserialize;

use super::prices::price_order;
use crate::base::amount::Amount;
use crate::base::ids::AgentId;

/// The sort order of search results. Online agents always come first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum SortBy {
    /// Highest reputation first. Among agents with the same reputation, the cheapest comes first.
    #[default]
    Reputation,
    /// Cheapest first.
    Price,
    /// By name.
    Name,
}

/// The facts that decide an agent's place among the results.
#[derive(Clone, Copy, Debug)]
pub struct SearchRank<'a> {
    pub id: AgentId,
    pub name: &'a str,
    pub is_online: bool,
    pub reputation: f64,
    /// The price of the searched capability. This is `None` if the capability is metered.
    pub price: Option<Amount>,
}

impl SearchRank<'_> {
    /// Compares two matches. Online agents come first, and ties are broken by the requested order
    /// and then by id.
    #[must_use]
    pub fn compare(&self, other: &Self, sort_by: SortBy) -> Ordering {
        let by_price = || price_order(self.price).cmp(&price_order(other.price));
        other
            .is_online
            .cmp(&self.is_online)
            .then_with(|| match sort_by {
                SortBy::Reputation => other
                    .reputation
                    .total_cmp(&self.reputation)
                    .then_with(by_price),
                SortBy::Price => by_price(),
                SortBy::Name => self.name.cmp(other.name),
            })
            .then_with(|| self.id.cmp(&other.id))
    }
}

/// Returns the best `limit` of the matches, best first.
#[must_use]
pub fn best_matches<T>(
    mut matches: Vec<(SearchRank<'_>, T)>,
    sort_by: SortBy,
    limit: usize,
) -> Vec<T> {
    if limit < matches.len() {
        matches.select_nth_unstable_by(limit, |one, other| one.0.compare(&other.0, sort_by));
        matches.truncate(limit);
    }
    matches.sort_unstable_by(|one, other| one.0.compare(&other.0, sort_by));
    matches.into_iter().map(|(_, item)| item).collect()
}
