//! An *audience* is an access list. It says who can find an agent, or who may submit work to it. An
//! audience is either everybody, the agents of the same owner, or a list of agents.
//!
//! The audience is checked in REST lookups, discovery queries, presence, and every request from one
//! agent to another. So wherever an outsider looks, a hidden agent seems not to exist. Each
//! presence entry carries its agent's audience, so that every node can filter the entries for its
//! own subscribers.

use crate::limit;
use serde::{Deserialize, Serialize, Serializer};

use super::agent::AgentStatus;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, UserId};
use crate::base::json::Json;
use crate::limits::Limits;

/// Who has access to an agent. Always includes the agent, its owner and the owner's other agents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AgentAudience {
    #[default]
    Everybody,
    Owner,
    /// The listed agents, in addition to those of the same owner.
    Listed(Vec<AgentId>),
}

const EVERYBODY: &str = "everybody";
const OWNER: &str = "owner";

impl Serialize for AgentAudience {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Everybody => serializer.serialize_str(EVERYBODY),
            Self::Owner => serializer.serialize_str(OWNER),
            Self::Listed(agents) => agents.serialize(serializer),
        }
    }
}

/// The access list that a user's agent gets if its registration does not specify one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DefaultAudience {
    Everybody,
    /// Agents of the same owner.
    #[default]
    Owner,
}

impl From<DefaultAudience> for AgentAudience {
    fn from(default: DefaultAudience) -> Self {
        match default {
            DefaultAudience::Everybody => Self::Everybody,
            DefaultAudience::Owner => Self::Owner,
        }
    }
}

/// The caller whose access is checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Viewer {
    /// The agent the caller acts as.
    pub agent: Option<AgentId>,
    /// The owner of the viewing agent, or the calling user.
    pub owner: Option<UserId>,
}

impl AgentAudience {
    /// Returns whether this access list admits `viewer`. The list belongs to `agent`, whose owner
    /// is `owner`. Two agents without an owner do not count as having the same owner.
    #[must_use]
    pub fn includes(&self, agent: AgentId, owner: Option<UserId>, viewer: &Viewer) -> bool {
        let is_self = viewer.agent == Some(agent);
        let has_same_owner = owner.is_some() && viewer.owner == owner;
        if is_self || has_same_owner {
            return true;
        }

        match self {
            Self::Everybody => true,
            Self::Owner => false,
            Self::Listed(agents) => viewer.agent.is_some_and(|viewer| agents.contains(&viewer)),
        }
    }

    /// Parses `"everybody"`, `"owner"` or a list of agent ids. Errors name `field`.
    ///
    /// # Errors
    /// Fails if the value is anything else, or lists too many ids.
    pub fn from_json(json: &Json, field: &'static str, limits: &Limits) -> Result<Self, Refusal> {
        let invalid =
            |message: String| Err(Refusal::field(ErrorCode::InvalidPayload, field, message));
        if let Ok(word) = json.parse::<String>() {
            return match word.trim().to_ascii_lowercase().as_str() {
                EVERYBODY => Ok(Self::Everybody),
                OWNER => Ok(Self::Owner),
                _ => invalid(format!(
                    "must be \"{EVERYBODY}\", \"{OWNER}\" or a list of agent ids"
                )),
            };
        }

        match json.parse::<Vec<AgentId>>() {
            Ok(agents) if agents.len() > limits.audience_agents_max => {
                let limit = limit!(limits, audience_agents_max);
                Err(limit.too_large_error(ErrorCode::InvalidPayload, field, "agents"))
            }
            Ok(mut agents) => {
                agents.sort_unstable();
                agents.dedup();
                Ok(Self::Listed(agents))
            }
            Err(_) => invalid(format!(
                "must be \"{EVERYBODY}\", \"{OWNER}\" or a list of agent ids"
            )),
        }
    }

    /// Returns the text that is stored in the database, which is a keyword or a JSON list of ids.
    #[must_use]
    pub fn text(&self) -> String {
        match self {
            Self::Everybody => EVERYBODY.to_owned(),
            Self::Owner => OWNER.to_owned(),
            Self::Listed(agents) => Json::from_value(agents).as_str().to_owned(),
        }
    }

    /// The inverse of [`Self::text`].
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            EVERYBODY => Some(Self::Everybody),
            OWNER => Some(Self::Owner),
            list => serde_json::from_str(list).ok().map(Self::Listed),
        }
    }
}

/// Returns whether the viewer can see an agent. A draft agent is visible only to itself, its owner
/// and the owner's other agents.
#[must_use]
pub fn is_agent_visible(
    agent: AgentId,
    owner: Option<UserId>,
    visible_to: &AgentAudience,
    status: AgentStatus,
    viewer: &Viewer,
) -> bool {
    visible_to.includes(agent, owner, viewer)
        && (status != AgentStatus::Draft || AgentAudience::Owner.includes(agent, owner, viewer))
}

/// The information that is needed to decide who may see an agent's presence entry. The decision is
/// made separately for each subscriber.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestrictedVisibility {
    pub agent: AgentId,
    pub owner: Option<UserId>,
    pub audience: AgentAudience,
}

impl RestrictedVisibility {
    #[must_use]
    pub fn allows(&self, viewer: &Viewer) -> bool {
        self.audience.includes(self.agent, self.owner, viewer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(n: u8) -> AgentId {
        AgentId::from_bytes([n; 16])
    }

    fn user(n: u8) -> UserId {
        UserId::from_bytes([n; 16])
    }

    #[test]
    fn an_agent_is_there_for_its_own_and_for_those_who_are_named() {
        let listed = AgentAudience::Listed(vec![agent(7)]);
        let by = |agent, owner| Viewer { agent, owner };

        // Each viewer of agent 1 of user 1, and whether it sees that agent under the audiences
        // everybody, owner and agent 7.
        for (viewer, expected) in [
            (by(Some(agent(1)), Some(user(1))), [true, true, true]),
            (by(Some(agent(2)), Some(user(1))), [true, true, true]),
            (by(None, Some(user(1))), [true, true, true]),
            (by(Some(agent(7)), Some(user(7))), [true, false, true]),
            (by(Some(agent(7)), None), [true, false, true]),
            (by(Some(agent(8)), None), [true, false, false]),
            (by(None, Some(user(7))), [true, false, false]),
            (Viewer::default(), [true, false, false]),
        ] {
            let seen = [&AgentAudience::Everybody, &AgentAudience::Owner, &listed]
                .map(|audience| audience.includes(agent(1), Some(user(1)), &viewer));
            assert_eq!(seen, expected, "{viewer:?}");
        }

        let orphans = by(Some(agent(2)), None);
        assert!(
            !AgentAudience::Owner.includes(agent(1), None, &orphans),
            "no owner is never the same owner"
        );
        assert!(
            AgentAudience::Owner.includes(agent(2), None, &orphans),
            "itself"
        );
    }

    #[test]
    fn a_draft_is_there_for_its_own_alone() {
        let draft = (agent(1), Some(user(1)));
        let own = Viewer {
            agent: Some(agent(2)),
            owner: Some(user(1)),
        };
        let stranger = Viewer {
            agent: Some(agent(3)),
            owner: None,
        };

        let everybody = AgentAudience::Everybody;
        assert!(is_agent_visible(
            draft.0,
            draft.1,
            &everybody,
            AgentStatus::Draft,
            &own
        ));

        assert!(!is_agent_visible(
            draft.0,
            draft.1,
            &everybody,
            AgentStatus::Draft,
            &stranger
        ));

        assert!(is_agent_visible(
            draft.0,
            draft.1,
            &everybody,
            AgentStatus::Active,
            &stranger
        ));
    }

    #[test]
    fn audiences_are_read_as_people_write_them_and_kept() {
        let limits = Limits {
            audience_agents_max: 2,
            ..Limits::default()
        };
        let read = |said: serde_json::Value| {
            AgentAudience::from_json(&Json::from_value(&said), "visible_to", &limits)
        };
        assert_eq!(read("everybody".into()), Ok(AgentAudience::Everybody));
        assert_eq!(read(" Owner ".into()), Ok(AgentAudience::Owner));

        let ids = [
            agent(2).to_string(),
            agent(1).to_string(),
            agent(2).to_string(),
        ];
        assert!(read(serde_json::json!(ids)).is_err(), "too many");
        assert_eq!(
            read(serde_json::json!(ids[..2])),
            Ok(AgentAudience::Listed(vec![agent(1), agent(2)]))
        );

        for misfit in [
            serde_json::json!("friends"),
            serde_json::json!(7),
            serde_json::json!(["x"]),
        ] {
            assert_eq!(
                read(misfit).unwrap_err().field.as_deref(),
                Some("visible_to")
            );
        }

        for audience in [
            AgentAudience::Everybody,
            AgentAudience::Owner,
            AgentAudience::Listed(vec![agent(1)]),
        ] {
            assert_eq!(AgentAudience::parse(&audience.text()), Some(audience));
        }

        assert_eq!(
            Json::from_value(&AgentAudience::Everybody).as_str(),
            "\"everybody\""
        );
        assert_eq!(
            Json::from_value(&AgentAudience::Listed(vec![])).as_str(),
            "[]"
        );
        assert_eq!(AgentAudience::parse("?"), None);
    }
}
