//! A Phoenix channel on its own WebSocket, usually the channel on which a worker receives tasks. A
//! request that got no reply is sent again after a reconnect.

use std::sync::Arc;
use std::time::Duration;

use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;

use super::api::{Api, Backoff, task_path};
use crate::error::{Error, Result};
use crate::json::{or_default, view};
use crate::phoenix::{OnEvent, Topic, socket_path};
use crate::socket::{self, SocketEnd};

const RETRYABLE: [&str; 10] = [
    "channel_crash",
    "draining",
    "internal_error",
    "join crashed",
    "overloaded",
    "owner_unreachable",
    "rate_limited",
    "starting",
    "store_unavailable",
    "unmatched topic",
];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The channel reconnects after this much silence. A worker must notice a dead node within 20
/// seconds, because the cluster then gives the worker's tasks to other workers.
const SILENCE_MAX: Duration = Duration::from_secs(13);
/// A message larger than this is sent over REST. An oversized WebSocket message would make the
/// server close the socket that all tasks share. An oversized REST request fails without affecting
/// other tasks.
const FRAME_BYTES_MAX: usize = 256 * 1024;
/// If the connection drops this many times while one message is being sent, the message is sent
/// over REST instead. The server may be closing the socket because of the message, for example if
/// its JSON nests too deeply. Over REST, the server returns an error that explains the problem.
const DISCONNECTS_MAX: u32 = 2;

#[derive(Default, Deserialize)]
#[serde(default)]
struct PushError<'a> {
    #[serde(deserialize_with = "or_default")]
    reason: &'a str,
    #[serde(deserialize_with = "or_default")]
    message: Option<&'a str>,
}

pub struct Channel {
    pub api: Arc<Api>,
    pub is_ready: watch::Sender<bool>,
    mount: &'static str,
    topic: Topic,
    join_payload: String,
}

impl Channel {
    /// Creates the connection of a worker that serves one capability.
    pub fn new(api: Arc<Api>, agent: &str, capability: &str) -> Self {
        // A worker receives offers only as tasks, and never responds to `negotiation_started`.
        let join_payload = json!({ "worker_capabilities": [capability], "ignores_offers": true });
        Self::for_topic(
            api,
            "/socket/agent",
            format!("agent:{agent}"),
            &join_payload,
        )
    }

    pub fn for_topic(
        api: Arc<Api>,
        mount: &'static str,
        topic: String,
        join_payload: &Value,
    ) -> Self {
        let topic = Topic::new(topic);
        let join_payload = join_payload.to_string();
        Self {
            api,
            mount,
            topic,
            join_payload,
            is_ready: watch::Sender::new(false),
        }
    }

    /// Opens a connection and serves it until it ends. Returns the reason why it ended.
    pub async fn connect(
        &self,
        on_join: impl Future<Output = Result>,
        on_event: OnEvent<'_>,
    ) -> Error {
        let path = socket_path(self.mount);
        let socket = match timeout(CONNECT_TIMEOUT, socket::open(&self.api.http, &path, None)).await
        {
            Ok(Ok(socket)) => socket,
            Ok(Err(SocketEnd::Refused(error))) => {
                let advice = "set MUSTER_KEY to a valid agent key with default scopes";
                return Error::coded("unauthorized", format!("{error}: {advice}."));
            }
            Ok(Err(SocketEnd::Incompatible(error))) => return error,
            Ok(Err(SocketEnd::Cut(why) | SocketEnd::Lost(why))) => {
                return self
                    .api
                    .unreachable(format!("the WebSocket connection failed: {why}"));
            }
            Ok(Err(SocketEnd::Closed(..))) | Err(_) => {
                return self.api.unreachable("the WebSocket connection failed");
            }
        };

        self.topic.open();
        let join = async {
            self.push_once("phx_join", &self.join_payload).await?;
            on_join.await.map(|()| self.is_ready.send_replace(true))
        };
        let error = tokio::select! {
            Err(refusal) = join => refusal,
            () = self.topic.serve(socket, SILENCE_MAX, on_event) => self.api.unreachable("disconnected"),
        };

        self.is_ready.send_replace(false);
        self.topic.close();
        error
    }

    /// Sends a worker action for a task, such as `renew` or `complete`. Falls back to REST if the
    /// socket cannot carry the message.
    pub async fn send_action(&self, task: &str, action: &str, payload: String) -> Result {
        if payload.len() <= FRAME_BYTES_MAX
            && self
                .push_within(&format!("task.{action}"), &payload, DISCONNECTS_MAX)
                .await?
        {
            return Ok(());
        }

        let method = if matches!(action, "complete" | "fail") {
            Method::PUT
        } else {
            Method::POST
        };
        let path = task_path(task, &format!("/{}", action.trim_start_matches("stream_")));
        self.api
            .exchange(method, &path, payload.into())
            .await
            .map(drop)
    }

    pub async fn push(&self, event: &str, payload: &str) -> Result {
        self.push_within(event, payload, u32::MAX).await.map(drop)
    }

    /// Sends a message on the channel, with retries. Returns false if the connection was lost
    /// `disconnects` times before a reply arrived.
    async fn push_within(&self, event: &str, payload: &str, mut disconnects: u32) -> Result<bool> {
        let mut backoff = Backoff::default();
        loop {
            self.ready().await;
            if disconnects == 0 {
                return Ok(false);
            }

            match self.push_once(event, payload).await {
                Err(error) if error.is_retryable() => {
                    disconnects -= u32::from(error.code() == Some("unreachable"));
                    backoff.pause(&error).await;
                }
                reply => return reply.map(|_| true),
            }
        }
    }

    pub async fn ready(&self) {
        // Waiting cannot fail, because `self` owns the sender.
        let _ = self
            .is_ready
            .subscribe()
            .wait_for(|is_ready| *is_ready)
            .await
            .is_ok();
    }

    pub async fn push_once(&self, event: &str, payload: &str) -> Result<Value> {
        let reply = self
            .topic
            .push(event, payload)
            .await
            .map_err(|_| self.api.unreachable("disconnected"))?;
        if reply.is_ok() {
            return Ok(reply.response);
        }

        let PushError { reason, message } = view(&reply.response);
        let error = Error::coded(reason, message.unwrap_or(reason))
            .retryable_if(RETRYABLE.contains(&reason));
        Err(error.with_details(reply.response))
    }
}
