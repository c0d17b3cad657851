//! The task's methods for finding and messaging other agents, and for reading who submitted the
//! task and what they pay.
//!
//! Each request runs as a step, which means that its result is saved. When the handler runs again
//! (a replay), it gets the saved result and does not repeat the request. The result is looked up by
//! a hash of the request's arguments.

use serde::Serialize;
use serde_json::{Value, json};

use crate::client::agents::discovery::Discovery;
use crate::client::agents::methods::send_message;
use crate::client::channels::events::Peer;
use crate::client::channels::requests;
use crate::client::tasks::targets::Target;
use crate::error::{Error, Result};
use crate::worker::operations::steps::Step;
use crate::worker::replay::digests::digest;
use crate::worker::task::handle::Task;
use crate::worker::task::request_step::request_step;

/// The name of the handler for the direct messages that agents send through realtime channels.
pub const ON_DIRECT: &str = "on:direct";
/// The name of the handler for the direct messages of other peers.
pub const ON_DIRECT_FROM_PEERS: &str = "on:direct:peers";

/// Returns the name of the events that notify a task about its negotiation or vote.
pub fn deal_event(id: &str) -> String {
    format!("muster:deal:{id}")
}

fn to_json(payload: impl Serialize) -> Result<Value> {
    serde_json::to_value(payload)
        .map_err(|error| Error::fatal(format!("a message must be JSON-serializable: {error}")))
}

impl Task {
    /// The id of the agent that submitted the task and pays for it.
    #[must_use]
    pub fn client(&self) -> &str {
        &self.0.task.client_agent_id
    }

    /// The price that the client pays when the task completes, as a decimal string.
    #[must_use]
    pub fn price(&self) -> Option<&str> {
        self.0.task.price.as_deref()
    }

    /// The maximum total that the handler can [charge](Self::charge), as a decimal string.
    #[must_use]
    pub fn up_to(&self) -> Option<&str> {
        self.0.task.up_to.as_deref()
    }

    /// The id of the agent whose message, offer or vote this task handles. It is `None` for a
    /// direct message from a peer that is not an agent.
    #[must_use]
    pub fn sender(&self) -> Option<&str> {
        if self.is_direct_message() && self.metadata()["peer_id"].is_string() {
            return None;
        }
        self.0.task.trigger.from_agent_id.as_deref()
    }

    /// In the handler for `"direct"`, the sender's peer id, to which [`Self::send_to_peer`] can
    /// reply.
    #[must_use]
    pub fn peer(&self) -> Option<String> {
        if !self.is_direct_message() {
            return None;
        }
        match self.metadata()["peer_id"].as_str() {
            Some(peer) => Some(peer.to_owned()),
            None => self.sender().map(|agent| format!("agent-{agent}")),
        }
    }

    /// The public metadata of [`Self::peer`], or an empty object.
    #[must_use]
    pub fn peer_metadata(&self) -> Value {
        match &self.metadata()["peer_metadata"] {
            metadata if self.is_direct_message() && !metadata.is_null() => metadata.clone(),
            _ => json!({}),
        }
    }

    /// Only the server sets a trigger, so a client cannot pose as a peer by submitting metadata.
    fn is_direct_message(&self) -> bool {
        let task = &self.0.task;
        [ON_DIRECT, ON_DIRECT_FROM_PEERS].contains(&task.capability.as_str())
            && task.trigger.from_agent_id.is_some()
    }

    /// The id of the message that this task handles.
    #[must_use]
    pub fn message_id(&self) -> Option<&str> {
        self.0.task.trigger.message_id.as_deref()
    }

    /// Returns the agents that have this capability and match the filters. The search is recorded
    /// as a step, so a replay returns the same list.
    pub fn discover(&self, capability: &str) -> Discovery {
        let task = self.clone();
        let step = Step::new(&format!("discover {capability}")).reverses_nothing();
        Discovery::new(capability, async move |search| {
            let step = step.with_arguments(digest(json!(search)));
            request_step(&task, step, || search.run(&task.0.api)).await
        })
    }

    /// Sends a message to an agent exactly once, and returns the message id. A string payload is
    /// sent as `{"text": payload}`.
    pub async fn send(
        &self,
        agent: impl Into<Target>,
        kind: &str,
        payload: impl Serialize,
    ) -> Result<String> {
        let agent = agent.into().name;
        let payload = to_json(payload)?;
        let step =
            Step::new(&format!("send {kind} to {agent}")).with_effect(&self.0, payload.clone());
        let sending = || async {
            let key = self.idempotency_key().await?;
            send_message(
                &self.0.api,
                &self.0.agent.signing_key,
                &agent,
                kind,
                payload.clone(),
                &key,
                Some(&self.0.task.id),
            )
            .await
        };
        request_step(self, step, sending).await
    }

    /// Publishes data to a realtime channel. The worker's agent must be bound to the app that owns
    /// the channel.
    ///
    /// A crash of the worker does not repeat the message.
    pub async fn publish(&self, channel: &str, data: impl Serialize) -> Result {
        let data = to_json(data)?;
        let name = format!("publish to {channel}");
        let step = Step::new(&name).with_effect(&self.0, data.clone());
        let publishing = || async {
            let key = self.idempotency_key().await?;
            let published = requests::publish(&self.0.api, channel, &data, &key).await;
            ignore_mismatch(published.map(drop))
        };
        request_step(self, step, publishing).await
    }

    /// Sends a direct message to a peer of the realtime channels, such as [`Self::peer`]. The error
    /// has the code `peer_not_found` if the peer is not connected.
    ///
    /// A crash of the worker does not repeat the message.
    pub async fn send_to_peer(&self, peer: &str, data: impl Serialize) -> Result {
        let data = to_json(data)?;
        let name = format!("send to peer {peer}");
        let step = Step::new(&name).with_effect(&self.0, data.clone());
        let sending = || async {
            let key = self.idempotency_key().await?;
            let sent = requests::send_to_peer(&self.0.api, peer, &data, &key, Some(self.id()));
            ignore_mismatch(sent.await)
        };
        request_step(self, step, sending).await
    }

    /// Returns the peers that are subscribed to a realtime channel. The request is recorded as a
    /// step, so a replay returns the same list.
    pub async fn peers(&self, channel: &str) -> Result<Vec<Peer>> {
        let step = Step::new(&format!("peers of {channel}")).with_arguments(digest(json!(channel)));
        request_step(self, step.reverses_nothing(), || {
            requests::peers(&self.0.api, channel)
        })
        .await
    }
}

/// A mismatch means that an interrupted try has sent the message, and that the data has changed since.
fn ignore_mismatch(sent: Result) -> Result {
    match sent {
        Err(error) if error.code() == Some("idempotency_mismatch") => Ok(()),
        sent => sent,
    }
}
