//! Copies a child's output into its parent's stream exactly once, for a streamed call.
//!
//! When a task starts a new attempt, its most recent output may be discarded. Output that can no
//! longer be discarded is called *final*. The parent therefore makes its copy of a chunk final only
//! after the child's original is final.
//!
//! The call's record stores the sequence number of the last chunk whose copy is final. A new
//! attempt of the parent continues copying from there.
//!
//! If the child discards output that the parent has already copied, the parent starts a new attempt
//! to discard its copy too. If that copy is final, or a new attempt would repeat a step, the parent's
//! stream becomes outdated instead.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep, timeout};

use super::creation::fetch_child;
use super::relayed_parts::{RelayedItem, RelayedParts};
use crate::client::transport::api::EventStream;
use crate::error::{Error, Result};
use crate::json::view;
use crate::parts::StreamEventData;
use crate::sse::Event;
use crate::worker::operations::operation::{Listener, Operation};
use crate::worker::replay::outbox::append_parts;
use crate::worker::replay::records::{Record, RecordState, RecordStatus};
use crate::worker::replay::scope::Wait;

/// After this long without output, the parent checks whether its child is running. A child that is
/// not running may need the parent's worker slot.
const FIRST_SILENCE: Duration = Duration::from_secs(1);
const SILENCE: Duration = Duration::from_secs(5);
/// After this long without output, the parent may leave its worker even if the child is running.
/// The server wakes the parent when the child writes again.
const LONG_SILENCE: Duration = Duration::from_secs(5);

struct Relay<'a> {
    operation: &'a Operation,
    listener: &'a Listener,
    child: &'a str,
    parts: RelayedParts,
    /// The sequence number of the last child chunk that has been permanently copied to the parent's
    /// stream. A new attempt of the parent continues copying after this chunk.
    relayed: u64,
    relayed_text: Option<(usize, String)>,
    silence: Duration,
    last_event_at: Instant,
    is_running: bool,
    has_outcome: bool,
    /// True once all output of a failed child has been copied.
    has_failed: bool,
}

/// Copies the child's output to the parent. Returns when all output has been copied and the child's
/// result has arrived in `listener`.
pub async fn relay(operation: &Operation, listener: &Listener, child: &str) -> Result {
    let attempt = &operation.attempt;
    // If this task is a retry, the record may have been copied from the failed task (`attempt` is
    // 0). Ignore such a record. It describes what was copied to the failed task's stream, and this
    // task has a new stream.
    let own = |record: &Record| (record.attempt > 0).then(|| record.state.clone());
    let RecordState {
        relayed,
        relayed_text,
        restart,
        ..
    } = operation.read(own).flatten().unwrap_or_default();
    let parts = RelayedParts::new(child, relayed.max(restart));
    let mut relay = Relay {
        operation,
        listener,
        child,
        parts,
        relayed,
        relayed_text,
        silence: FIRST_SILENCE,
        last_event_at: Instant::now(),
        is_running: true,
        has_outcome: false,
        has_failed: false,
    };

    let Err(error) = relay.run().await else {
        let has_failed = listener.until(|inbox| Some(inbox.ended.front()?.status != "completed"));
        relay.has_failed = has_failed.await?;
        return Ok(());
    };

    // Never pass the error to the handler, because a handler that caught it would continue with a
    // gap in its output. A permanent error fails the task. Any other error starts a new attempt.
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
    /// Saves how much output has been copied. The handler may drop the call early, for example
    /// after a timeout. The copied output then stays in the stream, so a replay must know not to
    /// copy it again. The output of a failed child stays unfinished, so that it can be discarded.
    fn drop(&mut self) {
        let Operation { attempt, key, .. } = self.operation;
        attempt.change(|state| {
            state.children.has_silent_stream = false;
            let replay = &mut state.replay;
            if attempt.check_running().is_ok()
                && !self.has_failed
                && !replay.scope(key).unfinished.is_empty()
                && replay.may_commit(key)
            {
                let stored = &mut replay.record(key, RecordStatus::Waiting).state;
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
        let announcement = attempt.state.lock().replay.scope(key).final_parts.clone();
        while let Some(restart) = self.copy().await? {
            let replay = &mut attempt.state.lock().replay;
            let must_stay = replay.has_unrepeatable_step();
            if must_stay || self.parts.has_discarded_final {
                replay.mark_stream_outdated();
            }

            let stored = &mut replay.record(key, RecordStatus::Waiting).state;
            stored.relayed = self.relayed;
            stored.restart = restart;
            stored.relayed_text.clone_from(&self.relayed_text);
            if !must_stay {
                return Err(Error::retryable("the child has restarted its stream"));
            }

            // The call's record must have only the output that is still valid, so copy that again.
            let scope = replay.scope_mut(key);
            scope.final_parts.clone_from(&announcement);
            scope.unfinished.clear();
            scope.buffered.clear();
            self.parts = RelayedParts::new(self.child, restart);
            self.relayed = 0;
            self.relayed_text = None;
        }
        Ok(())
    }

    /// Copies the child's stream. If the child discards output that has been copied, this returns the
    /// sequence number at which the child has restarted.
    async fn copy(&mut self) -> Result<Option<u64>> {
        let Operation { attempt, key, .. } = self.operation;
        // `select!` drops the futures that do not win, and dropping an unfinished read would close
        // the connection. A `Stream` keeps its unfinished read between polls, so wrap the reader in
        // one.
        let events = EventStream::new(attempt.api.clone(), self.child, 0);
        let mut events = stream::unfold(events, async |mut events| {
            Some((events.next().await, events))
        })
        .boxed();

        // Mark the call as waiting, even though it is busy copying output. In a race, this allows
        // other branches to win in the meantime.
        attempt
            .change(|state| state.replay.scope_mut(key).wait = Some(Wait::Children(key.clone())));
        while !(self.parts.has_ended && self.has_outcome) {
            tokio::select! {
                Some(event) = events.next(), if !self.parts.has_ended => {
                    match event {
                        Ok(event) => self.read(event).await?,
                        Err(error) => self.outlast(error).await?,
                    }
                    self.silence = FIRST_SILENCE;
                    self.last_event_at = Instant::now();
                    self.is_running = true;
                }
                watched = self.watch_child(), if !self.has_outcome => watched?,
            }

            attempt.check_running()?;
            attempt.until_thawed().await?;
            if self.parts.restart.is_some() {
                return Ok(self.parts.restart);
            }
            if !self.is_running && self.is_deadlocked() {
                self.make_final(self.parts.taken_to).await?;
            }

            self.write().await?;
            let is_finishing = self.has_outcome || self.parts.has_ended;
            let is_live = self.is_running && self.sends_at_once();
            let is_silent =
                is_live && !is_finishing && self.last_event_at.elapsed() >= LONG_SILENCE;
            attempt.state.lock().children.has_silent_stream = is_silent;
            self.keep_slot(is_finishing || (is_live && !is_silent));
        }

        Ok(None)
    }

    async fn read(&mut self, event: Event) -> Result {
        // The start of the child's stream has expired, so read the child's stored response instead.
        if event.name == "stream.joined" && view::<StreamEventData<'_>>(&event.data).truncated {
            let history = loop {
                match self.operation.attempt.api.turn(self.child).await {
                    Ok(history) => break history,
                    Err(error) => self.outlast(error).await?,
                }
            };
            return self
                .parts
                .finish_from(&history, self.relayed, self.relayed_text.clone());
        }
        self.parts.read(&event, self.relayed)
    }

    /// Pauses after a temporary error, if a new attempt would repeat a step. Otherwise returns the
    /// error.
    async fn outlast(&self, error: Error) -> Result {
        let attempt = &self.operation.attempt;
        let must_stay = attempt.state.lock().replay.has_unrepeatable_step();
        if !must_stay || !error.is_retryable() {
            return Err(error);
        }
        attempt.unless_ended(sleep(FIRST_SILENCE)).await
    }

    /// Waits for the child to end. If the time in `self.silence` passes first, this fetches the
    /// child's status and returns.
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

        let child = match fetch_child(attempt, self.child).await {
            Ok(child) => child,
            Err(error) => return self.outlast(error).await,
        };
        self.silence = SILENCE;

        // A child that was sent to a specific agent has the status `in_progress` even while it
        // waits to start. Do not count such a child as running, because a concurrency limit may
        // block it until this task is suspended (parked).
        self.is_running = child.status == "in_progress" && child.waiting_for.is_empty();
        if child.has_ended() {
            attempt.change(|state| state.child_ended(&child));
            self.has_outcome = true;
        }
        Ok(())
    }

    /// Returns whether the task is stuck in a cycle of waits. A parallel branch waits for this call
    /// to finish its output, this call waits for the child, and the child waits for this task's
    /// worker slot.
    fn is_deadlocked(&self) -> bool {
        let state = self.operation.attempt.state.lock();
        let has_unfinished = !state
            .replay
            .scope(&self.operation.key)
            .unfinished
            .is_empty();
        has_unfinished && !state.blocked.is_empty() && state.blocks_child()
    }

    /// Returns whether the call's output is sent immediately. If other operations are running in
    /// parallel, the output is buffered instead.
    fn sends_at_once(&self) -> bool {
        self.operation
            .attempt
            .state
            .lock()
            .replay
            .sends_at_once(&self.operation.key)
    }

    /// Sets whether this call keeps the task on its worker. If `keeps` is false, the task may be
    /// suspended (parked) while the call waits.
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

    /// Writes the child's parts to the parent's stream. If other branches are running in parallel,
    /// the parts stay in the buffer until the child's stream ends. They can then simply be dropped
    /// if the child starts over.
    async fn write(&mut self) -> Result {
        let Operation { attempt, key, .. } = self.operation;
        while (self.parts.has_ended || self.sends_at_once())
            && let Some((seq, item)) = self.parts.take()
        {
            self.keep_slot(true);
            match item {
                // The parent's stream already has this part, so only add it to the call's record.
                RelayedItem::Part(part) if seq <= self.relayed => {
                    append_parts(
                        &mut attempt.state.lock().replay.scope_mut(key).final_parts,
                        [part.into()],
                    );
                }
                RelayedItem::Part(part) => attempt.write_in(key, part.into()).await?,
                RelayedItem::Step
                    if attempt.state.lock().replay.scope(key).unfinished.is_empty() => {}
                // The child's output up to here is final, so make the copy final too.
                RelayedItem::Step => self.make_final(seq).await?,
            }
        }

        Ok(())
    }

    /// Makes the copy final, up to the child's chunk with this sequence number.
    async fn make_final(&mut self, seq: u64) -> Result {
        let text = Some(self.parts.taken_text());
        let store = |Record { state, .. }: &mut Record| {
            state.relayed = seq;
            state.relayed_text.clone_from(&text);
        };
        self.operation.commit_wait(None, store).await?;
        self.relayed = seq;
        self.relayed_text = text;
        Ok(())
    }
}
