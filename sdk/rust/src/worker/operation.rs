//! A step, question, call, sleep or race, from its beginning until the handler has its outcome.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use serde_json::Value;
use tokio::time::timeout;

use super::attempt::{ABANDONED, Attempt, PLACE};
use super::outcomes::Inbox;
use super::records::{Record, Status};
use super::replay::Replay;
use super::rivals::{Next, order};
use super::scope::{Identity, Wait};
use super::state::State;
use crate::error::Result;

/// Bounded, since a branch may not be polled until another has ended.
const OTHER_BRANCHES_WITHIN: Duration = Duration::from_secs(10);

/// It is over when it is dropped.
pub struct Operation {
    pub attempt: Arc<Attempt>,
    pub key: String,
    /// What an earlier attempt has recorded of it.
    pub earlier: Option<Status>,
}

impl Operation {
    pub async fn begin(attempt: &Arc<Attempt>, identity: Identity) -> Result<Self> {
        Self::begin_in(attempt, &attempt.scope()?, identity).await
    }

    pub async fn begin_in(
        attempt: &Arc<Attempt>,
        parent: &str,
        identity: Identity,
    ) -> Result<Self> {
        attempt.check_running()?;
        // Spawned tasks and threads begin in any order.
        let is_in_handler = PLACE.try_with(|_| ()).is_ok() && ABANDONED.try_with(|_| ()).is_err();
        let entered = attempt.change(|state| {
            let key =
                state
                    .replay
                    .enter(parent, identity, is_in_handler && state.anchored_polls > 0)?;
            state.anchor();
            Ok((
                state.replay.records.get(&key).map(|record| record.status),
                key,
            ))
        });

        let (earlier, key) = entered.map_err(|error| attempt.fail_with(error))?;
        let operation = Self {
            attempt: attempt.clone(),
            key,
            earlier,
        };

        // Branches that start together must know of each other before one of them writes or ends.
        tokio::task::yield_now().await;
        Ok(operation)
    }

    pub fn is_finished(&self) -> bool {
        self.earlier.is_some_and(Status::is_finished)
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

    pub fn value(&self) -> Result<Value> {
        self.attempt.state.lock().replay.value(&self.key)
    }

    /// Has `write` change records, and returns once they are stored with a `step` part. It returns
    /// their keys.
    pub async fn commit(&self, write: impl FnOnce(&mut State) -> Vec<String>) -> Result {
        let Self { attempt, key, .. } = self;
        let mut write = Some(write);
        let try_commit = |state: &mut State| {
            let number = write
                .take_if(|_| state.replay.may_commit(key))
                .map(|write| {
                    let written = write(state);
                    state.replay.commit(key, &written)
                });
            if number.is_none() {
                state.blocked.insert(key.clone());
                // The branch that blocks this one may have to end an operation first.
                state.replay.set_order(key, None);
            }

            state.wake_next();
            number
        };
        self.stored(attempt.until_woken(key, try_commit).await?)
            .await
    }

    /// Commits that the operation has begun to wait.
    pub async fn commit_wait(&self, part: Option<Value>, fill: impl FnOnce(&mut Record)) -> Result {
        self.commit_own(part, |replay| {
            fill(replay.record(&self.key, Status::Waiting))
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
        let write = |state: &mut State| {
            state
                .replay
                .scope_mut(&self.key)
                .held
                .extend(part.map(Into::into));
            write(&mut state.replay);
            vec![self.key.clone()]
        };
        self.commit(write).await
    }

    /// For an operation that an earlier attempt or task has finished: writes its output if this
    /// stream lacks it.
    pub async fn replay_output(&self) -> Result {
        let attempt = &self.attempt;
        if let Some(name) = self
            .read(|record| {
                (record.state.output_omitted && record.attempt == 0).then(|| record.name.clone())
            })
            .flatten()
        {
            (attempt.log)(&format!(
                "task {}: step '{name}' streamed too much text to store, so this retry cannot stream that \
                 text again. The step's return value is not affected",
                attempt.id()
            ));
        }

        if attempt.change(|state| state.replay.restore_output(&self.key))? {
            self.commit_own(None, |_| {}).await
        } else {
            Ok(())
        }
    }

    /// Stores the pending records, and makes no output final.
    pub async fn save(&self) -> Result {
        let save = |state: &mut State| {
            state.wake_next();
            state.replay.save()
        };
        self.stored(self.attempt.change(save)).await
    }

    /// Returns once the commit with this number is stored.
    pub async fn stored(&self, number: u64) -> Result {
        self.attempt
            .change(|state| state.committing.push_back((number, self.key.clone())));
        self.attempt
            .until_woken(&self.key, |state| {
                (state.replay.outbox.stored_commits >= number).then_some(())
            })
            .await
    }

    /// Meanwhile the task may be parked.
    pub async fn wait<T>(&self, wait: Wait, end: impl Future<Output = Result<T>>) -> Result<T> {
        self.attempt.wait_in(&self.key, wait, end).await
    }

    /// In a race, returns when the operation may take the outcome of this name.
    pub async fn order_outcome(&self, name: &str) -> Result {
        let stored = self.attempt.state.lock().outcomes.times.get(name).copied();
        order(
            &self.attempt,
            &self.key,
            Next::Outcome { stored, number: 0 },
        )
        .await
    }

    /// Returns when the handler may have its outcome.
    pub async fn end<T>(self, outcome: Result<T>) -> Result<T> {
        let Self { attempt, key, .. } = &self;
        attempt.check_running()?;
        if outcome.is_err() && !self.is_finished() {
            self.await_other_branches().await;
        }

        let may_leave =
            || attempt.until_woken(key, |state| state.replay.may_leave(key).then_some(()));
        if may_leave().now_or_never().is_none() {
            timeout(OTHER_BRANCHES_WITHIN, may_leave())
                .await
                .unwrap_or(Ok(()))?;
        }
        outcome
    }

    /// `try_join!` drops them at the first error, and the next try would repeat their running
    /// steps.
    async fn await_other_branches(&self) {
        let Self { attempt, key, .. } = self;
        let has_order = attempt.change(|state| {
            let has_order = state.replay.scope(key).order.is_some();
            state.failing.insert(key.clone());
            state.replay.set_order(key, None);
            state.wake_next();
            has_order
        });

        let are_done = attempt.until(
            |State {
                 replay, failing, ..
             }| {
                // A race ends its other branches anyway, and they may be waiting for this one.
                let rivals = replay.contenders.rivals(key);
                let is_ignored = |other: &String| {
                    replay
                        .contenders
                        .get(other)
                        .is_some_and(|other| other.is_held)
                        || rivals.iter().any(|(rival, _)| rival == other)
                };
                replay
                    .working
                    .difference(failing)
                    .all(is_ignored)
                    .then_some(())
            },
        );

        let _late = timeout(OTHER_BRANCHES_WITHIN, are_done).await;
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

/// Has an inbox for answers and children until it is dropped.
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
