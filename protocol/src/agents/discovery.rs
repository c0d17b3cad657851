//! Discovery, with which an agent searches for other agents or watches who is online. This module
//! defines the queries, their results and the order of the results.
//!
//! A DID is a W3C decentralized identifier.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::agent::{Agent, AgentStatus};
use super::capability;
use super::presence::PresenceAttributes;
use super::prices::{CapabilityPrice, ListedPrice, Pricing, price_order};
use super::ranking::SearchRank;
pub use super::ranking::SortBy;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::AgentId;
use crate::base::json::{Json, parse_object};
use crate::base::unknown_fields::parse_checked;

/// An agent's availability, self-reported while it is connected.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Availability {
    /// Connected and free.
    Online,
    /// Not connected.
    #[default]
    Offline,
    /// Connected and at capacity.
    Busy,
    /// Connected but unattended.
    Away,
}

/// The availability that a query requires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AvailabilityFilter {
    #[default]
    Any,
    Online,
    Offline,
    Busy,
    Away,
    /// Any availability except offline.
    #[serde(skip)]
    Connected,
}

impl AvailabilityFilter {
    #[must_use]
    pub fn matches(self, availability: Availability) -> bool {
        match self {
            Self::Any => true,
            Self::Online => availability == Availability::Online,
            Self::Offline => availability == Availability::Offline,
            Self::Busy => availability == Availability::Busy,
            Self::Away => availability == Availability::Away,
            Self::Connected => availability != Availability::Offline,
        }
    }
}

/// The filters of a `discover` request.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiscoveryFilters {
    #[serde(default)]
    pub status: AvailabilityFilter,
    pub min_reputation: Option<f64>,
    /// The lowest price of the searched capability, or the lowest base price if there is none.
    pub min_price: Option<Amount>,
    /// Like `min_price`, but the highest price.
    pub max_price: Option<Amount>,
}

impl DiscoveryFilters {
    /// Returns whether a price passes the filters. Metered work has no price, and might cost
    /// anything, so it passes no price filter.
    #[must_use]
    pub fn allows_price(&self, price: Option<Amount>) -> bool {
        let Some(price) = price else {
            return self.min_price.is_none() && self.max_price.is_none();
        };
        self.min_price.is_none_or(|min| price >= min)
            && self.max_price.is_none_or(|max| price <= max)
    }
}

/// Returns the price of the searched capability, or `None` if the search names none. If the search
/// names several capabilities, the highest price counts.
fn searched_price(
    searched: Option<&str>,
    capabilities: &[String],
    price_of: impl Fn(&str) -> ListedPrice,
) -> Option<ListedPrice> {
    capability::required_names(capabilities, searched?)
        .map(price_of)
        .max_by_key(|listed| price_order(listed.amount))
}

/// Returns the price by which a search filters and sorts an agent.
fn compared_price(searched: Option<ListedPrice>, base_price: Amount) -> Option<Amount> {
    searched.map_or(Some(base_price), |listed| listed.amount)
}

/// A discovery query.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub struct DiscoveryQuery {
    /// Required capability, if any.
    pub capability: Option<String>,
    pub filters: Option<DiscoveryFilters>,
    #[serde(skip)]
    pub sort_by: SortBy,
}

impl DiscoveryQuery {
    /// Parses the payload of a `discover` request.
    ///
    /// # Errors
    /// Fails if a field has the wrong type or a filter is unknown.
    pub fn parse(payload: &str) -> Result<Self, Refusal> {
        #[derive(Deserialize)]
        struct RawQuery<'a> {
            #[serde(borrow, default)]
            filters: Option<&'a RawValue>,
        }
        let query = parse_checked(payload)?;

        // Reject an array in `filters`. Serde would otherwise accept it, and assign its items to
        // the fields in order.
        match serde_json::from_str(payload) {
            Ok(RawQuery {
                filters: Some(filters),
            }) if filters.get().starts_with('[') => Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "filters",
                "expected an object",
            )),
            _ => Ok(query),
        }
    }

    /// Returns an agent's rank if the agent matches. This ignores the availability filter.
    #[must_use]
    pub fn rank<'a>(&self, agent: &'a Agent, availability: Availability) -> Option<SearchRank<'a>> {
        if !agent.status.is_discoverable() || !self.is_offered_in(&agent.capabilities) {
            return None;
        }

        let rank = SearchRank {
            id: agent.id,
            name: &agent.name,
            is_online: availability != Availability::Offline,
            reputation: agent.reputation(),
            price: compared_price(self.price_of(agent), agent.base_price),
        };
        self.passes_filters(&rank).then_some(rank)
    }

    /// Like [`Self::rank`], but reads the agent's presence entry instead of its stored record.
    #[must_use]
    pub fn rank_presence<'a>(
        &self,
        id: AgentId,
        name: &'a str,
        availability: Availability,
        facts: &PresenceAttributes,
    ) -> Option<SearchRank<'a>> {
        if !self.is_offered_in(&facts.capabilities) {
            return None;
        }

        let rank = SearchRank {
            id,
            name,
            is_online: availability != Availability::Offline,
            reputation: facts.reputation,
            price: compared_price(self.price_in_presence(facts), facts.base_price),
        };
        self.passes_filters(&rank).then_some(rank)
    }

    fn is_offered_in(&self, capabilities: &[String]) -> bool {
        self.capability
            .as_ref()
            .is_none_or(|required| capability::has_all(capabilities, required))
    }

    fn price_of(&self, agent: &Agent) -> Option<ListedPrice> {
        let searched = self.capability.as_deref();
        searched_price(searched, &agent.capabilities, |name| agent.price_of(name))
    }

    fn price_in_presence(&self, facts: &PresenceAttributes) -> Option<ListedPrice> {
        let searched = self.capability.as_deref();
        searched_price(searched, &facts.capabilities, |name| facts.price_of(name))
    }

    /// Returns whether a match has the required reputation and price.
    #[must_use]
    pub fn passes_filters(&self, rank: &SearchRank<'_>) -> bool {
        self.filters.as_ref().is_none_or(|filters| {
            filters.allows_price(rank.price)
                && filters
                    .min_reputation
                    .is_none_or(|min| rank.reputation >= min)
        })
    }

    #[must_use]
    pub fn availability(&self) -> AvailabilityFilter {
        self.filters
            .as_ref()
            .map_or(AvailabilityFilter::Any, |filters| filters.status)
    }
}

/// An agent in a search result.
#[derive(Clone, Debug, PartialEq, Serialize, utoipa::ToSchema)]
#[schema(as = Found)]
pub struct DiscoveredAgent {
    /// Id.
    pub id: AgentId,
    /// DID.
    pub did: String,
    /// Name.
    pub name: String,
    /// The agent's capabilities.
    pub capabilities: Vec<String>,
    /// Availability: `online`, `offline`, `busy` or `away`.
    pub status: Availability,
    /// 0 to 5.
    pub reputation: f64,
    /// The highest of the agent's prices.
    pub base_price: Amount,
    /// The price of the searched capability. `null` if the search names no capability, or if the
    /// capability is metered.
    #[schema(required)]
    pub price: Option<Amount>,
    /// How the searched capability is priced. `null` if the search names no capability.
    #[schema(required)]
    pub pricing: Option<Pricing>,
    /// The price of each of the agent's capabilities.
    pub prices: Vec<CapabilityPrice>,
    /// Whether the agent is connected and has not set its status to offline. An agent with workers
    /// is online only if a worker for the searched capability is connected.
    pub online: bool,
}

impl DiscoveredAgent {
    /// Builds a result of `query` from an agent's record.
    #[must_use]
    pub fn new(query: &DiscoveryQuery, agent: &Agent, availability: Availability) -> Self {
        let searched = query.price_of(agent);
        Self {
            id: agent.id,
            did: agent.did.clone(),
            name: agent.name.clone(),
            capabilities: agent.capabilities.clone(),
            status: availability,
            reputation: agent.reputation(),
            base_price: agent.base_price,
            price: searched.and_then(|listed| listed.amount),
            pricing: searched.map(|listed| listed.pricing),
            prices: agent.prices(),
            online: availability != Availability::Offline,
        }
    }

    /// Builds a result of `query` from a published agent's presence entry.
    #[must_use]
    pub fn from_presence(
        query: &DiscoveryQuery,
        id: AgentId,
        name: &str,
        did: &str,
        availability: Availability,
        facts: &PresenceAttributes,
    ) -> Self {
        let searched = query.price_in_presence(facts);
        Self {
            id,
            did: did.to_owned(),
            name: name.to_owned(),
            capabilities: facts.capabilities.clone(),
            status: availability,
            reputation: facts.reputation,
            base_price: facts.base_price,
            price: searched.and_then(|listed| listed.amount),
            pricing: searched.map(|listed| listed.pricing),
            prices: facts.prices(),
            online: availability != Availability::Offline,
        }
    }

    /// Compares two results of the same search.
    #[must_use]
    pub fn compare(&self, other: &Self, sort_by: SortBy) -> Ordering {
        self.rank().compare(&other.rank(), sort_by)
    }

    fn rank(&self) -> SearchRank<'_> {
        let is_search_for_capability = self.pricing.is_some();
        let price = if is_search_for_capability {
            self.price
        } else {
            Some(self.base_price)
        };
        SearchRank {
            id: self.id,
            name: &self.name,
            is_online: self.online,
            reputation: self.reputation,
            price,
        }
    }
}

/// The fields of an agent's presence entry.
#[derive(Debug, Serialize)]
pub struct PresenceFields<'a> {
    pub capabilities: &'a [String],
    /// 0 to 5.
    pub reputation: f64,
    pub base_price: Amount,
    /// The prices of the capabilities that do not cost a fixed `base_price`.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    pub prices: &'a [CapabilityPrice],
    /// When this connection came online, ISO-8601.
    pub online_at: crate::base::time::Timestamp,
    /// `online`, unless the agent has reported itself as `busy`, `away` or `offline`.
    pub status: Availability,
    pub name: &'a str,
    pub did: &'a str,
    pub metadata: &'a Json,
}

/// Selects the agents that a subscriber of `agents:discovery` receives presence events about. Most
/// subscribers need only a few agents. Selecting them matters, because if every agent watched all
/// others, the cost would grow with the square of the number of agents.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum PresenceView {
    /// All agents, which is what Phoenix clients expect.
    #[default]
    Full,
    Nobody,
    Filtered(ViewFilter),
}

/// Selects the agents in a presence view.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ViewFilter {
    pub capability: Option<String>,
    pub min_reputation: Option<f64>,
    /// The highest price of `capability`, or the highest base price if there is no `capability`.
    pub max_price: Option<Amount>,
}

impl ViewFilter {
    fn includes(&self, facts: &PresenceAttributes) -> bool {
        let searched = self.capability.as_deref();
        let is_served = searched.is_none_or(|required| {
            capability::has_all(&facts.capabilities, required)
                && capability::required_names(&facts.capabilities, required)
                    .any(|name| facts.role.may_serve(name))
        });
        let is_affordable = |max: Amount| {
            let listed = searched_price(searched, &facts.capabilities, |name| facts.price_of(name));
            compared_price(listed, facts.base_price).is_some_and(|price| price <= max)
        };

        is_served
            && self
                .min_reputation
                .is_none_or(|min| facts.reputation >= min)
            && self.max_price.is_none_or(is_affordable)
    }
}

impl PresenceView {
    /// Parses the `presence` field of a join's payload. It is `"full"` (the default), `"none"`, or
    /// an object with filters.
    ///
    /// # Errors
    /// Fails if the field has any other value, or contains an unknown filter.
    pub fn parse(payload: &str) -> Result<Self, Refusal> {
        #[derive(Deserialize)]
        struct Payload {
            presence: Option<Json>,
        }

        // Phoenix accepts any join payload, so a non-object gets the default.
        if !payload.trim_start().starts_with('{') {
            return Ok(Self::Full);
        }

        let Payload {
            presence: Some(presence),
        } = parse_object(payload)?
        else {
            return Ok(Self::Full);
        };

        match presence.as_str() {
            "\"full\"" => Ok(Self::Full),
            "\"none\"" => Ok(Self::Nobody),
            object if object.starts_with('{') => parse_object(object).map(Self::Filtered),
            _ => {
                let message = "must be \"full\", \"none\", or an object with filters that select the agents to watch";
                Err(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "presence",
                    message,
                ))
            }
        }
    }

    /// Returns whether the view includes an agent.
    #[must_use]
    pub fn includes(&self, facts: &PresenceAttributes) -> bool {
        match self {
            Self::Full => true,
            Self::Nobody => false,
            Self::Filtered(filter) => filter.includes(facts),
        }
    }
}

/// Returns whether agents with this status are visible to others in presence.
#[must_use]
pub fn is_visible_in_presence(status: AgentStatus) -> bool {
    status.is_discoverable()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agents::agent::AgentRegistration;
    use crate::base::time::Timestamp;
    use crate::limits::Limits;

    fn agent(n: u8, price: &str, completed: u64) -> Agent {
        let json = format!(
            r#"{{"name":"A{n}","did":"did:x:{n}","capabilities":["code","c{n}"],"pricing_model":"fixed","base_price":{price}}}"#
        );
        let registration: AgentRegistration = serde_json::from_str(&json).unwrap();
        let id = AgentId::new(Timestamp::from_unix_ms(1), [n; 10]);
        let agent = registration
            .into_agent(id, None, Timestamp::from_unix_ms(1), &Limits::default())
            .unwrap();
        Agent {
            tasks_completed: completed,
            ..agent
        }
    }

    #[test]
    fn filters_and_order() {
        let agents = [
            agent(1, "5", 0),
            agent(2, "1", 0),
            agent(3, "1", 8),
            agent(4, "0.5", 0),
        ];

        let online = [true, true, false, true];
        let ask = |query: &str| -> Vec<String> {
            let query = DiscoveryQuery::parse(query).unwrap();
            let mut found: Vec<DiscoveredAgent> = agents
                .iter()
                .zip(online)
                .filter(|(agent, _)| query.rank(agent, Availability::Offline).is_some())
                .map(|(agent, online)| {
                    DiscoveredAgent::new(
                        &query,
                        agent,
                        if online {
                            Availability::Online
                        } else {
                            Availability::Offline
                        },
                    )
                })
                .filter(|found| query.availability().matches(found.status))
                .collect();
            found.sort_by(|a, b| a.compare(b, SortBy::Reputation));
            found.into_iter().map(|found| found.name).collect()
        };

        assert_eq!(ask("{}"), ["A4", "A2", "A1", "A3"]);
        assert_eq!(ask(r#"{"capability":"c2"}"#), ["A2"]);
        assert_eq!(ask(r#"{"capability":"C2"}"#), ["A2"]);
        assert_eq!(ask(r#"{"capability":"none"}"#), Vec::<String>::new());
        assert_eq!(ask(r#"{"filters":{"max_price":"1"}}"#), ["A4", "A2", "A3"]);
        assert_eq!(ask(r#"{"filters":{"min_price":1}}"#), ["A2", "A1", "A3"]);
        assert_eq!(
            ask(r#"{"filters":{"min_reputation":4,"status":"any"}}"#),
            ["A3"]
        );

        assert_eq!(
            ask(r#"{"filters":{"status":"online"}}"#),
            ["A4", "A2", "A1"]
        );
        assert_eq!(
            ask(r#"{"filters":{"status":"busy"}}"#),
            Vec::<String>::new()
        );

        for bad in [
            r#"{"filters":{"status":"gone"}}"#,
            r#"{"filters":{"maxprice":1}}"#,
            r#"{"capability":1}"#,
            "[]",
            "7",
        ] {
            assert!(DiscoveryQuery::parse(bad).is_err(), "{bad}");
        }
    }

    fn seller(n: u8, handlers: &str) -> Agent {
        let plain = Agent {
            capabilities: ["Write", "film"].map(String::from).into(),
            ..agent(n, "6", 0)
        };
        let changes = serde_json::from_str(handlers).unwrap();
        let handlers = plain.handlers.with_changes(&changes, &Limits::default());
        plain.with_prices(None, handlers.unwrap())
    }

    #[test]
    fn a_search_goes_by_the_price_of_its_capability_on_every_node() {
        let sellers = [
            seller(1, r#"{"write": {"metered": true}}"#),
            seller(2, r#"{"film": {"price": "7"}}"#),
            seller(
                3,
                r#"{"write": {"price": "4"}, "on:offer:write": {}, "film": {"price": "90"}}"#,
            ),
        ];
        let ask = |query: &str| -> Vec<String> {
            let query = DiscoveryQuery::parse(query).unwrap();
            let mut found = Vec::new();
            for seller in &sellers {
                let Agent { id, name, did, .. } = seller;
                let online = Availability::Online;
                let facts = PresenceAttributes {
                    capabilities: seller.capabilities.clone(),
                    reputation: seller.reputation(),
                    base_price: seller.base_price,
                    special_prices: seller.special_prices(),
                    ..PresenceAttributes::default()
                };

                let local = query
                    .rank(seller, online)
                    .map(|_| DiscoveredAgent::new(&query, seller, online));
                let remote = query.rank_presence(*id, name, online, &facts).map(|_| {
                    DiscoveredAgent::from_presence(&query, *id, name, did, online, &facts)
                });
                assert_eq!(local, remote);
                found.extend(local);
            }

            found.sort_by(|one, other| one.compare(other, SortBy::Price));
            let show = |agent: &DiscoveredAgent| {
                serde_json::json!([agent.name, agent.price, agent.pricing]).to_string()
            };
            found.iter().map(show).collect()
        };

        let [cheap, plain, metered] = [
            r#"["A3","4","negotiable"]"#,
            r#"["A2","6","fixed"]"#,
            r#"["A1",null,"metered"]"#,
        ];
        assert_eq!(ask(r#"{"capability":"write"}"#), [cheap, plain, metered]);
        assert_eq!(
            ask(r#"{"capability":"write","filters":{"max_price":5}}"#),
            [cheap]
        );
        assert_eq!(
            ask(r#"{"capability":"write","filters":{"min_price":5}}"#),
            [plain]
        );
        assert_eq!(
            ask(r#"{"capability":"write,film","filters":{"max_price":50}}"#),
            [r#"["A2","7","fixed"]"#]
        );
        assert_eq!(
            ask(r#"{"filters":{"max_price":6}}"#),
            [r#"["A1",null,null]"#]
        );
    }

    #[test]
    fn views_are_read_and_show_whom_they_name() {
        let facts = |can: &str, reputation, price| PresenceAttributes {
            capabilities: vec![can.to_owned()],
            reputation,
            base_price: Amount::parse(price).unwrap(),
            ..PresenceAttributes::default()
        };
        let coder = facts("code", 4.0, "1");
        let dear = facts("code", 4.5, "9");
        let poet = facts("rhyme", 2.5, "0");

        for (payload, shown) in [
            ("{}", [true, true, true]),
            ("[]", [true, true, true]),
            (r#"["none"]"#, [true, true, true]),
            (r#"{"presence":null}"#, [true, true, true]),
            (r#"{"presence":"full"}"#, [true, true, true]),
            (r#"{"presence":"none"}"#, [false, false, false]),
            (r#"{"presence":{}}"#, [true, true, true]),
            (r#"{"presence":{"capability":"code"}}"#, [true, true, false]),
            (
                r#"{"presence":{"capability":"code","max_price":"5"}}"#,
                [true, false, false],
            ),
            (
                r#"{"presence":{"min_reputation":4.2}}"#,
                [false, true, false],
            ),
        ] {
            let view = PresenceView::parse(payload).unwrap();
            assert_eq!(
                [&coder, &dear, &poet].map(|facts| view.includes(facts)),
                shown,
                "{payload}"
            );
        }

        for payload in [
            r#"{"presence":"some"}"#,
            r#"{"presence":7}"#,
            r#"{"presence":"none","presence":"none"}"#,
            r#"{"presence":{"status":"online"}}"#,
            r#"{"presence":["code"]}"#,
        ] {
            assert_eq!(
                PresenceView::parse(payload).unwrap_err().code,
                ErrorCode::InvalidPayload,
                "{payload}"
            );
        }
    }
}
