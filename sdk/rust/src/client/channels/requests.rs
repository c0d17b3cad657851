//! The REST requests for realtime channels, which clients and tasks share.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::events::{Peer, Publication};
use crate::client::base::Client;
use crate::client::transport::api::{Api, percent_encoded, random_key};
use crate::client::transport::responses::{parse_id, parse_response};
use crate::error::{Error, Result};

/// A peer as the server lists it.
#[derive(Deserialize)]
pub struct ListedPeer {
    #[serde(rename = "peerId")]
    pub id: String,
    pub metadata: Option<Value>,
}

impl From<ListedPeer> for Peer {
    fn from(listed: ListedPeer) -> Self {
        Self {
            id: listed.id,
            metadata: listed.metadata.unwrap_or_else(|| json!({})),
        }
    }
}

#[derive(Deserialize)]
struct PeerPage {
    peers: Vec<ListedPeer>,
    next: Option<String>,
}

/// Explains why the channels have rejected the key. The server gives the same response for an
/// invalid key and for an agent without an app.
pub async fn rejection(api: &Api) -> Error {
    let agent = api.get("/api/v1/agents/me").await;
    match agent.and_then(|agent| parse_id("the agent", agent)) {
        Ok(id) => Error::coded(
            "unauthorized",
            format!(
                "To use an app's realtime channels, this agent must be bound to that app. Bind \
                 this agent to an app with `muster app bind APP {id}`, and use a key that has the \
                 `write` scope."
            ),
        ),
        Err(error) => error,
    }
}

async fn explained(api: &Api, response: Result<Value>) -> Result<Value> {
    match response {
        Err(error) if error.code() == Some("unauthorized") => Err(rejection(api).await),
        response => response,
    }
}

pub async fn publish(api: &Api, channel: &str, data: &Value, key: &str) -> Result<Publication> {
    let path = format!("/v1/channels/{}/publish", percent_encoded(channel));
    let body = json!({ "data": data, "idempotencyKey": key });
    let response = api.post(&path, &body).await;
    parse_response("a publication", explained(api, response).await?)
}

/// The server uses `sending_task_id` to notice handlers that reply to each other for ever.
pub async fn send_to_peer(
    api: &Api,
    peer: &str,
    data: &Value,
    key: &str,
    sending_task_id: Option<&str>,
) -> Result {
    let path = format!("/v1/peers/{}/send", percent_encoded(peer));
    let body = json!({ "data": data, "idempotencyKey": key, "sendingTaskId": sending_task_id });
    let response = api.post(&path, &body).await;
    explained(api, response).await.map(drop)
}

pub async fn peers(api: &Api, channel: &str) -> Result<Vec<Peer>> {
    let first_path = format!("/v1/channels/{}/peers", percent_encoded(channel));
    let mut path = first_path.clone();
    let mut peers = Vec::new();
    loop {
        let response = api.get(&path).await;
        let page: PeerPage = parse_response("a channel's peers", explained(api, response).await?)?;
        peers.extend(page.peers.into_iter().map(Peer::from));
        match page.next {
            Some(next) => path = format!("{first_path}?after={}", percent_encoded(&next)),
            None => return Ok(peers),
        }
    }
}

impl Client {
    /// Publishes data to a realtime channel. The client's agent must be bound to an app with
    /// `muster app bind`.
    pub async fn publish(&self, channel: &str, data: impl Serialize) -> Result<Publication> {
        let data = serde_json::to_value(data)?;
        publish(&self.api, channel, &data, &random_key()).await
    }

    /// Sends a direct message to a peer, such as the sender of a channel's message.
    ///
    /// The error has the code `peer_not_found` if the peer is not connected.
    pub async fn send_to_peer(&self, peer: &str, data: impl Serialize) -> Result {
        let data = serde_json::to_value(data)?;
        send_to_peer(&self.api, peer, &data, &random_key(), None).await
    }

    /// Returns the peers that are subscribed to a realtime channel.
    pub async fn peers(&self, channel: &str) -> Result<Vec<Peer>> {
        peers(&self.api, channel).await
    }
}
