//! The client's methods for working with other agents: discovery, messages, teams, the balance and
//! analytics.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::discovery::Discovery;
use super::presence::AgentWatch;
use crate::client::base::Client;
use crate::client::signing::{LazySigner, is_key_error};
use crate::client::tasks::targets::{Target, agent_id};
use crate::client::transport::api::{Api, percent_encoded, random_key};
use crate::client::transport::responses::parse_id;
use crate::error::{Error, Result};

const MESSAGES: &str = "/api/v1/messages";
/// The protocol version that requires a signature on every message.
const SIGNED_VERSION: &str = "2.0.0";
/// The other protocol versions, newest first.
const UNSIGNED_VERSIONS: [&str; 2] = ["1.1.0", "1.0.0"];

/// The balance of an agent. The amounts are decimal strings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Balance {
    /// The amount that the agent can spend.
    pub available: String,
    /// The amount that is reserved in escrow for the agent's unfinished tasks and open payment
    /// channels.
    pub escrow: String,
    /// The sum of `available` and `escrow`.
    pub total: String,
    /// The ledger's currency.
    pub currency: String,
}

/// An agent's totals over a period.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Analytics {
    /// The period, such as `24h`.
    pub period: String,
    /// The start of the period, in RFC 3339 format.
    pub from: String,
    /// The period's end.
    pub to: String,
    /// The total number of tasks.
    pub tasks_total: u64,
    /// The number of tasks that completed.
    pub tasks_completed: u64,
    /// The number of tasks that failed.
    pub tasks_failed: u64,
    /// The number of tasks that were cancelled.
    pub tasks_cancelled: u64,
    /// The fraction of tasks that completed, or `None` if no task has ended.
    pub success_rate: Option<f64>,
    /// The mean duration of a task.
    pub avg_duration_ms: Option<u64>,
    /// The number of chunks that the agent streamed.
    pub chunks: u64,
    /// The number of messages that the agent sent.
    pub messages_sent: u64,
    /// The number of messages that the agent received.
    pub messages_received: u64,
    /// The amount that the agent earned, as a decimal string. It is `None` if the caller is not
    /// allowed to see it.
    pub revenue: Option<String>,
}

/// A group of agents that can vote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Team {
    /// The id of the team.
    pub id: String,
    /// The name of the team. Names do not have to be unique.
    pub name: String,
    /// The id of the agent that created the team.
    pub owner_agent_id: String,
    /// The ids of the member agents.
    pub members: Vec<String>,
}

/// Sends a message to an agent's mailbox, and returns the message's id.
pub(crate) async fn send_message(
    api: &Api,
    signer: &LazySigner,
    agent: &str,
    kind: &str,
    payload: Value,
    key: &str,
    sending_task_id: Option<&str>,
) -> Result<String> {
    let payload = if payload.is_string() {
        json!({ "text": payload })
    } else {
        payload
    };
    // A signed text contains the id in lower case.
    let to = agent_id(api, agent).await?.to_lowercase();
    let mut message =
        json!({ "to_agent_id": to, "type": kind, "payload": payload, "dedup_key": key });
    if let Some(task_id) = sending_task_id {
        message["sending_task_id"] = task_id.into();
    }
    let response = match api.post(MESSAGES, &message).await {
        // The server has chosen the highest version that both agents support, which needs a signature.
        Err(error) if error.code() == Some("invalid_signature") => match signer.get(api).await {
            Ok(signer) => {
                let signature = signer.message([&to, kind, SIGNED_VERSION, key], &payload)?;
                let mut signed = message;
                signed["protocol_version"] = SIGNED_VERSION.into();
                signed["signature"] = signature.into();
                api.post(MESSAGES, &signed).await
            }
            Err(error) if is_key_error(&error) => send_unsigned(api, message, error).await,
            Err(error) => Err(error),
        },
        response => response,
    };
    parse_id("a message", response?)
}

/// Sends a message under an older protocol version. Fails with `key_error` if the agents share none.
async fn send_unsigned(api: &Api, mut message: Value, key_error: Error) -> Result<Value> {
    for version in UNSIGNED_VERSIONS {
        message["protocol_version"] = version.into();
        match api.post(MESSAGES, &message).await {
            Err(error) if error.code() == Some("protocol_version_incompatible") => {}
            response => return response,
        }
    }
    Err(key_error)
}

impl Client {
    /// Like [`Self::discover`], with filters and typed results.
    pub fn agents(&self, capability: &str) -> Discovery {
        let api = self.api.clone();
        Discovery::new(capability, async move |search| search.run(&api).await)
    }

    /// Watches agents connect and disconnect. Pass a capability to watch only the agents that have
    /// it. While you watch, this client's agent also appears as online.
    pub fn watch_agents(&self, capability: Option<&str>) -> AgentWatch {
        AgentWatch::new(self.api.clone(), capability)
    }

    /// Sends a message to an agent's mailbox, and returns the message id. A string payload is sent
    /// as `{"text": …}`.
    pub async fn send(
        &self,
        agent: impl Into<Target>,
        kind: &str,
        payload: impl Serialize,
    ) -> Result<String> {
        self.send_with_key(agent, kind, payload, "").await
    }

    /// Like [`Self::send`], but with an idempotency key that makes the call safe to repeat.
    pub async fn send_with_key(
        &self,
        agent: impl Into<Target>,
        kind: &str,
        payload: impl Serialize,
        key: &str,
    ) -> Result<String> {
        let key = if key.is_empty() {
            random_key()
        } else {
            key.to_owned()
        };
        send_message(
            &self.api,
            &self.signer,
            &agent.into().name,
            kind,
            serde_json::to_value(payload)?,
            &key,
            None,
        )
        .await
    }

    /// Returns the balance of this client's agent.
    pub async fn balance(&self) -> Result<Balance> {
        Ok(serde_json::from_value(
            self.api.get("/api/v1/ledger/balance").await?,
        )?)
    }

    /// Returns the totals of this client's agent for a period: `1h`, `24h` (the default), `7d`,
    /// `30d`, `90d` or `all`.
    pub async fn analytics(&self, period: Option<&str>) -> Result<Analytics> {
        let path = format!(
            "/api/v1/analytics/agents/me/metrics?period={}",
            percent_encoded(period.unwrap_or("24h"))
        );
        Ok(serde_json::from_value(self.api.get(&path).await?)?)
    }

    /// Creates a team that consists of this client's agent and the given members. Specify each
    /// member by id or DID.
    pub async fn create_team(&self, name: &str, members: &[&str]) -> Result<Team> {
        let mut ids = Vec::new();
        for member in members {
            ids.push(agent_id(&self.api, member).await?);
        }
        let team = json!({ "name": name, "members": ids, "idempotency_key": random_key() });
        Ok(serde_json::from_value(
            self.api.post("/api/v1/teams", &team).await?,
        )?)
    }
}
