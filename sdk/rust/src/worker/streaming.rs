//! Writes a child's output into its parent's stream, exactly once.
//!
//! Output becomes final in the parent only where it is final in the child, and the call's record
//! says how far that is. A new attempt of the parent takes back the rest, and reads the child's
//! stream again.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::timeout;

use super::child_parts::{ChildParts, Item};
use super::children::has_ended;
use super::operation::{Listener, Operation};
use super::outbox::extend;
use super::records::{Record, RecordState, Status};
use super::scope::Wait;
use crate::client::api::{EventStream, task_path};
use crate::client::items;
use crate::error::Result;
use crate::sse::Event;

/// After such a silence, the parent asks whether its child is running. A child that is not may need
/// the parent's slot.
const FIRST_SILENCE: Duration = Duration::from_secs(1);
const SILENCE: Duration = Duration::from_secs(5);
/// How long a deadlocked parent leaves its slot to its child.
const YIELD_MS: u64 = 1_000;

struct Relay<'a> {
    operation: &'a Operation,
    listener: &'a Listener,
    child: &'a str,
    parts: ChildParts,
    /// The seq up to which the parent's stream has the child's output for good.
    relayed: u64,
    relayed_text: Option<(usize, String)>,
    silence: Duration,
    is_running: bool,
    has_outcome: bool,
}

/// Returns when the call's scope has all of the child's output, and the listener has the child's
/// end.
pub async fn relay(operation: &Operation, listener: &Listener, child: &str) -> Result {
    let attempt = &operation.attempt;
    // A record that a retry has inherited describes another stream.
    let own = |record: &Record| (record.attempt > 0).then(|| record.state.clone());
    let RecordState {
        relayed,
        relayed_text,
        restart,
        ..
    } = operation.read(own).flatten().unwrap_or_default();
    let parts = ChildParts::new(child, relayed.max(restart));
    let mut relay = Relay {
        operation,
        listener,
        child,
        parts,
        relayed,
        relayed_text,
        silence: FIRST_SILENCE,
        is_running: true,
        has_outcome: false,
    };

    let Err(error) = relay.run().await else {
        return Ok(());
    };

    // The attempt always ends, because a handler that caught the error would go on with a gap in
    // its output.
    let is_final = attempt.check_running().is_ok() && !error.is_retryable();
    let error = if is_final {
        attempt.fail_with(error)
    } else {
        attempt.park_for(0)
    };
    tokio::task::yield_now().await;
    Err(error)
}

impl Drop for Relay<'_> {
    /// The handler may drop the call, as a timeout does. Its next commit would then make parts
    /// final without a record.
    fn drop(&mut self) {
        let Operation { attempt, key, .. } = self.operation;
        attempt.change(|state| {
            let replay = &mut state.replay;
            if attempt.check_running().is_ok()
                && !replay.scope(key).unfinished.is_empty()
                && replay.may_commit(key)
            {
                let stored = &mut replay.record(key, Status::Waiting).state;
                stored.relayed = self.parts.taken_to;
                stored.relayed_text = Some(self.parts.taken_text());
                replay.commit(key, std::slice::from_ref(key));
                state.wake_next();
            }
        });
    }
}

impl Relay<'_> {
    async fn run(&mut self) -> Result {
        let Operation { attempt, key, .. } = self.operation;
        // The stream keeps an unfinished read, so a silence does not close the connection.
        let events = EventStream::new(attempt.api.clone(), self.child, 0);
        let mut events = stream::unfold(events, async |mut events| {
            Some((events.next().await, events))
        })
        .boxed();

        // The call counts as a wait even while it keeps the slot, so that its rivals in a race can
        // win.
        attempt
            .change(|state| state.replay.scope_mut(key).wait = Some(Wait::Children(key.clone())));
        while !(self.parts.has_ended && self.has_outcome) {
            tokio::select! {
                Some(event) = events.next(), if !self.parts.has_ended => {
                    self.read(event?).await?;
                    (self.silence, self.is_running) = (FIRST_SILENCE, true);
                }
                watched = self.watch_child(), if !self.has_outcome => watched?,
            }

            attempt.check_running()?;
            if let Some(restart) = self.parts.restart {
                attempt.change(|state| {
                    let stored = &mut state.replay.record(key, Status::Waiting).state;
                    stored.relayed = self.relayed;
                    stored.restart = restart;
                    stored.relayed_text.clone_from(&self.relayed_text);
                });
                return Err(attempt.park_for(0));
            }

            if !self.is_running && self.is_deadlocked() {
                return Err(attempt.park_for(YIELD_MS));
            }

            self.write().await?;
            self.keep_slot(
                self.has_outcome
                    || self.parts.has_ended
                    || (self.is_running && self.sends_at_once()),
            );
        }

        Ok(())
    }

    async fn read(&mut self, event: Event) -> Result {
        if event.name == "stream.joined" && event.data["truncated"] == true {
            let history = self.operation.attempt.api.turn(self.child).await?;
            return self
                .parts
                .finish_from(&history, self.relayed, self.relayed_text.clone());
        }
        self.parts.read(&event, self.relayed)
    }

    /// Returns at the child's end, or with its status after a silence.
    async fn watch_child(&mut self) -> Result {
        let attempt = &self.operation.attempt;
        if let Ok(ended) = timeout(
            self.silence,
            self.listener.until(|inbox| inbox.ended.front().map(drop)),
        )
        .await
        {
            self.has_outcome = true;
            return ended;
        }

        let child = attempt.api.get(&task_path(self.child, "")).await?;
        self.silence = SILENCE;

        // A child with a named provider stays in progress while it waits, possibly for a rule that
        // counts this task.
        self.is_running =
            child["status"] == "in_progress" && items(&child["waiting_for"]).is_empty();
        if has_ended(&child) {
            attempt.change(|state| state.child_ended(&child));
            self.has_outcome = true;
        }
        Ok(())
    }

    /// Whether another branch waits for this call's output to become final, while the child waits
    /// for this task's slot.
    fn is_deadlocked(&self) -> bool {
        let state = self.operation.attempt.state.lock();
        let has_unfinished = !state
            .replay
            .scope(&self.operation.key)
            .unfinished
            .is_empty();
        has_unfinished && !state.blocked.is_empty() && state.blocks_child()
    }

    fn sends_at_once(&self) -> bool {
        self.operation
            .attempt
            .state
            .lock()
            .replay
            .sends_at_once(&self.operation.key)
    }

    fn keep_slot(&self, keeps: bool) {
        let Operation { attempt, key, .. } = self.operation;
        attempt.change(|state| {
            let working = &mut state.replay.working;
            state.progress += u64::from(if keeps {
                working.insert(key.clone())
            } else {
                working.remove(key)
            });
        });
    }

    /// Beside parallel branches, parts stay in the buffer until the stream ends, so that a restart
    /// can still drop them.
    async fn write(&mut self) -> Result {
        let Operation { attempt, key, .. } = self.operation;
        while (self.parts.has_ended || self.sends_at_once())
            && let Some((seq, item)) = self.parts.take()
        {
            self.keep_slot(true);
            match item {
                Item::Part(part) if seq <= self.relayed => {
                    extend(
                        &mut attempt.state.lock().replay.scope_mut(key).final_parts,
                        [part.into()],
                    );
                }
                Item::Part(part) => attempt.write_in(key, part.into()).await?,
                Item::Step if attempt.state.lock().replay.scope(key).unfinished.is_empty() => {}
                Item::Step => {
                    let text = Some(self.parts.taken_text());
                    let store = |Record { state, .. }: &mut Record| {
                        (state.relayed, state.relayed_text) = (seq, text.clone())
                    };
                    self.operation.commit_wait(None, store).await?;
                    self.relayed = seq;
                    self.relayed_text = text;
                }
            }
        }

        Ok(())
    }
}
