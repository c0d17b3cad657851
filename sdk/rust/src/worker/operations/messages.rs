//! Reads steering messages, which are user input for a running task. Each message that the handler
//! reads gets a record, so that a replay reads the same messages.
//!
//! A read first returns the recorded messages, and only then asks the server for new messages.

use std::sync::Arc;

use serde::Deserialize;

use super::race_order::{RaceAction, await_race_order};
use crate::client::transport::api::task_path;
use crate::client::transport::responses::parse_response;
use crate::error::Result;
use crate::json::{or_default, text};
use crate::time::parse_timestamp_ms;
use crate::worker::attempt::handle::Attempt;
use crate::worker::attempt::outcomes::MessageListener;
use crate::worker::attempt::warnings::WarningCode;
use crate::worker::replay::records::RecordKind;

#[derive(Deserialize)]
struct SteeringMessage {
    id: String,
    #[serde(default, deserialize_with = "or_default")]
    content: String,
    #[serde(default, deserialize_with = "or_default")]
    inserted_at: String,
}

async fn fetch_messages(attempt: &Attempt) -> Result<Vec<SteeringMessage>> {
    let path = task_path(attempt.id(), "/messages?steering=true");
    parse_response("the steering messages", attempt.api.get(&path).await?)
}

/// Warns if a steering message has stayed unread. In a conversation, it becomes the next turn
/// instead. Call this when the handler has returned.
pub async fn warn_of_unread_messages(attempt: &Attempt) {
    let may_have_message = attempt.state.lock().outcomes.message_notifications > 0;
    if !may_have_message || attempt.task.conversation_id.is_some() {
        return;
    }

    // The handler has finished, so a failed check must not fail the task.
    let messages = fetch_messages(attempt).await.unwrap_or_default();
    let is_read =
        |message: &SteeringMessage| attempt.state.lock().message_ids.contains(&message.id);
    if !messages.iter().all(is_read) {
        attempt.warn(WarningCode::MessageUnread, None);
    }
}

/// The messages that users send to a task while it is running. A replay first receives the messages
/// that earlier attempts read.
pub struct Messages {
    attempt: Arc<Attempt>,
    scope: String,
    prefix: String,
    taken: u32,
}

impl Messages {
    pub(crate) fn new(attempt: Arc<Attempt>) -> Self {
        let scope = attempt.scope().unwrap_or_default();
        let prefix = attempt
            .state
            .lock()
            .replay
            .next_key(&scope, "messages".into());

        Self {
            attempt,
            scope,
            prefix,
            taken: 0,
        }
    }

    /// Waits for the next message.
    pub async fn next(&mut self) -> Result<String> {
        // The `true` arguments here and below mean "wait for a new message if there is none".
        let reader = MessageRead::new(self, true);
        loop {
            let notifications = self.attempt.state.lock().outcomes.message_notifications;
            if let Some(message) = self.take(&reader.key, true).await? {
                return Ok(message);
            }
            reader.set_seen_notifications(Some(notifications));
            let notified = self.attempt.until(|state| {
                (state.outcomes.message_notifications != notifications).then_some(())
            });
            self.attempt.unless_ended(notified).await?;
            reader.set_seen_notifications(None);
        }
    }

    /// Returns the next message, or `None` if no message has arrived.
    pub async fn try_next(&mut self) -> Result<Option<String>> {
        let reader = MessageRead::new(self, false);
        // While the replay repeats code that an earlier attempt ran, return only recorded messages,
        // so that the handler takes the same path.
        let is_behind = self
            .attempt
            .state
            .lock()
            .replay
            .is_behind_earlier_attempt(&self.scope);
        self.take(&reader.key, !is_behind).await
    }

    async fn take(&mut self, key: &str, may_be_new: bool) -> Result<Option<String>> {
        let recorded = || {
            self.attempt
                .state
                .lock()
                .replay
                .records
                .get(key)
                .map(|record| text(&record.result).to_owned())
        };
        if may_be_new && recorded().is_none() {
            self.record_next(key).await?;
        }

        // Show the message in the task's output stream, unless the stream already has it.
        self.attempt
            .change(|state| state.replay.send_message_part(key));
        let message = recorded();
        self.taken += u32::from(message.is_some());
        Ok(message)
    }

    async fn record_next(&self, key: &str) -> Result {
        let attempt = &self.attempt;
        let messages = attempt.unless_ended(fetch_messages(attempt)).await??;
        for message in &messages {
            let id = &message.id;
            if attempt.state.lock().message_ids.contains(id) {
                continue;
            }

            let stored = parse_timestamp_ms(&message.inserted_at);
            // This read may be in one branch of `task.race`. If another branch's wait ended before
            // the message arrived, let that branch continue first.
            await_race_order(attempt, key, RaceAction::Outcome { stored, number: 0 }).await?;

            let state = &mut *attempt.state.lock();
            // Another listener may have taken the message during the wait above.
            if state.message_ids.insert(id.to_owned()) {
                state
                    .replay
                    .take_message(&self.scope, key, id, &message.content);
                return Ok(());
            }

            if let Some(race_operation) = state.replay.races.get_mut(key) {
                race_operation.end = None;
            }
        }

        Ok(())
    }
}

/// A guard that tells the worker that the handler is reading a message. The worker needs to know
/// this to decide whether the task can be suspended (parked), and which branch of a race goes
/// first.
struct MessageRead {
    attempt: Arc<Attempt>,
    key: String,
}

impl MessageRead {
    fn new(
        Messages {
            attempt,
            scope,
            prefix,
            taken,
        }: &Messages,
        listens: bool,
    ) -> Self {
        let key = format!("{prefix}/{}", taken + 1);
        let now = attempt.now_ms();
        let state = &mut *attempt.state.lock();
        state
            .replay
            .races
            .join(scope, RecordKind::Message, &key, &state.replay.records, now);

        if listens {
            let listener = MessageListener {
                scope: scope.clone(),
                seen_notifications: None,
                reads_since: now,
            };
            state
                .outcomes
                .message_listeners
                .insert(key.clone(), listener);
        }

        Self {
            attempt: attempt.clone(),
            key,
        }
    }

    fn set_seen_notifications(&self, notifications: Option<u64>) {
        self.attempt.change(|state| {
            if let Some(listener) = state.outcomes.message_listeners.get_mut(&self.key) {
                listener.seen_notifications = notifications;
                listener.reads_since = self.attempt.now_ms();
            }
        });
    }
}

impl Drop for MessageRead {
    fn drop(&mut self) {
        self.attempt.change(|state| {
            state.outcomes.message_listeners.remove(&self.key);
            state.replay.races.leave(&self.key, self.attempt.now_ms());
        });
    }
}
