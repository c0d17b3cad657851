//! One claim on a task: how its handler, its sender and its consumer wait for each other, and what
//! it sends.

use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::language::check_language;
use super::outbox::Part;
use super::process::Process;
use super::records::{ROOT, Record};
use super::scope::Wait;
use super::signing::OwnAgent;
use super::state::State;
use super::stopping::StopReason;
use super::waits::{ms_of, now_ms};
use crate::Log;
use crate::client::api::{Api, task_path};
use crate::client::channel::Channel;
use crate::client::text;
use crate::error::{Error, Result};
use crate::older_lists::OLDER_LISTS;

/// A task's `updated_at` may be a few milliseconds ahead of the server's own clock.
const SKEW_MS_MIN: u64 = 20;
/// How long the claim's own check of the budgets covers the steps that begin before any operation
/// has ended.
const HAS_ROOM_FOR: Duration = Duration::from_millis(20);

tokio::task_local! {
    /// The attempt and the key of the scope that is being polled. A task that the handler spawns
    /// has none.
    pub static PLACE: (Arc<Attempt>, String);
    /// Set on the thread of `Task::run_blocking`, and cancelled once nothing awaits that thread.
    pub static ABANDONED: CancellationToken;
}

pub struct Attempt {
    pub api: Arc<Api>,
    pub agent: Arc<OwnAgent>,
    pub process: Arc<Process>,
    pub task: Value,
    /// Replaces the task's input if the library has added to it.
    pub extended_input: OnceLock<Value>,
    pub conversation: Option<String>,
    pub number: u64,
    pub has_moved: bool,
    pub has_earlier_output: bool,
    /// Whether each step has to ask before it begins.
    pub has_budget: bool,
    /// See `HAS_ROOM_FOR`.
    pub has_room_until: Option<Instant>,
    pub state: Mutex<State>,
    /// The claim is over, so nothing more can be sent.
    pub lost: CancellationToken,
    /// The handler has to stop.
    pub ended: CancellationToken,
    /// Cancelled when the program's runtime first polls the handler.
    pub begun: CancellationToken,
    /// Tracks the handler's future and its blocking threads.
    pub running: TaskTracker,
    stop_reason: OnceLock<StopReason>,
    pub log: Log,
    /// Held while an operation asks the server about its rivals in a race.
    pub checking: tokio::sync::Mutex<()>,
    behind_ms: u64,
    channel: Arc<Channel>,
    changed: Notify,
}

impl Attempt {
    /// Leaves the claim's records and checkpoint for [`Self::load`].
    pub fn new(
        channel: Arc<Channel>,
        agent: Arc<OwnAgent>,
        process: Arc<Process>,
        claim: &mut Value,
    ) -> Self {
        let lost = CancellationToken::new();
        let number = claim["attempt"].as_u64().unwrap_or(1);
        let behind_ms =
            ms_of(&claim["task"]["updated_at"]).map(|claimed| claimed.saturating_sub(now_ms()));
        let behind_ms = behind_ms.filter(|ms| *ms >= SKEW_MS_MIN).unwrap_or(0);
        Self {
            api: channel.api.clone(),
            agent,
            task: claim["task"].take(),
            extended_input: OnceLock::new(),
            conversation: claim["conversation"].as_str().map(str::to_owned),
            number,
            has_earlier_output: claim["last_seq"] != 0,
            has_budget: claim["check_budget"] == true,
            has_room_until: (claim["has_room"] == true).then(|| Instant::now() + HAS_ROOM_FOR),
            state: Mutex::new(State::new(number, behind_ms)),
            checking: tokio::sync::Mutex::default(),
            behind_ms,
            ended: lost.child_token(),
            lost,
            has_moved: claim["moved"] == true,
            begun: CancellationToken::new(),
            running: TaskTracker::new(),
            stop_reason: OnceLock::new(),
            log: process.log.clone(),
            process,
            channel,
            changed: Notify::new(),
        }
    }

    pub fn id(&self) -> &str {
        text(&self.task["id"])
    }

    /// Timers are compared with the server's times. If the worker's clock were behind, a timely
    /// event would seem late.
    pub fn now_ms(&self) -> u64 {
        now_ms() + self.behind_ms
    }

    /// Also reads the records that did not fit into the claim.
    pub async fn load(&self, mut claim: Value) -> Result {
        let records = self.read_records(claim["records"].take(), "").await?;
        self.state
            .lock()
            .restore(records, &claim["checkpoint"]["state"], self.number);
        Ok(())
    }

    /// Asks the server for the outcomes that no event has brought.
    pub async fn refresh(&self) -> Result {
        self.read_records(json!({ "next": 0 }), "&waiting=true")
            .await
            .map(drop)
    }

    async fn read_records(&self, mut page: Value, query: &str) -> Result<Vec<Record>> {
        let mut records = Vec::new();
        loop {
            check_language(&page).map_err(|error| self.fail_with(error))?;
            records.extend(self.change(|state| state.read_page(&mut page))?);
            let Some(next) = page["next"].as_u64() else {
                return Ok(records);
            };

            page = self
                .api
                .get(&task_path(
                    self.id(),
                    &format!("/records?from={next}{query}"),
                ))
                .await?;
        }
    }

    pub fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.notify_waiters();
        result
    }

    pub fn next_change(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Tries after each change, until it gets a value. Operations are too many for that, and use
    /// [`Self::until_woken`].
    pub async fn until<T>(&self, mut attempt: impl FnMut(&mut State) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(value) = attempt(&mut self.state.lock()) {
                return value;
            }
            changed.await;
        }
    }

    /// Tries each time that this key is woken, until it gets a value.
    pub async fn until_woken<T>(
        &self,
        key: &str,
        mut attempt: impl FnMut(&mut State) -> Option<T>,
    ) -> Result<T> {
        let woken = poll_fn(|context| {
            let mut state = self.state.lock();
            attempt(&mut state).map_or_else(
                || {
                    state.wakers.insert(key.to_owned(), context.waker().clone());
                    Poll::Pending
                },
                Poll::Ready,
            )
        });
        self.unless_ended(woken).await
    }

    /// For the handler's side. The handler itself is dropped at the end, but tasks that it has
    /// spawned are not.
    pub async fn unless_ended<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        self.ended.run_until_cancelled(work).await.ok_or_else(ended)
    }

    pub fn check_running(&self) -> Result {
        if self.ended.is_cancelled() {
            Err(ended())
        } else {
            check_awaited()
        }
    }

    pub fn stop_reason(&self) -> Option<StopReason> {
        self.stop_reason.get().copied()
    }

    /// Interrupts the handler, unless it has ended already. The first reason counts.
    pub fn stop(&self, reason: StopReason) {
        if !self.ended.is_cancelled() {
            self.stop_reason.get_or_init(|| reason);
            self.ended.cancel();
        }
    }

    /// Like [`Self::stop`], when the server has ended the claim.
    pub fn lose(&self, reason: StopReason) {
        self.stop(reason);
        self.lost.cancel();
    }

    /// Fails the task, even if the handler deals with the error.
    pub fn fail_with(&self, error: Error) -> Error {
        self.state.lock().fault.get_or_insert_with(|| error.clone());
        self.stop(StopReason::Lost);
        error
    }

    /// Ends the handler in order to sleep. Its open operations do not wake the task.
    pub fn park_for(&self, ms: u64) -> Error {
        self.state.lock().sleep_ms = Some(ms);
        self.stop(StopReason::Parked);
        ended()
    }

    /// Meanwhile the task may be parked.
    pub async fn wait_in<T>(
        &self,
        key: &str,
        wait: Wait,
        end: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let set = |wait| {
            self.change(|state| {
                state.replay.set_wait(key, wait);
                state.progress += 1;
            });
        };
        set(Some(wait));
        let ended = end.await?;
        set(None);
        Ok(ended)
    }

    /// The key of the scope that the caller is in.
    pub fn scope(&self) -> Result<String> {
        self.check_running()?;
        Ok(PLACE
            .try_with(|(_, key)| key.clone())
            .unwrap_or_else(|_| ROOT.into()))
    }

    /// Runs the handler, or one try of a step's function.
    pub fn run_in<F: Future>(
        self: &Arc<Self>,
        key: &str,
        work: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        self.state.lock().anchor();
        OLDER_LISTS.scope(
            self.has_older_records(),
            PLACE.scope((self.clone(), key.to_owned()), work),
        )
    }

    /// Whether an older library has written any of the task's records.
    pub fn has_older_records(&self) -> bool {
        !self.state.lock().replay.records.older_keys.is_empty()
    }

    pub async fn write(&self, part: Value) -> Result {
        match self.write_in(&self.scope()?, part.into()).await {
            // The result of a spawned task is easily ignored, and the answer would then silently
            // lack this output.
            Err(error) if error.is_fatal() && PLACE.try_with(|_| ()).is_err() => {
                Err(self.fail_with(Error::fatal(format!(
                    "{error}. Code that you start with `tokio::spawn` or in a new thread runs outside the \
                     current step. To write output as part of the step, use join! or task.run_blocking() instead"
                ))))
            }
            written => written,
        }
    }

    pub async fn write_in(&self, scope: &str, part: Part) -> Result {
        self.change(|state| check_awaited().and_then(|()| state.replay.write(scope, part)))?;
        // A handler that awaits nothing else could not be cancelled.
        tokio::task::coop::consume_budget().await;
        self.unless_ended(self.until(|state| (!state.replay.outbox.is_full()).then_some(())))
            .await
    }

    /// Returns once the server has all output, records and log lines.
    pub async fn flush(&self) {
        self.change(|state| state.replay.save_all());
        self.until(|state| state.replay.outbox.is_flushed().then_some(()))
            .await;
    }

    pub fn report_left_behind(&self, scope: &str) {
        let mut names = self.state.lock().replay.leave_behind(scope);
        if names.is_empty() {
            return;
        }

        names.truncate(10);
        let advice = "If you renamed a step, pass its old name in the step's `formerly` option. Without that \
             option, the renamed step runs again.";
        (self.log)(&format!(
            "task {}: the replay did not reach the recorded operations '{}'. An earlier attempt ran them, but \
             this attempt skipped them. {advice}",
            self.id(),
            names.join("', '")
        ));
        self.change(|state| state.replay.save());
    }

    pub fn with_claim(&self, mut fields: Value) -> Value {
        fields["task_id"] = self.id().into();
        fields["attempt"] = self.number.into();
        fields
    }

    pub async fn send(&self, action: &str, fields: Value) -> Result {
        self.send_encoded(action, self.with_claim(fields).to_string())
            .await
    }

    pub async fn send_encoded(&self, action: &str, payload: String) -> Result {
        self.ending_if_lost(self.channel.act(self.id(), action, payload).await)
    }

    /// For the answer to a request that needs the claim.
    pub fn ending_if_lost<T: Default>(&self, answer: Result<T>) -> Result<T> {
        let Some(reason) = answer.as_ref().err().and_then(StopReason::of_refusal) else {
            return answer;
        };
        self.lose(reason);
        Ok(T::default())
    }
}

/// A thread can outlive its step, and must not write into whatever runs next.
fn check_awaited() -> Result {
    if ABANDONED
        .try_with(CancellationToken::is_cancelled)
        .unwrap_or(false)
    {
        return Err(Error::coded(
            "claim_lost",
            "this thread can no longer use the task, because the step that started this thread has \
             ended",
        ));
    }

    Ok(())
}

fn ended() -> Error {
    Error::coded("claim_lost", "the task was cancelled or parked")
}
