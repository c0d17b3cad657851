//! A channel, usually the agent's own, on one WebSocket. What was not answered is pushed again on
//! the next.

use std::sync::Arc;
use std::time::Duration;

use http::Method;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;

use super::api::{Api, Backoff, task_path};
use super::text;
use crate::error::{Error, Result};
use crate::phoenix::{OnEvent, Topic, socket_path};
use crate::socket::{self, Ended};

const RETRYABLE: [&str; 11] = [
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
    "upgrade_pending",
];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A dead node must be noticed within the 20 seconds for which its claims are kept.
const SILENCE_MAX: Duration = Duration::from_secs(13);
/// A message over the server's limit would close the socket for all tasks, where REST refuses only
/// that one.
const FRAME_BYTES_MAX: usize = 256 * 1024;
/// A message may itself be what closes the socket, such as JSON that is nested too deep. REST then
/// says why.
const DISCONNECTS_MAX: u32 = 2;

pub struct Channel {
    pub api: Arc<Api>,
    pub is_ready: watch::Sender<bool>,
    mount: &'static str,
    topic: Topic,
    join_payload: String,
}

impl Channel {
    pub fn new(api: Arc<Api>, agent: &str) -> Self {
        Self::of_topic(api, "/socket/agent", format!("agent:{agent}"), &json!({}))
    }

    pub fn of_topic(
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

    /// Serves one connection, and returns why it has ended.
    pub async fn connect(
        &self,
        on_join: impl Future<Output = Result>,
        on_event: OnEvent<'_>,
    ) -> Error {
        let path = socket_path(self.mount);
        let socket = match timeout(CONNECT_TIMEOUT, socket::open(&self.api.http, &path, None)).await
        {
            Ok(Ok(socket)) => socket,
            Ok(Err(Ended::Refused(error))) => {
                let advice = "set MUSTER_KEY to a valid agent key that has all scopes";
                return Error::coded("unauthorized", format!("{error}: {advice}."));
            }
            Ok(Err(Ended::Cut(why) | Ended::Lost(why))) => {
                return self
                    .api
                    .unreachable(format!("the WebSocket connection failed: {why}"));
            }
            Ok(Err(Ended::Closed(..))) | Err(_) => {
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

    /// Sends an action on a claim, such as `renew`.
    pub async fn act(&self, task: &str, action: &str, payload: String) -> Result {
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

    /// Gives up, with false, once the connection has been lost so often before the reply.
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
        let _sender_is_here = self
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
        let response = reply["response"].clone();
        if reply["status"] == "ok" {
            return Ok(response);
        }

        let code = text(&reply["response"]["reason"]);
        let refusal = Error::coded(code, response["message"].as_str().unwrap_or(code));
        Err(refusal
            .with_details(response)
            .retryable_if(RETRYABLE.contains(&code)))
    }
}
