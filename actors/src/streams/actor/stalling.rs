//! Notifies the readers of a task's output stream when the task *stalls*, which means that its
//! provider has been offline for a long time.

use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::wire::topic::event;
use serde_json::json;

use super::delivery::ReaderDelivery;
use crate::egress::{SubscriberId, WriteClass, WriteOutcome};

/// The event name and payload for the start or end of a stall.
#[must_use]
pub fn stall_event(since: Timestamp, is_over: bool) -> (&'static str, Json) {
    let event = if is_over {
        event::TASK_RESUMED
    } else {
        event::TASK_STALLED
    };
    (event, Json::from_value(&json!({ "since": since })))
}

impl ReaderDelivery<'_> {
    /// Notifies readers that the task has stalled or, if `since` is `None`, resumed.
    pub fn on_stall_changed(&mut self, since: Option<Timestamp>) {
        let previous = std::mem::replace(&mut self.readers.stalled_since, since);
        if previous == since || self.task.has_ended() {
            return;
        }
        let Some(stall_start) = since.or(previous) else {
            return;
        };

        let (event, payload) = stall_event(stall_start, since.is_none());
        self.readers.subscribed.retain_mut(|reader| {
            // A reader whose connection is full misses the event. It can tell from later chunks
            // that the task is running.
            let is_gone =
                reader.subscriber.push(WriteClass::Stream, event, &payload) == WriteOutcome::Closed;
            // `released` marks the removal as intended. Otherwise, dropping the reader would report
            // a crash.
            reader.released |= is_gone;
            !is_gone
        });
        // Also wake the readers that poll the stream instead of subscribing.
        self.publish_tail();
    }

    /// Notifies a new reader if the task is stalled.
    pub fn notify_reader_of_stall(&mut self, id: SubscriberId) {
        if self.task.has_ended() {
            return;
        }
        let Some(since) = self.readers.stalled_since else {
            return;
        };

        if let Some(reader) = self.readers.subscribed.get_mut(id) {
            let (event, payload) = stall_event(since, false);
            let _ = reader.subscriber.push(WriteClass::Stream, event, &payload);
        }
    }

    /// Loads the stall state, if the task has been unchanged long enough to have stalled.
    pub fn read_stall(&self) {
        let context = self.io.context();
        let age_ms = context
            .environment
            .now()
            .ms_since(self.task.record.updated_at);
        let is_old =
            u64::try_from(age_ms).is_ok_and(|age_ms| age_ms >= context.limits.provider_absent_ms);
        if is_old && !self.task.has_ended() {
            self.io.read_stall();
        }
    }
}
