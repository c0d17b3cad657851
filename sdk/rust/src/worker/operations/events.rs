//! Waits for external events, and creates the callback URLs to which other services send them.
//!
//! A received event is saved in a step record, so a replay gets the same event.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::operation::Operation;
use super::race_order::{RaceAction, await_race_order, timer_start};
use super::steps::{Step, replay_outcome};
use super::timers::{extend_deadline, extend_inherited_deadline};
use crate::charset;
use crate::client::transport::api::{percent_encoded, task_path};
use crate::client::transport::responses::parse_url;
use crate::error::{Error, Result};
use crate::json::{or_default, view};
use crate::old_records::OldFormat;
use crate::time::milliseconds;
use crate::worker::attempt::event_queues::StoredEvent;
use crate::worker::attempt::handle::Attempt;
use crate::worker::attempt::state::AttemptState;
use crate::worker::replay::records::{Record, RecordKind, RecordStatus};
use crate::worker::replay::scope::{OperationIdentity, Wait};

/// An external event for a task. An event comes from a client's `notify` call or from a request to
/// the task's callback URL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Event {
    /// The name of the event.
    pub name: String,
    /// The body parsed as JSON, or null if the body is not JSON.
    pub body: Value,
    /// The exact bytes of the body. Use these bytes to verify a webhook signature.
    pub raw: Vec<u8>,
    /// The HTTP headers of the callback request. Header names are in lower case.
    pub headers: BTreeMap<String, String>,
    /// The raw query string of the callback request, without the `?`. It is empty if the request
    /// had no query string.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub query: String,
}

/// The content of an event, as the server returns it and as its step record stores it.
#[derive(Default, Deserialize)]
#[serde(default)]
struct EventContent<'a> {
    #[serde(deserialize_with = "or_default")]
    name: &'a str,
    /// The body if it is text. Any other body is in `base64`.
    #[serde(deserialize_with = "or_default")]
    text: Option<&'a str>,
    #[serde(deserialize_with = "or_default")]
    base64: &'a str,
    #[serde(deserialize_with = "or_default")]
    charset: Option<&'a str>,
    #[serde(deserialize_with = "or_default")]
    headers: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    query: &'a str,
}

impl Event {
    /// Converts a stored event to the value that the handler receives.
    fn from_stored(stored: &Value, old_format: Option<OldFormat>) -> Result<Self> {
        let stored: EventContent<'_> = view(stored);
        let raw = match stored.text {
            Some(body) => body.as_bytes().to_vec(),
            None => STANDARD
                .decode(stored.base64)
                .map_err(|error| Error::fatal(format!("the event is damaged: {error}")))?,
        };

        let (body, query) = if let Some(format) = old_format {
            let media_type = stored.headers.get("content-type").map(String::as_str);
            (
                format.event_body(&raw, media_type),
                format.event_query(stored.query),
            )
        } else {
            let text = charset::decode(&raw, stored.charset).unwrap_or_default();
            (
                serde_json::from_str(&text).unwrap_or_default(),
                stored.query,
            )
        };

        Ok(Self {
            name: stored.name.to_owned(),
            body,
            headers: stored.headers,
            query: query.to_owned(),
            raw,
        })
    }
}

/// Waits for an event. Await this value to get the event.
#[must_use = "nothing is received until this is awaited"]
pub struct Receive {
    pub(crate) attempt: Arc<Attempt>,
    pub(crate) name: String,
    pub(crate) timeout: Option<Duration>,
}

impl Receive {
    /// Fails with the code `TimedOut` if no event arrives in this time. If the handler returns that
    /// error, the task fails and is listed as a dead letter.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self {
            timeout: Some(timeout),
            ..self
        }
    }

    /// Like [`Self::timeout`], but returns `None` when the timeout expires.
    pub async fn within(self, timeout: Duration) -> Result<Option<Event>> {
        Box::pin(self.timeout(timeout).run(true)).await
    }

    async fn run(self, has_default: bool) -> Result<Option<Event>> {
        let Self {
            attempt,
            name,
            timeout,
        } = self;
        let identity =
            OperationIdentity::new(RecordKind::Event, format!("event:{name}"), &name, None);
        let operation = Operation::begin(&attempt, identity).await?;
        let mut receiver = EventReceiver {
            attempt,
            name,
            key: operation.key.clone(),
            event: None,
        };

        let outcome = if operation.is_finished() {
            let stored = replay_outcome(&operation).await;
            stored
                .map(|stored| receiver.event = stored.is_object().then(|| StoredEvent::new(stored)))
        } else {
            receiver.receive(&operation, timeout, has_default).await
        };
        let old_format = operation.old_format();
        operation.end(outcome).await?;

        receiver
            .event
            .take()
            .map(|stored| Event::from_stored(&stored.json, old_format))
            .transpose()
    }
}

impl IntoFuture for Receive {
    type Output = Result<Event>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let name = self.name.clone();
        // `run(false)` normally reports a timeout as an error, and not as `None`. However, an
        // earlier version of the handler may have used `within` here, which saves a timeout as a
        // normal result. A replay of that result returns `None`.
        Box::pin(async move { self.run(false).await?.ok_or_else(|| timed_out(&name)) })
    }
}

fn timed_out(name: &str) -> Error {
    Error::timed_out(format!("the event '{name}' has not come in time"))
}

/// An operation's entry in the wait queue for an event name. If the operation has taken an event
/// and is then dropped, for example because it lost a race, the event goes back into the queue.
struct EventReceiver {
    attempt: Arc<Attempt>,
    name: String,
    key: String,
    event: Option<StoredEvent>,
}

impl EventReceiver {
    async fn receive(
        &mut self,
        operation: &Operation,
        timeout: Option<Duration>,
        has_default: bool,
    ) -> Result {
        let attempt = &operation.attempt;
        let ms = timeout.map(milliseconds);
        // True if an earlier attempt had already begun this wait. Its timeout then still applies.
        let is_resumed = operation.earlier == Some(RecordStatus::Waiting);
        let until = if is_resumed {
            operation
                .read(|record| record.state.until)
                .filter(|until| *until > 0)
        } else {
            ms.map(|ms| timer_start(attempt, &self.key).saturating_add(ms))
        };

        attempt.change(|state| {
            let inbox = state.events.inbox(&self.name);
            inbox.receivers.push(self.key.clone());
            inbox
                .timeouts
                .extend(until.map(|until| (self.key.clone(), until)));
        });

        if is_resumed {
            extend_inherited_deadline(operation).await?;
        } else {
            extend_deadline(attempt, ms.unwrap_or(0)).await?;
            operation
                .commit_wait(None, |record| record.state.until = until.unwrap_or(0))
                .await?;
        }

        self.await_event(operation, until).await?;
        // This wait may be in one branch of `task.race`. If another branch's wait ended earlier,
        // let that branch continue first.
        let taking = |event: &StoredEvent| RaceAction::Outcome {
            stored: event.stored_ms,
            number: event.number,
        };
        let next = attempt
            .state
            .lock()
            .events
            .inbox(&self.name)
            .timely_event_for(&self.key)
            .map(taking);

        await_race_order(
            attempt,
            &self.key,
            next.unwrap_or(RaceAction::Timer(until.unwrap_or(0))),
        )
        .await?;

        self.event = attempt
            .state
            .lock()
            .events
            .inbox(&self.name)
            .take(&self.key);
        match self.event.clone() {
            Some(event) => {
                let take = |record: &mut Record| {
                    record.event = Some(event.number);
                    record.complete(event.json);
                };
                operation.commit_end(None, take).await
            }
            // `has_default` is set by `within`, for which a timeout is a normal result.
            None if has_default => operation.commit_end(None, |_| {}).await,
            None => {
                let error = timed_out(&self.name);
                // Record the failure as permanent, so that the task is not run again. Another run
                // would only repeat the same wait.
                attempt
                    .state
                    .lock()
                    .replay
                    .record_failure(&self.key, &error, true);
                // Store the timeout before the handler acts on it. Otherwise, a replay could
                // receive the event instead.
                operation.save().await?;
                Err(error)
            }
        }
    }

    /// Waits until an event is available for this operation, or until the timeout has passed. An
    /// event that was stored after the timeout also ends the wait.
    async fn await_event(&self, operation: &Operation, until: Option<u64>) -> Result {
        let Self {
            attempt, name, key, ..
        } = self;
        loop {
            let remaining = until.map_or(Duration::MAX, |until| {
                Duration::from_millis(until.saturating_sub(attempt.now_ms()))
            });
            if remaining.is_zero() {
                // The timeout has passed, but fetch once more. An event may have reached the server
                // in time, while its notification has not reached this worker yet.
                attempt.state.lock().events.inbox(name).notifications += 1;
            }

            self.read().await?;
            let has_event = attempt.state.lock().events.inbox(name).has_event_for(key);
            if has_event || remaining.is_zero() {
                return Ok(());
            }

            let should_check = |state: &mut AttemptState| {
                let is_due = until.is_some_and(|until| until <= attempt.now_ms());
                (is_due || state.events.may_have_event(name, key)).then_some(())
            };
            let woken = async {
                tokio::time::timeout(remaining, attempt.until_woken(key, should_check))
                    .await
                    .unwrap_or(Ok(()))
            };

            operation
                .wait(
                    Wait::Event {
                        name: name.clone(),
                        until,
                    },
                    woken,
                )
                .await?;
        }
    }

    /// Fetches events until this operation has one, or the server has no more.
    async fn read(&self) -> Result {
        let Self {
            attempt, name, key, ..
        } = self;
        loop {
            let next = attempt.change(|state| {
                let inbox = state.events.inbox(name);
                (!inbox.is_current() && !inbox.has_event_for(key))
                    .then_some((inbox.read_to, inbox.notifications))
            });
            let Some((after, notifications)) = next else {
                return Ok(());
            };

            let path = task_path(
                attempt.id(),
                &format!(
                    "/events?untaken=true&after={after}&name={}",
                    percent_encoded(name)
                ),
            );
            let events = attempt
                .unless_ended(attempt.api.get(&path))
                .await?
                .map_err(fatal_if_final)?;
            let events = StoredEvent::parse_list(events)?;

            attempt.change(|state| {
                let inbox = state.events.inbox(name);
                if events.is_empty() {
                    inbox.current_at = inbox.current_at.max(Some(notifications));
                }
                for event in events {
                    inbox.add_read(event);
                }
                state.wake_receivers(name);
            });
        }
    }
}

impl Drop for EventReceiver {
    fn drop(&mut self) {
        let Self {
            attempt,
            name,
            key,
            event,
        } = self;

        // If the attempt has ended, the event stays in the record, and the handler receives it in
        // the replay.
        if attempt.check_running().is_err() {
            return;
        }

        attempt.change(|state| {
            let inbox = state.events.inbox(name);
            inbox.leave(key);
            if let Some(event) = event.take() {
                inbox.give_back(key, event, &mut state.replay.records);
            }
            state.wake_receivers(name);
        });
    }
}

/// Marks an error as fatal if repeating the request would only cause the same error.
fn fatal_if_final(error: Error) -> Error {
    if matches!(error.code(), Some("invalid_payload" | "limit_reached")) {
        error.into_fatal()
    } else {
        error
    }
}

/// Creates a callback URL, and saves it as a step result so that a replay gets the same URL.
/// Without the step, a worker that reaches the server at another address would build a different
/// URL.
pub(crate) async fn url(attempt: &Arc<Attempt>, name: &str) -> Result<String> {
    let path = task_path(attempt.id(), "/callbacks");
    let request = json!({ "name": name });
    let create = || {
        Some(async {
            let response = attempt.stop_if_claim_lost(attempt.api.post(&path, &request).await);
            attempt.check_running()?;
            parse_url("a callback URL", response.map_err(fatal_if_final)?)
        })
    };

    Step::new(&format!("url of {name}"))
        .id("url")
        .reverses_nothing()
        .run(attempt, create)
        .await
}
