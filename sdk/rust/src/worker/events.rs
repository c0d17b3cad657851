//! Waits for events from outside, and gets the callback URLs at which other services send them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::attempt::Attempt;
use super::inboxes::number_of;
use super::operation::Operation;
use super::records::{Kind, Record, Status};
use super::rivals::{Next, order, timer_start};
use super::scope::{Identity, Wait};
use super::state::State;
use super::steps::{Step, replayed};
use super::waits::{make_time, make_time_again, milliseconds, ms_of};
use crate::charset;
use crate::client::api::{escaped, task_path};
use crate::client::{items, text};
use crate::error::{Error, Result};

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

impl Event {
    /// The event of an older library's record keeps that library's form, because it may be in a
    /// recorded digest.
    fn of(stored: &Value, is_older: bool) -> Result<Self> {
        let raw = match stored["text"].as_str() {
            Some(body) => body.as_bytes().to_vec(),
            None => STANDARD
                .decode(text(&stored["base64"]))
                .map_err(Error::fatal)?,
        };

        let media_type = stored["headers"]["content-type"].as_str();
        let body: Value = if is_older {
            serde_json::from_slice(&raw).unwrap_or_default()
        } else {
            serde_json::from_str(&charset::decode(&raw, media_type)).unwrap_or_default()
        };

        Ok(Self {
            name: text(&stored["name"]).to_owned(),
            body,
            headers: BTreeMap::deserialize(&stored["headers"]).unwrap_or_default(),
            query: if is_older {
                String::new()
            } else {
                text(&stored["query"]).to_owned()
            },
            raw,
        })
    }
}

/// Waits for an event. Await this value to get the event.
#[must_use = "nothing is received until this is awaited"]
pub struct Receive {
    pub(super) attempt: Arc<Attempt>,
    pub(super) name: String,
    pub(super) timeout: Option<Duration>,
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
        let identity = Identity::new(Kind::Event, format!("event:{name}"), &name, None);
        let operation = Operation::begin(&attempt, identity).await?;
        let mut receiver = Receiver {
            attempt,
            name,
            key: operation.key.clone(),
            held: None,
        };

        let outcome = if operation.is_finished() {
            let stored = replayed(&operation).await;
            stored.map(|stored| receiver.held = Some(stored).filter(Value::is_object))
        } else {
            receiver.receive(&operation, timeout, has_default).await
        };
        operation.end(outcome).await?;

        let is_older = receiver
            .attempt
            .state
            .lock()
            .replay
            .records
            .older_keys
            .contains(&receiver.key);
        receiver
            .held
            .take()
            .map(|stored| Event::of(&stored, is_older))
            .transpose()
    }
}

impl IntoFuture for Receive {
    type Output = Result<Event>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let name = self.name.clone();
        // Only a record that an earlier version of the handler has written with `within` gives no
        // event.
        Box::pin(async move { self.run(false).await?.ok_or_else(|| timed_out(&name)) })
    }
}

fn timed_out(name: &str) -> Error {
    Error::timed_out(format!("the event '{name}' has not come in time"))
}

/// An operation's place in the line of its name. If it is dropped with an event, as a race's loser
/// is, it gives that back.
struct Receiver {
    attempt: Arc<Attempt>,
    name: String,
    key: String,
    held: Option<Value>,
}

impl Receiver {
    async fn receive(
        &mut self,
        operation: &Operation,
        timeout: Option<Duration>,
        has_default: bool,
    ) -> Result {
        let attempt = &operation.attempt;
        let ms = timeout.map(milliseconds);
        let is_resumed = operation.earlier == Some(Status::Waiting);
        let until = if is_resumed {
            operation
                .read(|record| record.state.until)
                .filter(|until| *until > 0)
        } else {
            ms.map(|ms| timer_start(attempt, &self.key).saturating_add(ms))
        };

        attempt.change(|state| {
            let inbox = state.events.of(&self.name);
            inbox.receivers.push(self.key.clone());
            inbox
                .timeouts
                .extend(until.map(|until| (self.key.clone(), until)));
        });

        if is_resumed {
            make_time_again(operation).await?;
        } else {
            make_time(attempt, ms.unwrap_or(0)).await?;
            operation
                .commit_wait(None, |record| record.state.until = until.unwrap_or(0))
                .await?;
        }

        self.await_event(operation, until).await?;
        let taking = |event: &Value| Next::Outcome {
            stored: ms_of(&event["at"]),
            number: number_of(event),
        };
        let next = attempt
            .state
            .lock()
            .events
            .of(&self.name)
            .timely_event_for(&self.key)
            .map(taking);

        order(
            attempt,
            &self.key,
            next.unwrap_or(Next::Timer(until.unwrap_or(0))),
        )
        .await?;

        self.held = attempt.state.lock().events.of(&self.name).take(&self.key);
        match self.held.clone() {
            Some(event) => {
                let take = |record: &mut Record| {
                    record.event = Some(number_of(&event));
                    record.complete(event);
                };
                operation.commit_end(None, take).await
            }
            None if has_default => operation.commit_end(None, |_| {}).await,
            None => {
                let error = timed_out(&self.name);
                // Another try would only wait as long again.
                attempt
                    .state
                    .lock()
                    .replay
                    .record_failure(&self.key, &error, true);
                // Stored before the handler acts on it, or a replay could get the event instead.
                operation.save().await?;
                Err(error)
            }
        }
    }

    /// Returns once the server has an event for the operation, timely or not, or its time is over.
    async fn await_event(&self, operation: &Operation, until: Option<u64>) -> Result {
        let Self {
            attempt, name, key, ..
        } = self;
        loop {
            let left = until.map_or(Duration::MAX, |until| {
                Duration::from_millis(until.saturating_sub(attempt.now_ms()))
            });
            if left.is_zero() {
                // An event that was stored in time wins, even if its announcement is still on its
                // way.
                attempt.state.lock().events.of(name).news += 1;
            }

            self.read().await?;
            let has_event = attempt.state.lock().events.of(name).has_event_for(key);
            if has_event || left.is_zero() {
                return Ok(());
            }

            let has_news = |state: &mut State| {
                let is_due = until.is_some_and(|until| until <= attempt.now_ms());
                (is_due || state.events.has_news(name, key)).then_some(())
            };
            let news = async {
                tokio::time::timeout(left, attempt.until_woken(key, has_news))
                    .await
                    .unwrap_or(Ok(()))
            };

            operation
                .wait(
                    Wait::Event {
                        name: name.clone(),
                        until,
                    },
                    news,
                )
                .await?;
        }
    }

    /// Reads until the operation has its event, or the server has no more.
    async fn read(&self) -> Result {
        let Self {
            attempt, name, key, ..
        } = self;
        loop {
            let next = attempt.change(|state| {
                let inbox = state.events.of(name);
                (!inbox.is_current() && !inbox.has_event_for(key))
                    .then_some((inbox.read_to, inbox.news))
            });
            let Some((after, news)) = next else {
                return Ok(());
            };

            let path = task_path(
                attempt.id(),
                &format!("/events?untaken=true&after={after}&name={}", escaped(name)),
            );
            let events = attempt
                .unless_ended(attempt.api.get(&path))
                .await?
                .map_err(fatal_if_final)?;

            attempt.change(|state| {
                let inbox = state.events.of(name);
                if items(&events).is_empty() {
                    inbox.current_at = inbox.current_at.max(Some(news));
                }
                items(&events)
                    .iter()
                    .for_each(|event| inbox.add_read(event.clone()));
                state.wake_receivers(name);
            });
        }
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        let Self {
            attempt,
            name,
            key,
            held,
        } = self;

        // A parked or stopped handler gets its event in the replay.
        if attempt.check_running().is_err() {
            return;
        }

        attempt.change(|state| {
            let inbox = state.events.of(name);
            inbox.leave(key);
            if let Some(event) = held.take() {
                inbox.give_back(key, event, &mut state.replay.records);
            }
            state.wake_receivers(name);
        });
    }
}

/// Another try would be refused too.
fn fatal_if_final(error: Error) -> Error {
    if matches!(error.code(), Some("invalid_payload" | "limit_reached")) {
        error.into_fatal()
    } else {
        error
    }
}

/// It is a step, since another worker may reach the server at another address.
pub(super) async fn url(attempt: &Arc<Attempt>, name: &str) -> Result<String> {
    let path = task_path(attempt.id(), "/callbacks");
    let request = json!({ "name": name });
    let ask = || {
        Some(async {
            let answer = attempt.ending_if_lost(attempt.api.post(&path, &request).await);
            attempt.check_running()?;
            Ok(text(&answer.map_err(fatal_if_final)?["url"]).to_owned())
        })
    };

    Step::new(&format!("url of {name}"))
        .id("url")
        .run(attempt, ask)
        .await
}
