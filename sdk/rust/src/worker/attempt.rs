//! One claim on a task: the state that its handler, its sender and its consumer share.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::channel::Channel;
use super::replay::{ROOT, Replay, Wait};
use crate::client::api::Api;
use crate::client::text;
use crate::error::{Error, Result};

/// Bounded, since a branch may not be polled until another has ended.
const OTHER_BRANCHES_WITHIN: Duration = Duration::from_secs(10);

tokio::task_local! {
    /// The key of the step that is being polled.
    pub static STEP: String;
}

pub struct State {
    pub replay: Replay,
    pub question_ids: HashSet<String>,
    /// What the server has announced since it was last read: `question:<id>`, `child:<id>` or `messages`.
    pub news: HashSet<String>,
}

pub struct Attempt {
    pub api: Arc<Api>,
    pub task: Value,
    pub number: u64,
    pub has_earlier_output: bool,
    pub state: Mutex<State>,
    /// The claim is over, so nothing more can be sent.
    pub lost: CancellationToken,
    /// The handler has to stop.
    pub ended: CancellationToken,
    channel: Arc<Channel>,
    changed: Notify,
}

impl Attempt {
    pub fn new(channel: Arc<Channel>, mut claim: Value) -> Self {
        let replay = Replay::new(&claim["checkpoint"]["state"]);
        let question_ids =
            replay.checkpoint.entries.values().map(|entry| text(&entry["question"]).into()).collect();
        let lost = CancellationToken::new();
        Self {
            api: channel.api.clone(),
            task: claim["task"].take(),
            number: claim["attempt"].as_u64().unwrap_or(1),
            has_earlier_output: claim["last_seq"] != 0,
            state: Mutex::new(State { replay, question_ids, news: HashSet::new() }),
            ended: lost.child_token(),
            lost,
            channel,
            changed: Notify::new(),
        }
    }

    pub fn id(&self) -> &str {
        text(&self.task["id"])
    }

    pub fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.notify_waiters();
        result
    }

    /// Tries after each change, until it gets a value.
    pub async fn until<T>(&self, mut attempt: impl FnMut(&mut State) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(value) = attempt(&mut self.state.lock()) {
                return value;
            }
            changed.await;
        }
    }

    /// For the handler's side. The handler itself is dropped at the end, but tasks that it has spawned are not.
    pub async fn unless_ended<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        self.ended.run_until_cancelled(work).await.ok_or_else(ended)
    }

    pub async fn take_news(&self, news: &str) -> Result {
        self.unless_ended(self.until(|state| state.news.take(news))).await.map(drop)
    }

    pub fn check_running(&self) -> Result {
        if self.ended.is_cancelled() { Err(ended()) } else { Ok(()) }
    }

    /// The key of the scope that the caller is in.
    pub fn scope(&self) -> Result<String> {
        self.check_running()?;
        Ok(STEP.try_with(String::clone).unwrap_or_else(|_| ROOT.into()))
    }

    pub async fn operation(&self, name: &str) -> Result<Operation<'_>> {
        let parent = self.scope()?;
        let operation =
            Operation { attempt: self, key: self.change(|state| state.replay.enter(&parent, name)) };
        // Branches that start together must know of each other before one of them writes or ends.
        tokio::task::yield_now().await;
        Ok(operation)
    }

    pub async fn write(&self, part: Value) -> Result {
        let scope = self.scope()?;
        self.change(|state| state.replay.write(&scope, part.into()))?;
        // A handler that awaits nothing else could not be cancelled.
        tokio::task::coop::consume_budget().await;
        self.unless_ended(self.until(|state| (!state.replay.outbox.is_full()).then_some(()))).await
    }

    pub fn with_claim(&self, mut fields: Value) -> Value {
        fields["task_id"] = self.id().into();
        fields["attempt"] = self.number.into();
        fields
    }

    pub async fn send(&self, action: &str, fields: Value) -> Result {
        self.send_encoded(action, self.with_claim(fields).to_string()).await
    }

    pub async fn send_encoded(&self, action: &str, payload: String) -> Result {
        match self.channel.act(self.id(), action, payload).await {
            Err(error) if matches!(error.code(), Some("claim_lost" | "task_not_active")) => {
                self.lost.cancel();
                Ok(())
            }
            sent => sent,
        }
    }
}

fn ended() -> Error {
    Error::coded("claim_lost", "the task was cancelled or parked")
}

/// The library's ids are well-formed, so the server refuses one only once its question is answered.
pub fn is_already_answered(error: &Error) -> bool {
    error.details()["field"] == "questions[0].id"
}

/// A step, question, call or sleep, until it is dropped.
pub struct Operation<'a> {
    attempt: &'a Attempt,
    pub key: String,
}

impl Operation<'_> {
    /// The operation's entry in the checkpoint; `null` at first.
    pub fn entry(&self) -> Value {
        self.attempt.state.lock().replay.checkpoint.entries.get(&self.key).cloned().unwrap_or_default()
    }

    pub async fn commit(&self, entry: &Value, part: Option<Value>) -> Result {
        let Self { attempt, key } = self;
        attempt.state.lock().replay.scope_mut(key).held.extend(part.map(Into::into));
        let step = attempt.unless_ended(attempt.until(|state| state.replay.try_commit(key, entry))).await?;
        attempt.changed.notify_waiters();
        attempt
            .unless_ended(attempt.until(|state| (state.replay.outbox.stored_steps >= step).then_some(())))
            .await
    }

    /// Returns when the handler may have its outcome.
    pub async fn finish(self, is_failing: bool) {
        let Self { attempt, key } = &self;
        attempt.change(|state| state.replay.scope_mut(key).is_failing = is_failing);
        let may_leave = attempt.until(|state| state.replay.may_leave(key).then_some(()));
        let _late = tokio::time::timeout(OTHER_BRANCHES_WITHIN, may_leave).await;
        attempt.state.lock().replay.note_outcome(key);
    }

    /// Meanwhile the task may be parked.
    pub async fn wait(&self, wait: Wait, end: impl Future<Output = Result>) -> Result {
        self.attempt.change(|state| state.replay.scope_mut(&self.key).wait = Some(wait));
        end.await?;
        self.attempt.change(|state| state.replay.scope_mut(&self.key).wait = None);
        Ok(())
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        self.attempt.change(|state| state.replay.leave(&self.key));
    }
}
