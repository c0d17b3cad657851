//! The lifecycle that all operations share. An *operation* is a step, question, call, sleep or
//! race. Its outcome is stored in a step record, so that a replay can reuse the outcome.
//!
//! An operation begins, may wait, *commits* its outcome, and ends. To commit is to store records
//! and write a marker (a `step` part) to the output stream. Output before the marker is *final*,
//! which means that it survives a crash.
//!
//! Operations are numbered (`order`) as they end. A replay ends them in the same sequence, so that
//! parallel code behaves as it did the first time.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use serde_json::Value;
use tokio::time::timeout;

use super::going_on::before_operation;
use super::race_order::{RaceAction, await_race_order};
use crate::error::{Error, Result};
use crate::old_records::OldFormat;
use crate::worker::attempt::handle::{ABANDONED, Attempt};
use crate::worker::attempt::outcomes::Inbox;
use crate::worker::attempt::state::AttemptState;
use crate::worker::replay::engine::Replay;
use crate::worker::replay::records::{Record, RecordStatus};
use crate::worker::replay::scope::{OperationIdentity, Wait};
use crate::worker::replay::stops;

/// The longest time that an operation waits for parallel branches before it ends anyway. The
/// handler might not poll those branches until this operation has ended, so a wait without a limit
/// could deadlock.
const OTHER_BRANCHES_WITHIN: Duration = Duration::from_secs(10);

/// An operation in progress. Dropping it ends the operation.
pub struct Operation {
    pub attempt: Arc<Attempt>,
    pub key: String,
    /// The status that an earlier attempt recorded for the operation.
    pub earlier: Option<RecordStatus>,
}

impl Operation {
    pub async fn begin(attempt: &Arc<Attempt>, identity: OperationIdentity) -> Result<Self> {
        Self::begin_in(attempt, &attempt.scope()?, identity).await
    }

    pub async fn begin_in(
        attempt: &Arc<Attempt>,
        parent: &str,
        identity: OperationIdentity,
    ) -> Result<Self> {
        attempt.check_running()?;
        // Work out whether this operation begins in the same order in every replay (`is_anchored`).
        // That is true if it directly follows another operation in the handler's own future. It is
        // never true in a spawned Tokio task (which has no scope) or in a blocking thread
        // (`ABANDONED` is set), because their timing varies.
        let is_in_handler =
            attempt.own_scope().is_some() && attempt.own_local(&ABANDONED).is_none();
        let entered = attempt.change_when_thawed(|state| {
            let is_anchored = is_in_handler && state.anchored_polls > 0;
            let key = state.replay.enter(parent, identity, is_anchored)?;
            // If the next operation begins right after this one, its position is also the same in
            // every replay.
            state.anchor();
            state.replay.scope_mut(&key).is_held = true;
            let earlier = state.replay.records.get(&key).map(|record| record.status);
            Ok((earlier, key))
        });

        let (earlier, key) = entered.await?.map_err(|error| attempt.fail_with(error))?;
        let operation = Self {
            attempt: attempt.clone(),
            key,
            earlier,
        };

        // Let the other futures of a `join!` begin their operations first. Each operation then
        // knows that it runs in parallel before it writes output or ends.
        tokio::task::yield_now().await;
        if operation.stays_held() {
            Box::pin(before_operation(attempt, &operation.key)).await?;
        }
        Ok(operation)
    }

    /// Releases a new operation, unless it must be checked before it acts.
    fn stays_held(&self) -> bool {
        let replay = &mut self.attempt.state.lock().replay;
        let is_held = !replay.may_act_at_once(&self.key);
        replay.scope_mut(&self.key).is_held = is_held;
        is_held
    }

    pub fn is_finished(&self) -> bool {
        self.earlier.is_some_and(RecordStatus::is_finished)
    }

    pub fn read<T>(&self, read: impl FnOnce(&Record) -> T) -> Option<T> {
        self.attempt
            .state
            .lock()
            .replay
            .records
            .get(&self.key)
            .map(read)
    }

    pub fn old_format(&self) -> Option<OldFormat> {
        let state = self.attempt.state.lock();
        state.replay.records.old_format(&self.key)
    }

    pub fn value(&self) -> Result<Value> {
        self.attempt.state.lock().replay.value(&self.key)
    }

    /// Returns the copy of the error that an earlier attempt recorded for the operation.
    pub fn replay_error(&self) -> Error {
        let thrown = self.read(|record| record.state.thrown.clone());
        let error = serde_json::from_str(&thrown.unwrap_or_default()).unwrap_or_else(Error::from);
        let replay = &mut self.attempt.state.lock().replay;
        replay.replay_failure(&self.key, &error);
        error
    }

    /// Calls `write`, which changes records and returns their keys. Then sends those records with a
    /// `step` marker, and waits until the server has stored them. The marker makes all earlier
    /// output final.
    pub async fn commit(&self, write: impl FnOnce(&mut AttemptState) -> Vec<String>) -> Result {
        let Self { attempt, key, .. } = self;
        let mut write = Some(write);
        let try_commit = |state: &mut AttemptState| {
            let mut number = None;
            if state.replay.may_commit(key)
                && let Some(write) = write.take()
            {
                let written = write(state);
                number = Some(state.replay.commit(key, &written));
            }

            if number.is_none() {
                state.blocked.insert(key.clone());
                // This operation has to wait until another branch has committed its output. That
                // branch may in turn be waiting for this operation, because operations must end in
                // the sequence of their `order`. Remove this operation from the sequence to prevent
                // a deadlock.
                state.replay.set_order(key, None);
            }

            state.wake_next();
            number
        };

        let number = attempt.until_woken(key, try_commit).await?;
        self.stored(number).await
    }

    /// Stores the operation's record with the status `Waiting`. `fill` sets the other fields of the
    /// record.
    pub async fn commit_wait(&self, part: Option<Value>, fill: impl FnOnce(&mut Record)) -> Result {
        self.commit_own(part, |replay| {
            fill(replay.record(&self.key, RecordStatus::Waiting))
        })
        .await
    }

    pub async fn commit_end(
        &self,
        part: Option<Value>,
        outcome: impl FnOnce(&mut Record),
    ) -> Result {
        self.commit_own(part, |replay| replay.finish(&self.key, outcome))
            .await
    }

    async fn commit_own(&self, part: Option<Value>, write: impl FnOnce(&mut Replay)) -> Result {
        let write = |state: &mut AttemptState| {
            state
                .replay
                .scope_mut(&self.key)
                .buffered
                .extend(part.map(Into::into));
            write(&mut state.replay);
            vec![self.key.clone()]
        };
        self.commit(write).await
    }

    /// Writes the recorded output of an operation that has already finished in an earlier attempt
    /// or task. Output that this task's stream already has is not written again.
    pub async fn replay_output(&self) -> Result {
        let attempt = &self.attempt;
        let lost_output = self.read(|record| {
            let is_lost = record.state.output_omitted && record.marks.is_none();
            is_lost.then(|| stops::output_not_replayed(&record.name))
        });
        if let Some(stop) = lost_output.flatten() {
            return Err(attempt.fail_with(stop));
        }

        if attempt.change(|state| state.replay.restore_output(&self.key))? {
            self.commit_own(None, |_| {}).await
        } else {
            Ok(())
        }
    }

    /// Stores the pending records, without making any output final.
    pub async fn save(&self) -> Result {
        let save = |state: &mut AttemptState| {
            state.wake_next();
            state.replay.save()
        };
        self.stored(self.attempt.change(save)).await
    }

    /// Returns once the commit with this number is stored.
    pub async fn stored(&self, number: u64) -> Result {
        self.attempt.until_stored(&self.key, number).await
    }

    /// Marks the operation as waiting until the future `end` resolves. The task may be suspended
    /// (parked) during that time.
    pub async fn wait<T>(&self, wait: Wait, end: impl Future<Output = Result<T>>) -> Result<T> {
        self.attempt.wait_in(&self.key, wait, end).await
    }

    /// Call this before using an answer or a child's result, which `name` identifies. In a race,
    /// another branch may have got its own result earlier. This function then waits, so that the
    /// other branch continues first. Outside a race, it returns at once.
    pub async fn await_outcome_order(&self, name: &str) -> Result {
        let stored = self.attempt.state.lock().outcomes.times.get(name).copied();
        await_race_order(
            &self.attempt,
            &self.key,
            RaceAction::Outcome { stored, number: 0 },
        )
        .await
    }

    /// Ends the operation. This waits until the operations that precede it in the recorded order
    /// have ended.
    pub async fn end<T>(self, outcome: Result<T>) -> Result<T> {
        let Self { attempt, key, .. } = &self;
        attempt.check_running()?;
        if outcome.is_err() && !self.is_finished() {
            self.await_other_branches().await;
        }

        let may_leave =
            || attempt.until_woken(key, |state| state.replay.may_leave(key).then_some(()));
        // An operation that waits for the server is still polled, however long the server takes.
        let follows_unstored = || {
            let state = attempt.state.lock();
            let mut unstored = state.committing.iter();
            unstored.any(|(_, other)| state.replay.next_to_leave() == Some(other))
        };
        while may_leave().now_or_never().is_none() {
            let was_unstored = follows_unstored();
            match timeout(OTHER_BRANCHES_WITHIN, may_leave()).await {
                Ok(waited) => waited?,
                Err(_) if was_unstored => {}
                Err(_) => break,
            }
        }
        outcome
    }

    /// Delays an error until the running steps of parallel branches have finished. Otherwise,
    /// `try_join!` would drop those steps as soon as it saw the error, and they would have to run
    /// again after a retry.
    async fn await_other_branches(&self) {
        let Self { attempt, key, .. } = self;
        // Operations must end in the sequence of their `order`. Remove this operation from the
        // sequence while it waits, so that the other steps can end first. It rejoins the sequence
        // below.
        let has_order = attempt.change(|state| {
            let has_order = state.replay.scope(key).order.is_some();
            state.failing.insert(key.clone());
            state.replay.set_order(key, None);
            state.wake_next();
            has_order
        });

        let are_done = attempt.until(
            |AttemptState {
                 replay, failing, ..
             }| {
                // Do not wait for the other branches of a race. The race drops them anyway, and
                // they may be waiting for this operation.
                let rivals = replay.races.rivals(key);
                let is_ignored = |other: &String| {
                    replay.races.get(other).is_some_and(|other| other.is_held)
                        || rivals.iter().any(|(rival, _)| rival == other)
                };
                replay
                    .working
                    .difference(failing)
                    .all(is_ignored)
                    .then_some(())
            },
        );

        // After the time limit, the error is passed on anyway.
        let _ = timeout(OTHER_BRANCHES_WITHIN, are_done).await;
        if has_order {
            attempt.state.lock().replay.end(key, key);
        }
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        self.attempt.change(|state| {
            state.replay.leave(&self.key);
            state.wakers.remove(&self.key);
            state.blocked.remove(&self.key);
            state.failing.remove(&self.key);
            state.anchor();
            state.wake_next();
        });
    }
}

/// Registers an inbox for answers and child tasks, and removes the inbox on drop.
pub struct Listener {
    attempt: Arc<Attempt>,
    pub key: String,
}

impl Listener {
    pub fn new(attempt: &Arc<Attempt>, key: &str) -> Self {
        attempt
            .state
            .lock()
            .outcomes
            .inboxes
            .insert(key.to_owned(), Inbox::default());
        Self {
            attempt: attempt.clone(),
            key: key.to_owned(),
        }
    }

    /// Waits for `take` to find something in the inbox.
    pub async fn until<T>(&self, mut take: impl FnMut(&mut Inbox) -> Option<T>) -> Result<T> {
        self.attempt
            .until_woken(&self.key, |state| {
                state
                    .outcomes
                    .inboxes
                    .get_mut(&self.key)
                    .and_then(&mut take)
            })
            .await
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.attempt.state.lock().outcomes.inboxes.remove(&self.key);
    }
}
