//! Watches agents come and go, through the presence on `agents:discovery`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::api::{Api, Backoff};
use super::channel::Channel;
use super::discovery::DiscoveredAgent;
use super::items;
use crate::error::{Error, Result};

/// Reports that an agent came online or went offline.
#[derive(Clone, Debug, PartialEq)]
pub enum AgentChange {
    /// The agent has connected, or was connected when the watch began.
    Online(DiscoveredAgent),
    /// The agent closed its last connection, or no longer has the watched capability.
    Offline(DiscoveredAgent),
}

#[derive(Default)]
struct Roster {
    /// The presence entries of each agent that is online, by its id.
    entries: BTreeMap<String, Vec<Value>>,
    failure: Option<Error>,
}

impl Roster {
    /// Returns whether the event is about presence.
    fn apply(&mut self, event: &str, payload: &Value) -> bool {
        let (joins, leaves) = match event {
            "presence_state" => {
                self.entries.clear();
                (payload, &Value::Null)
            }
            "presence_diff" => (&payload["joins"], &payload["leaves"]),
            _ => return false,
        };

        for (id, joined) in joins.as_object().into_iter().flatten() {
            self.entries
                .entry(id.clone())
                .or_default()
                .extend_from_slice(items(&joined["metas"]));
        }

        for (id, left) in leaves.as_object().into_iter().flatten() {
            let entries = self.entries.entry(id.clone()).or_default();
            entries.retain(|entry| {
                items(&left["metas"])
                    .iter()
                    .all(|left| left["phx_ref"] != entry["phx_ref"])
            });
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
    connection: Option<(watch::Receiver<Roster>, AbortOnDropHandle<()>)>,
    online: BTreeMap<String, DiscoveredAgent>,
    changes: VecDeque<AgentChange>,
}

impl AgentWatch {
    pub(super) fn new(api: Arc<Api>, capability: Option<&str>) -> Self {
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
            let (sender, roster) = watch::channel(Roster::default());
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
            let Roster { entries, failure } = &*roster.borrow_and_update();
            failure.clone().map_or(Ok(()), Err)?;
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
                let Some(mut entry) = entries.last().filter(|_| !online.contains_key(id)).cloned()
                else {
                    continue;
                };
                entry["id"] = json!(id);
                entry["online"] = json!(true);
                entry["capability"] = json!(capability);
                let agent: DiscoveredAgent = serde_json::from_value(entry)?;
                online.insert(id.clone(), agent.clone());
                changes.push_back(AgentChange::Online(agent));
            }
        }
    }
}

/// Keeps the roster up to date until the server refuses the connection.
async fn follow(api: Arc<Api>, capability: Option<String>, roster: watch::Sender<Roster>) {
    let view = json!({ "presence": { "capability": capability } });
    let channel = Channel::of_topic(api, "/socket", "agents:discovery".into(), &view);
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
