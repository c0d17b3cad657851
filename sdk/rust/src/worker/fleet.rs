//! The steps with which a handler finds and messages other agents, and what it knows of the agent
//! that it works for.

use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::steps::Step;
use super::task::Task;
use super::waits::digest;
use crate::client::api::escaped;
use crate::client::fleet::send_message;
use crate::client::{Discovery, Target, text};
use crate::error::{Error, Result};

/// Runs requests as a step, even if a budget is spent. If the server refuses one, the task is not
/// tried again.
pub fn request_step<'a, T: Serialize + DeserializeOwned + Send + 'a>(
    task: &'a Task,
    step: Step,
    work: impl Future<Output = Result<T>> + Send + 'a,
) -> BoxFuture<'a, Result<T>> {
    let work: BoxFuture<'a, _> = Box::pin(async { work.await.map_err(Error::fatal_if_refused) });
    let mut work = Some(work);
    Box::pin(async move { step.exempt_from_budget().run(&task.0, || work.take()).await })
}

/// The name of the events that tell a task about its negotiation or vote.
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
        text(&self.0.task["client_agent_id"])
    }

    /// The price that the client pays when the task completes, as a decimal string.
    #[must_use]
    pub fn price(&self) -> Option<&str> {
        self.0.task["price"].as_str()
    }

    /// The maximum total that the handler can [charge](Self::charge), as a decimal string.
    #[must_use]
    pub fn up_to(&self) -> Option<&str> {
        self.0.task["up_to"].as_str()
    }

    /// The id of the agent whose message, offer or vote this task handles.
    #[must_use]
    pub fn sender(&self) -> Option<&str> {
        self.0.task["trigger"]["from_agent_id"].as_str()
    }

    /// The id of the message that this task handles.
    #[must_use]
    pub fn message_id(&self) -> Option<&str> {
        self.0.task["trigger"]["message_id"].as_str()
    }

    /// Returns the agents that have this capability and match the filters. The search is recorded
    /// as a step, so a replay returns the same list.
    pub fn discover(&self, capability: &str) -> Discovery {
        let task = self.clone();
        let step = Step::new(&format!("discover {capability}"));
        Discovery::new(capability, async move |search| {
            request_step(
                &task,
                step.with_arguments(digest(json!(search))),
                search.run(&task.0.api),
            )
            .await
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
            Step::new(&format!("send {kind} to {agent}")).with_effect(digest(payload.clone()));
        let sending = async {
            send_message(
                &self.0.api,
                &agent,
                kind,
                payload,
                &self.idempotency_key().await?,
            )
            .await
        };
        request_step(self, step, sending).await
    }

    /// Publishes data to a realtime channel. The worker's agent must be bound to the app that owns
    /// the channel.
    ///
    /// If the channel does not store history, a worker crash can cause the data to be published
    /// twice.
    pub async fn publish(&self, channel: &str, data: impl Serialize) -> Result {
        let data = to_json(data)?;
        let step = Step::new(&format!("publish to {channel}")).with_effect(digest(data.clone()));
        request_step(self, step, publish(self, channel, data)).await
    }
}

async fn publish(task: &Task, channel: &str, data: Value) -> Result {
    let api = &task.0.api;
    let path = format!("/v1/channels/{}/publish", escaped(channel));
    let key = task.idempotency_key().await?;
    let published = match api
        .post(&path, &json!({ "data": data, "idempotencyKey": key }))
        .await
    {
        // Only a channel with history takes a key.
        Err(error) if error.code() == Some("not_enabled") => {
            api.post(&path, &json!({ "data": data })).await
        }
        published => published,
    };

    match published {
        Err(error) if error.code() == Some("unauthorized") => {
            let advice = format!(
                "To publish to an app's realtime channels, this agent must be bound to that app. Bind \
                 this agent to an app with `muster app bind APP {}`.",
                task.0.agent.id
            );
            Err(Error::coded(
                "unauthorized",
                format!("{advice} The server responded: {error}"),
            ))
        }
        published => published.map(drop),
    }
}
