//! Reports agents that connect and disconnect, by following Phoenix presence on the topic
//! `agents:discovery`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::discovery::DiscoveredAgent;
use crate::client::transport::api::{Api, Backoff};
use crate::client::transport::channel::Channel;
use crate::error::{Error, Result};
use crate::json::{or_default, view};

/// Reports that an agent came online or went offline.
#[derive(Clone, Debug, PartialEq)]
pub enum AgentChange {
    /// The agent has connected, or was connected when the watch began.
    Online(DiscoveredAgent),
    /// The agent closed its last connection, or no longer has the watched capability.
    Offline(DiscoveredAgent),
}

/// The presence entries in an event, by agent id.
type Presences = BTreeMap<String, AgentPresence>;

#[derive(Default, Deserialize)]
#[serde(default)]
struct AgentPresence {
    /// One entry for each of the agent's connections.
    #[serde(deserialize_with = "or_default")]
    metas: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PresenceDiff {
    #[serde(deserialize_with = "or_default")]
    joins: Presences,
    #[serde(deserialize_with = "or_default")]
    leaves: Presences,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PresenceEntry<'a> {
    #[serde(deserialize_with = "or_default")]
    phx_ref: &'a str,
}

fn is_same_entry(a: &Value, b: &Value) -> bool {
    view::<PresenceEntry<'_>>(a).phx_ref == view::<PresenceEntry<'_>>(b).phx_ref
}

#[derive(Default)]
struct OnlineAgents {
    /// The presence entries of each online agent, by agent id.
    entries: BTreeMap<String, Vec<Value>>,
    failure: Option<Error>,
}

impl OnlineAgents {
    /// Applies an event, and returns whether it was a presence event.
    fn apply(&mut self, event: &str, payload: &Value) -> bool {
        let diff = match event {
            "presence_state" => {
                self.entries.clear();
                PresenceDiff {
                    joins: view(payload),
                    leaves: Presences::new(),
                }
            }
            "presence_diff" => view(payload),
            _ => return false,
        };

        for (id, joined) in diff.joins {
            self.entries.entry(id).or_default().extend(joined.metas);
        }

        for (id, left) in &diff.leaves {
            let entries = self.entries.entry(id.clone()).or_default();
            entries.retain(|entry| !left.metas.iter().any(|gone| is_same_entry(gone, entry)));
            if entries.is_empty() {
                self.entries.remove(id);
            }
        }

        true
    }
}

/// A stream of presence changes. After a lost connection, the stream reconnects and reports the
/// changes that it missed.
///
/// An agent is not reported if it both connects and disconnects between two calls to
/// [`Self::next`].
#[must_use = "nothing is watched until `next` is awaited"]
pub struct AgentWatch {
    api: Arc<Api>,
    capability: Option<String>,
    connection: Option<(watch::Receiver<OnlineAgents>, AbortOnDropHandle<()>)>,
    online: BTreeMap<String, DiscoveredAgent>,
    changes: VecDeque<AgentChange>,
}

impl AgentWatch {
    pub(crate) fn new(api: Arc<Api>, capability: Option<&str>) -> Self {
        let capability = capability.map(str::to_owned);
        Self {
            api,
            capability,
            connection: None,
            online: BTreeMap::new(),
            changes: VecDeque::new(),
        }
    }

    /// Waits for the next change. Agents that are already online are reported first.
    pub async fn next(&mut self) -> Result<AgentChange> {
        let Self {
            api,
            capability,
            connection,
            online,
            changes,
        } = self;
        let (roster, _) = connection.get_or_insert_with(|| {
            let (sender, roster) = watch::channel(OnlineAgents::default());
            (
                roster,
                AbortOnDropHandle::new(tokio::spawn(follow(
                    api.clone(),
                    capability.clone(),
                    sender,
                ))),
            )
        });

        loop {
            if let Some(change) = changes.pop_front() {
                return Ok(change);
            }

            let changed = roster.changed().await;
            let OnlineAgents { entries, failure } = &*roster.borrow_and_update();
            if let Some(error) = failure {
                return Err(error.clone());
            }
            changed?;

            for (_, agent) in online.extract_if(.., |id, _| !entries.contains_key(id)) {
                let agent = DiscoveredAgent {
                    online: false,
                    status: "offline".into(),
                    ..agent
                };
                changes.push_back(AgentChange::Offline(agent));
            }

            for (id, entries) in entries {
                if online.contains_key(id) {
                    continue;
                }
                let Some(mut entry) = entries.last().cloned() else {
                    continue;
                };

                entry["id"] = json!(id);
                entry["online"] = json!(true);
                entry["capability"] = json!(capability);
                let mut agent: DiscoveredAgent = serde_json::from_value(entry)?;
                agent.complete_prices();
                online.insert(id.clone(), agent.clone());
                changes.push_back(AgentChange::Online(agent));
            }
        }
    }
}

/// Keeps the list of online agents up to date until the server rejects the connection.
async fn follow(api: Arc<Api>, capability: Option<String>, roster: watch::Sender<OnlineAgents>) {
    let join_payload = json!({ "presence": { "capability": capability } });
    let channel = Channel::for_topic(api, "/socket", "agents:discovery".into(), &join_payload);
    let on_event =
        |event: &str, payload| _ = roster.send_if_modified(|roster| roster.apply(event, &payload));
    let mut backoff = Backoff::default();
    let mut has_joined = false;
    loop {
        let on_join = async {
            backoff = Backoff::default();
            has_joined = true;
            Ok(())
        };
        let error = channel.connect(on_join, &on_event).await;
        if has_joined && error.is_retryable() {
            backoff.pause(&error).await;
        } else if let Err(error) = backoff.pause_or_fail(error, false).await {
            return roster.send_modify(|roster| roster.failure = Some(error));
        }
    }
}
