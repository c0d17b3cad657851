//! Discovery, with which an agent searches for other agents or watches who is online. This module
//! defines the queries, their results and the order of the results.
//!
//! *Presence* is the live list of connected agents, as in Phoenix Presence. A *capability* is the
//! name of a kind of work that an agent can do. A DID is a W3C decentralized identifier.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::agent::{Agent, AgentStatus};
use super::capability;
use super::presence::PresenceAttributes;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::AgentId;
use crate::base::json::{Json, parse_object};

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

/// The filters of a `discover` request.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiscoveryFilters {
    #[serde(default)]
    pub status: AvailabilityFilter,
    pub min_reputation: Option<f64>,
    /// Lowest base price.
    pub min_price: Option<Amount>,
    /// Highest base price.
    pub max_price: Option<Amount>,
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
        let query = parse_object(payload)?;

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

    /// Whether an agent matches, ignoring availability.
    #[must_use]
    pub fn matches(&self, agent: &Agent) -> bool {
        agent.status.is_discoverable()
            && self.matches_attributes(&agent.capabilities, agent.reputation(), agent.base_price)
    }

    /// Returns whether an agent matches this query, ignoring availability. Unlike `matches`, this
    /// reads the agent's presence entry instead of its stored record.
    #[must_use]
    pub fn matches_presence(&self, facts: &PresenceAttributes) -> bool {
        self.matches_attributes(&facts.capabilities, facts.reputation, facts.base_price)
    }

    fn matches_attributes(
        &self,
        capabilities: &[String],
        reputation: f64,
        base_price: Amount,
    ) -> bool {
        let filters = self.filters.clone().unwrap_or_default();
        self.capability
            .as_ref()
            .is_none_or(|required| capability::has_all(capabilities, required))
            && filters.min_reputation.is_none_or(|min| reputation >= min)
            && filters.min_price.is_none_or(|min| base_price >= min)
            && filters.max_price.is_none_or(|max| base_price <= max)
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
    /// Asking price.
    pub base_price: Amount,
    /// Whether the agent is connected and has not set its status to offline.
    pub online: bool,
}

impl DiscoveredAgent {
    /// An agent with its availability.
    #[must_use]
    pub fn new(agent: &Agent, availability: Availability) -> Self {
        Self {
            id: agent.id,
            did: agent.did.clone(),
            name: agent.name.clone(),
            capabilities: agent.capabilities.clone(),
            status: availability,
            reputation: agent.reputation(),
            base_price: agent.base_price,
            online: availability != Availability::Offline,
        }
    }

    /// Builds a result from a published agent's presence entry.
    #[must_use]
    pub fn from_presence(
        id: AgentId,
        name: &str,
        did: &str,
        availability: Availability,
        facts: &PresenceAttributes,
    ) -> Self {
        Self {
            id,
            did: did.to_owned(),
            name: name.to_owned(),
            capabilities: facts.capabilities.clone(),
            status: availability,
            reputation: facts.reputation,
            base_price: facts.base_price,
            online: availability != Availability::Offline,
        }
    }

    /// Compares two results. Online agents come first, and ties are broken by the requested order
    /// and then by id.
    #[must_use]
    pub fn compare(&self, other: &Self, sort_by: SortBy) -> Ordering {
        let by_price = || self.base_price.cmp(&other.base_price);
        other
            .online
            .cmp(&self.online)
            .then_with(|| match sort_by {
                SortBy::Reputation => other
                    .reputation
                    .total_cmp(&self.reputation)
                    .then_with(by_price),
                SortBy::Price => by_price(),
                SortBy::Name => self.name.cmp(&other.name),
            })
            .then_with(|| self.id.cmp(&other.id))
    }
}

/// The fields of an agent's presence entry.
#[derive(Debug, Serialize)]
pub struct PresenceFields<'a> {
    pub capabilities: &'a [String],
    /// 0 to 5.
    pub reputation: f64,
    pub base_price: Amount,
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
    /// Highest base price.
    pub max_price: Option<Amount>,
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
            Self::Filtered(filter) => {
                filter
                    .capability
                    .as_ref()
                    .is_none_or(|required| capability::has_all(&facts.capabilities, required))
                    && filter
                        .min_reputation
                        .is_none_or(|min| facts.reputation >= min)
                    && filter.max_price.is_none_or(|max| facts.base_price <= max)
            }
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
                .filter(|(agent, _)| query.matches(agent))
                .map(|(agent, online)| {
                    DiscoveredAgent::new(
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

    #[test]
    fn views_are_read_and_show_whom_they_name() {
        let facts = |can: &str, reputation, price| PresenceAttributes {
            capabilities: vec![can.to_owned()],
            reputation,
            base_price: Amount::parse(price).unwrap(),
            restricted_visibility: None,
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
