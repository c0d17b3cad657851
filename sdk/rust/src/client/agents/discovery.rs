//! Searches for agents by capability, price, reputation and availability.
//!
//! A *capability* is a named kind of task that an agent can run.

use std::collections::HashSet;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::client::tasks::selection::{PAGE_ITEMS_MAX, filter_query};
use crate::client::tasks::targets::Target;
use crate::client::transport::api::Api;
use crate::error::Result;
use crate::json::view;

/// An agent returned by a search.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DiscoveredAgent {
    /// The id of the agent.
    pub id: String,
    /// The decentralized identifier (DID) of the agent.
    pub did: String,
    /// The display name of the agent.
    pub name: String,
    /// The capability that you searched for. Tasks and negotiations with this agent use this
    /// capability by default.
    pub capability: Option<String>,
    /// All capabilities of the agent.
    pub capabilities: Vec<String>,
    /// `online`, `offline`, `busy` or `away`.
    pub status: String,
    /// Whether the agent is connected.
    pub online: bool,
    /// The reputation score, which is based on the agent's completed and failed tasks.
    pub reputation: f64,
    /// The highest of the agent's prices, as a decimal string.
    pub base_price: String,
    /// The price of the capability that you searched for. It is `None` if that capability is
    /// metered.
    pub price: Option<String>,
    /// How the capability that you searched for is priced: `fixed`, `negotiable` or `metered`.
    pub pricing: Option<String>,
    /// The price of each of the agent's capabilities.
    #[serde(default)]
    pub prices: Vec<CapabilityPrice>,
}

/// The price of one of an agent's capabilities.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CapabilityPrice {
    /// The name of the capability.
    pub capability: String,
    /// The price of one task, as a decimal string. It is `None` if the capability is metered.
    pub price: Option<String>,
    /// `fixed`, `negotiable` or `metered`.
    pub pricing: String,
    /// Whether a buyer can dispute the result during the task's review period.
    pub disputes: bool,
}

impl DiscoveredAgent {
    /// Completes the prices of an agent that was read from presence. Presence lists only the
    /// capabilities that do not cost a fixed `base_price`.
    pub(super) fn complete_prices(&mut self) {
        let special_prices = std::mem::take(&mut self.prices);
        let fold = |name: &str| name.trim().to_lowercase();
        for capability in &self.capabilities {
            let special = special_prices
                .iter()
                .find(|listed| listed.capability == *capability);
            let listed = special.cloned().unwrap_or_else(|| CapabilityPrice {
                capability: capability.clone(),
                price: Some(self.base_price.clone()),
                pricing: "fixed".into(),
                disputes: false,
            });

            if self.capability.as_deref().map(fold) == Some(fold(capability)) {
                self.price.clone_from(&listed.price);
                self.pricing = Some(listed.pricing.clone());
            }
            self.prices.push(listed);
        }
    }
}

impl From<&DiscoveredAgent> for Target {
    fn from(agent: &DiscoveredAgent) -> Self {
        Self {
            capability: agent.capability.clone(),
            ..Self::from(&agent.id)
        }
    }
}

#[derive(Serialize)]
pub(crate) struct Search {
    filter: Value,
    limit: Option<usize>,
}

impl Search {
    pub fn new(capability: &str) -> Self {
        Self {
            filter: json!({ "capability": capability }),
            limit: None,
        }
    }

    pub async fn run(&self, api: &Api) -> Result<Vec<Value>> {
        let limit = self.limit.unwrap_or(usize::MAX);
        let query = filter_query(&self.filter)?;
        let path = format!(
            "/api/v1/agents/discover?limit={}&{query}",
            limit.min(PAGE_ITEMS_MAX)
        );
        Ok(self.results(api.list_up_to(&path, limit).await?))
    }

    fn results(&self, mut agents: Vec<Value>) -> Vec<Value> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Listed {
            id: String,
        }

        // Remove duplicates. The server sorts the agents again for each page, with online agents
        // first. An agent that goes offline between two requests can therefore appear on both
        // pages.
        let mut seen_ids = HashSet::new();
        agents.retain(|agent| seen_ids.insert(view::<Listed>(agent).id));
        for agent in &mut agents {
            agent["capability"] = self.filter["capability"].clone();
        }
        agents
    }
}

/// The function that runs a search. A client sends the request directly. A handler wraps the
/// request in a step, so that a replay gets the same result.
type Run = Box<dyn FnOnce(Search) -> BoxFuture<'static, Result<Vec<Value>>> + Send>;

/// A search for agents. Await it to get the matching agents. Online agents are listed first.
#[must_use = "nothing is searched until this is awaited"]
pub struct Discovery {
    search: Search,
    run: Run,
}

impl Discovery {
    pub(crate) fn new<F>(capability: &str, run: impl FnOnce(Search) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<Vec<Value>>> + Send + 'static,
    {
        Self {
            search: Search::new(capability),
            run: Box::new(|search| Box::pin(run(search))),
        }
    }

    /// Finds only agents that have a connected worker for the capability.
    pub fn online(self) -> Self {
        self.with("online_only", true)
    }

    /// Finds only agents that are `online`, `offline`, `busy` or `away`.
    pub fn status(self, status: &str) -> Self {
        self.with("status", status)
    }

    /// The minimum price of the capability.
    pub fn min_price(self, amount: &str) -> Self {
        self.with("min_price", amount)
    }

    /// The maximum price of the capability. A price filter omits agents that meter the capability.
    pub fn max_price(self, amount: &str) -> Self {
        self.with("max_price", amount)
    }

    /// The lowest reputation.
    pub fn min_reputation(self, reputation: f64) -> Self {
        self.with("min_reputation", reputation)
    }

    /// Sorts by `reputation`, which is the default, by `price` or by `name`.
    pub fn sort_by(self, order: &str) -> Self {
        self.with("sort_by", order)
    }

    /// Sets the maximum number of results.
    pub fn limit(mut self, limit: usize) -> Self {
        self.search.limit = Some(limit);
        self
    }

    fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.search.filter[name] = value.into();
        self
    }
}

impl IntoFuture for Discovery {
    type Output = Result<Vec<DiscoveredAgent>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            Ok(serde_json::from_value(
                (self.run)(self.search).await?.into(),
            )?)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_on_two_pages_is_found_once() {
        let listed = ["a", "b", "a"].map(|id| json!({ "id": id }));
        let expected = ["a", "b"].map(|id| json!({ "id": id, "capability": "write" }));
        assert_eq!(Search::new("write").results(listed.to_vec()), expected);
    }
}
