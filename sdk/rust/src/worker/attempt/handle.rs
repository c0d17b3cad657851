//! One attempt at a task. An attempt lasts for as long as this worker holds the task's *claim*,
//! which is the exclusive right to run the task.
//!
//! The handler, the supervisor and the connection share an [`Attempt`]. They use it to wait for
//! each other and to send requests.
//!
//! An attempt may end by *parking* the task. Parking frees the worker during a long wait, and a
//! worker replays the handler when the wait is over. If the worker keeps the parked task instead, the
//! attempt is *frozen* until it continues under the next claim.
//!
//! Many methods take a `key`, such as `/step:pay#1`. A key identifies a *scope*, which is either
//! the handler itself (`ROOT`) or one of its running operations, such as a step or a sleep.

use std::future::{pending, poll_fn};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::task::LocalKey;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::assignment::{AssignedTask, AttemptOptions, RecordPage, SavedProgress};
use super::readable_records::check_readable;
use super::signing::WorkerAgent;
use super::state::{AttemptState, Keeping};
use super::stop_reason::StopReason;
use super::warnings::WarningCode;
use crate::Log;
use crate::client::files::transfers::HANDLER_TASK_ID;
use crate::client::transport::api::{Api, task_path};
use crate::client::transport::channel::Channel;
use crate::client::transport::responses::parse_response;
use crate::error::{Error, Result};
use crate::old_records::{OldFormat, TASK_FORMAT};
use crate::shortened_lists::{SHORTENING_LISTENER, ShorteningListener};
use crate::time::{now_ms, parse_timestamp_ms};
use crate::worker::replay::engine::GoingOn;
use crate::worker::replay::outbox::Part;
use crate::worker::replay::race_clocks::StepBackoff;
use crate::worker::replay::records::{ROOT, Record, RecordKind, RecordStatus, STARTED_KEY_PREFIX};
use crate::worker::replay::scope::Wait;
use crate::worker::replay::testimony::Testimony;

/// The smallest difference between the worker's and the server's clocks that the worker corrects
/// for. The worker can only estimate the difference, from the task's `updated_at`, so a smaller one
/// may be a measuring error.
const SKEW_MS_MIN: u64 = 20;
/// The server checks the task's budget when it assigns the task. A step that begins within this
/// time of the assignment skips its own check, which saves a request.
const BUDGET_CHECK_VALID_FOR: Duration = Duration::from_millis(20);

tokio::task_local! {
    /// The attempt, and the key of the scope (the handler or a step) that is being polled. It is
    /// not set in Tokio tasks that the handler spawns. Read it with [`Attempt::own_local`].
    pub static CURRENT_SCOPE: (Arc<Attempt>, String);
    /// A token for a thread that `Task::run_blocking` started. It is cancelled when the handler
    /// stops waiting for that thread's result.
    pub static ABANDONED: CancellationToken;
    /// Whether the handler has outlived its attempt, so that a step with an undo can finish. It is
    /// set only in the handler's own future. See `attempt::interruptions`.
    pub static IS_OUTLIVING: bool;
}

pub fn is_outliving() -> bool {
    matches!(IS_OUTLIVING.try_with(Clone::clone), Ok(true))
}

/// A function that runs a step inside the worker's middleware. It takes the attempt, the step's
/// name and the future for one try of the step.
pub type StepWrapper = Arc<dyn Fn(Arc<Attempt>, &str, JsonFuture) -> JsonFuture + Send + Sync>;

pub type JsonFuture = BoxFuture<'static, Result<Value>>;

/// The parts of the worker that an attempt uses.
pub struct WorkerServices {
    pub channel: Arc<Channel>,
    pub agent: Arc<WorkerAgent>,
    pub log: Log,
    pub drain: CancellationToken,
    pub step_wrapper: Option<StepWrapper>,
    /// How far this machine's clock is known to be ahead of the server's.
    pub clock_lead_ms: u64,
}

pub struct Attempt {
    pub api: Arc<Api>,
    pub agent: Arc<WorkerAgent>,
    /// Cancelled when the worker begins to shut down.
    pub drain: CancellationToken,
    /// The function that runs each step inside the worker's middleware, or `None` if the worker has
    /// no middleware.
    pub step_wrapper: Option<StepWrapper>,
    pub task: AssignedTask,
    pub task_json: Value,
    /// The task's input plus any fields that the library has added. If it is set, the handler sees
    /// it instead of the original input.
    pub extended_input: OnceLock<Value>,
    pub conversation: Option<String>,
    /// The value from which the steps' idempotency keys are derived.
    pub key_seed: String,
    /// The number of the latest claim.
    number: AtomicU64,
    /// Whether another worker ran the previous attempt, or the conversation's previous task.
    pub has_moved: bool,
    pub has_earlier_output: bool,
    /// True if the task's end user was chosen by another owner's agent that `takes_work_from` does
    /// not list.
    pub has_untrusted_user: bool,
    /// Whether each step must check the budget with the server before it begins.
    has_budget: AtomicBool,
    /// Until this time, the budget check can be skipped. See [`BUDGET_CHECK_VALID_FOR`].
    pub within_budget_until: Option<Instant>,
    pub state: Mutex<AttemptState>,
    /// Cancelled when this worker no longer holds the task. After that, nothing more can be sent
    /// for the task.
    pub lost: CancellationToken,
    /// Cancelled when the handler must stop.
    pub ended: CancellationToken,
    /// A signal that the handler has started. The token is cancelled when the handler is first
    /// polled.
    pub begun: CancellationToken,
    /// Tracks the handler's future and its blocking threads.
    pub running: TaskTracker,
    /// Tracks the code that may still have an effect after the attempt has ended: the functions of
    /// steps, and blocking threads.
    pub step_code: TaskTracker,
    stop_reason: OnceLock<StopReason>,
    pub log: Log,
    /// Locked while an operation in a `task.race` asks the server whether the waits of the other
    /// branches have ended.
    pub checking: tokio::sync::Mutex<()>,
    /// Notified when the time at which a step times out may have changed.
    pub timeouts_changed: Notify,
    /// What must be added to this machine's clock to get the server's time.
    clock_offset_ms: AtomicI64,
    thawed: Notify,
    channel: Arc<Channel>,
    changed: Notify,
}

impl Attempt {
    /// Call [`Self::load`] before running the handler.
    pub fn new(
        worker: WorkerServices,
        task: AssignedTask,
        task_json: Value,
        options: AttemptOptions,
    ) -> Self {
        let lost = CancellationToken::new();
        let number = options.attempt.unwrap_or(1);
        let clock_offset_ms = clock_offset_ms(&task, worker.clock_lead_ms);
        let mut state = AttemptState::new(number, clock_offset_ms);
        state.replay.task_ids = task.earlier_task_ids.clone();
        state.replay.task_ids.push(task.id.clone());

        Self {
            api: worker.channel.api.clone(),
            agent: worker.agent,
            drain: worker.drain,
            step_wrapper: worker.step_wrapper,
            key_seed: options.key_seed.unwrap_or_else(|| task.id.clone()),
            task,
            task_json,
            extended_input: OnceLock::new(),
            conversation: options.conversation,
            number: number.into(),
            has_moved: options.moved,
            has_earlier_output: options.last_seq != Some(0),
            has_untrusted_user: options.has_untrusted_user,
            has_budget: options.check_budget.into(),
            within_budget_until: options
                .is_within_budget
                .then(|| Instant::now() + BUDGET_CHECK_VALID_FOR),
            state: Mutex::new(state),
            ended: lost.child_token(),
            lost,
            begun: CancellationToken::new(),
            running: TaskTracker::new(),
            step_code: TaskTracker::new(),
            stop_reason: OnceLock::new(),
            log: worker.log,
            checking: tokio::sync::Mutex::default(),
            timeouts_changed: Notify::new(),
            clock_offset_ms: clock_offset_ms.into(),
            thawed: Notify::new(),
            channel: worker.channel,
            changed: Notify::new(),
        }
    }

    pub fn id(&self) -> &str {
        &self.task.id
    }

    pub fn number(&self) -> u64 {
        self.number.load(Ordering::Relaxed)
    }

    pub fn has_budget(&self) -> bool {
        self.has_budget.load(Ordering::Relaxed)
    }

    /// Returns the task's end user, unless the worker must not rely on that name.
    pub fn trusted_user(&self) -> Option<&str> {
        let user = self.task.external_client.as_deref();
        user.filter(|_| !self.has_untrusted_user)
    }

    /// Returns the server's time. The worker computes when a wait times out, but the server records
    /// when an event arrives. If the two clocks differed, an event could lose a race although it came
    /// in time.
    pub fn now_ms(&self) -> u64 {
        now_ms().saturating_add_signed(self.clock_offset_ms.load(Ordering::Relaxed))
    }

    /// Returns whether the task is parked, or about to be, and the handler stays in memory.
    pub fn needs_claim(&self) -> bool {
        let is_kept = matches!(
            self.state.lock().keeping,
            Keeping::Releasing | Keeping::Kept
        );
        is_kept && !self.lost.is_cancelled()
    }

    /// Gives a kept attempt its next claim.
    pub fn take_claim(&self, task: &AssignedTask, options: &AttemptOptions, clock_lead_ms: u64) {
        let number = options.attempt.unwrap_or(1);
        let clock_offset_ms = clock_offset_ms(task, clock_lead_ms);
        self.change(|state| {
            self.number.store(number, Ordering::Relaxed);
            self.has_budget
                .store(options.check_budget, Ordering::Relaxed);
            self.clock_offset_ms
                .store(clock_offset_ms, Ordering::Relaxed);
            state.replay.clock_offset_ms = clock_offset_ms;
            state.replay.begin_claim(number);
            state.seen = Testimony::default();
            state.keeping = Keeping::Claimed;
        });
    }

    pub async fn until_keeping(&self, stages: &[Keeping]) {
        self.until(|state| stages.contains(&state.keeping).then_some(()))
            .await;
    }

    /// Lets a kept handler go on.
    pub fn thaw(&self) {
        self.change(|state| {
            state.keeping = Keeping::No;
            state.recheck_waits();
        });
        self.thawed.notify_waiters();
        self.timeouts_changed.notify_waiters();
    }

    pub fn next_thaw(&self) -> Notified<'_> {
        self.thawed.notified()
    }

    /// Call this before anything that needs the claim, unless a working operation prevents parking.
    pub async fn until_thawed(&self) -> Result {
        self.when_thawed(|_| ()).await
    }

    /// Like [`Self::change`], but waits while the attempt is frozen.
    pub async fn change_when_thawed<T>(
        &self,
        change: impl FnOnce(&mut AttemptState) -> T,
    ) -> Result<T> {
        let result = self.when_thawed(change).await;
        self.changed.notify_waiters();
        result
    }

    async fn when_thawed<T>(&self, act: impl FnOnce(&mut AttemptState) -> T) -> Result<T> {
        loop {
            let thawed = self.next_thaw();
            {
                let state = &mut *self.state.lock();
                if !state.is_frozen() {
                    return Ok(act(state));
                }
            }
            Box::pin(self.unless_ended(thawed)).await?;
        }
    }

    /// Restores the progress of earlier attempts, including the records that did not fit into the
    /// assignment.
    pub async fn load(&self, saved: SavedProgress) -> Result {
        let records = if saved.first_page.is_null() {
            Vec::new()
        } else {
            let page = parse_response("the step records", saved.first_page)?;
            self.read_records(page, "").await?
        };

        self.change(|state| state.restore(records, &saved.checkpoint, self.number()));
        Ok(())
    }

    /// Fetches the answers and child results whose notifications may have been missed.
    pub async fn refresh(&self) -> Result {
        let start = RecordPage {
            records: Vec::new(),
            next: Some(0),
        };
        self.read_records(start, "&waiting=true").await.map(drop)
    }

    /// Reads the records of `page` and of all following pages.
    async fn read_records(&self, mut page: RecordPage, query: &str) -> Result<Vec<Record>> {
        let mut records = Vec::new();
        loop {
            check_readable(&page.records).map_err(|error| self.fail_with(error))?;
            records.extend(self.change(|state| state.read_page(page.records))?);
            let Some(next) = page.next else {
                return Ok(records);
            };

            let path = task_path(self.id(), &format!("/records?from={next}{query}"));
            page = parse_response("the step records", self.api.get(&path).await?)?;
        }
    }

    /// Changes the state, and wakes everything that waits in [`Self::until`].
    pub fn change<T>(&self, change: impl FnOnce(&mut AttemptState) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.notify_waiters();
        result
    }

    pub fn next_change(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Calls `check` after each state change, until `check` returns a value. Operations use
    /// [`Self::until_woken`] instead, because waking all of them at every change would be too slow.
    pub async fn until<T>(&self, mut check: impl FnMut(&mut AttemptState) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(value) = check(&mut self.state.lock()) {
                return value;
            }
            changed.await;
        }
    }

    /// Calls `check` each time that the operation with this key is woken, until it returns a value.
    pub async fn until_woken<T>(
        &self,
        key: &str,
        mut check: impl FnMut(&mut AttemptState) -> Option<T>,
    ) -> Result<T> {
        let woken = poll_fn(|context| {
            let mut state = self.state.lock();
            if let Some(value) = check(&mut state) {
                return Poll::Ready(value);
            }

            state.wakers.insert(key.to_owned(), context.waker().clone());
            Poll::Pending
        });
        self.unless_ended(woken).await
    }

    /// Runs `work`, and returns an error if the attempt ends first.
    ///
    /// The handler's own future is dropped when the attempt ends, but Tokio tasks that the handler
    /// spawned keep running. The error tells those tasks to stop.
    pub async fn unless_ended<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        if let Some(value) = self.ended.run_until_cancelled(work).await {
            return Ok(value);
        }
        self.halt_if_outliving().await;
        Err(ended())
    }

    /// Call this before returning an error that says that the attempt has ended. In a handler that
    /// has outlived its attempt, this never returns, except to a protected step that is doing its
    /// own work. The handler would otherwise react to the error, and `try_join!` would drop the
    /// protected steps.
    pub async fn halt_if_outliving(&self) {
        if self.own_local(&IS_OUTLIVING) != Some(true) {
            return;
        }

        let is_protected_work = self.own_scope().is_some_and(|key| {
            let state = self.state.lock();
            state.interruptions.protected.contains(&key) && state.replay.working.contains(&key)
        });
        if !is_protected_work {
            std::future::pending::<()>().await;
        }
    }

    pub fn check_running(&self) -> Result {
        if self.ended.is_cancelled() {
            Err(ended())
        } else {
            self.check_awaited()
        }
    }

    /// A `run_blocking` thread can outlive its step, and must not write into a later step. This
    /// method fails if it is called from such a thread after the step has ended.
    fn check_awaited(&self) -> Result {
        let abandoned = self.own_local(&ABANDONED);
        if abandoned.is_some_and(|token| token.is_cancelled()) {
            return Err(Error::coded(
                "claim_lost",
                "this thread can no longer use the task, because the step that started this thread \
                 has ended",
            ));
        }

        Ok(())
    }

    pub fn stop_reason(&self) -> Option<StopReason> {
        self.stop_reason.get().copied()
    }

    /// Interrupts the handler, unless it has already ended. Only the first reason is recorded.
    pub fn stop(&self, reason: StopReason) {
        if !self.ended.is_cancelled() {
            self.stop_reason.get_or_init(|| reason);
            self.ended.cancel();
        }
    }

    /// Interrupts the handler and stops all further sending. Call this when the server has taken
    /// the task away from this worker.
    pub fn lose(&self, reason: StopReason) {
        self.stop(reason);
        self.lost.cancel();
    }

    /// Fails the task, even if the handler catches the returned error.
    pub fn fail_with(&self, error: Error) -> Error {
        self.state.lock().fault.get_or_insert_with(|| error.clone());
        self.stop(StopReason::Lost);
        error
    }

    /// Stores a warning with the task. `subject` names what the warning concerns, such as a step.
    pub fn warn(&self, code: WarningCode, subject: Option<&str>) {
        if !self.state.lock().warnings.add(code, subject) {
            return;
        }

        let code = code.as_str();
        let warning = json!({ "code": code, "subject": subject });
        self.change(|state| state.replay.outbox.add_warning(warning));
        (self.log)(&format!(
            "task {} has the warning {code}. `muster task show` explains it.",
            self.id()
        ));
    }

    pub fn has_records(&self) -> bool {
        !self.state.lock().replay.records.all().is_empty()
    }

    /// Fails the task for a programming mistake, such as an option that cannot apply, unless an
    /// earlier attempt has already passed this point. A task that was parked before its code or the
    /// library changed can therefore still replay.
    ///
    /// The task fails even if the handler catches the error. Otherwise the handler could go on, and
    /// its replay would then make the call that this attempt has rejected.
    pub fn fail_if_new(&self, error: Error) -> Result {
        if self.is_catching_up(&self.scope()?) {
            Ok(())
        } else {
            Err(self.fail_with(error.into_fatal()))
        }
    }

    /// Returns whether the scope `key`, or a scope around it, has a record that the replay has yet
    /// to reach.
    fn is_catching_up(&self, key: &str) -> bool {
        let state = self.state.lock();
        let replay = &state.replay;
        let is_ahead = |record: &Record| {
            !replay.has_reached(&record.key)
                && !record.left_behind
                && !record.key.starts_with(STARTED_KEY_PREFIX)
                && record.kind != RecordKind::Message
                && record.status != RecordStatus::Pending
        };

        let has_record_ahead = |key: &str| replay.records.inside(key).any(is_ahead);
        let mut path = replay.scope(key).path.iter();
        has_record_ahead(ROOT) || path.any(|outer| has_record_ahead(outer))
    }

    /// Stops the handler, and parks the task for `ms` milliseconds. The task is not woken earlier,
    /// even if an answer, an event or a child's result arrives.
    pub fn park_for(&self, ms: u64) -> Error {
        self.state.lock().sleep_ms = Some(ms);
        self.stop(StopReason::Parked);
        ended()
    }

    /// Marks the scope `key` as waiting until the future `end` resolves. The task may be parked
    /// during that time.
    pub async fn wait_in<T>(
        &self,
        key: &str,
        wait: Wait,
        end: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let set = |state: &mut AttemptState, wait| {
            state.replay.set_wait(key, wait);
            state.progress += 1;
        };
        self.change(|state| set(state, Some(wait)));
        let ended = end.await?;
        self.change_when_thawed(|state| set(state, None)).await?;
        Ok(ended)
    }

    /// Waits until the task has been parked. This returns only if the worker keeps the task.
    pub async fn wait_for_new_claim(&self, key: &str, until: u64) -> Result {
        let wait = Wait::Backoff {
            until,
            needs_new_claim: true,
        };
        Box::pin(self.wait_in(key, wait, self.unless_ended(self.next_thaw()))).await
    }

    /// Waits until the attempt has ended, so that the operation `key` goes on in a replay.
    pub async fn wait_for_replay(&self, key: &str) -> Result {
        Box::pin(self.wait_in(key, Wait::Replay, self.unless_ended(pending()))).await
    }

    /// Reads a task-local value, unless it belongs to another attempt. One task's handler may call
    /// the methods of another task, for example through a callback of a client that they share.
    pub fn own_local<T: Clone + 'static>(&self, local: &'static LocalKey<T>) -> Option<T> {
        let is_foreign = CURRENT_SCOPE
            .try_with(|(attempt, _)| !std::ptr::eq(Arc::as_ptr(attempt), self))
            .unwrap_or(false);
        if is_foreign {
            return None;
        }
        local.try_with(T::clone).ok()
    }

    /// Returns the key of the caller's scope, or `None` if the caller runs in a spawned Tokio task
    /// or in the handler of another attempt.
    pub fn own_scope(&self) -> Option<String> {
        self.own_local(&CURRENT_SCOPE).map(|(_, key)| key)
    }

    /// Returns the key of the scope (the handler or a step) in which the caller runs.
    pub fn scope(&self) -> Result<String> {
        self.check_running()?;
        Ok(self.own_scope().unwrap_or_else(|| ROOT.into()))
    }

    /// Runs the handler, or one try of a step's function.
    pub fn run_in<F: Future>(
        self: &Arc<Self>,
        key: &str,
        work: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        // The first operations in `work` begin in the same order in every replay. Mark them as
        // anchored, which tells a replay that it can safely match them to their saved results by
        // position.
        self.state.lock().anchor();
        let work = HANDLER_TASK_ID.scope(self.id().to_owned(), work);
        TASK_FORMAT.scope(
            self.oldest_format(),
            SHORTENING_LISTENER.scope(
                self.clone(),
                CURRENT_SCOPE.scope((self.clone(), key.to_owned()), work),
            ),
        )
    }

    pub fn oldest_format(&self) -> Option<OldFormat> {
        self.state.lock().replay.records.oldest_format
    }

    pub async fn write(&self, part: Value) -> Result {
        let scope = self.scope()?;
        let going_on = self.state.lock().replay.go_on_with_write(&scope);
        self.go_on(&scope, going_on).await?;

        match self.write_in(&scope, part.into()).await {
            // The write came from a spawned Tokio task or from another task's handler. Such code
            // often ignores the result, and the output would then be lost silently. Fail the whole
            // task instead.
            Err(error) if error.is_fatal() && self.own_scope().is_none() => {
                Err(self.fail_with(Error::fatal(format!(
                    "{error}. Code that you start with `tokio::spawn` or in a new thread runs outside the \
                     current step, and so does a callback that another task calls. To write output as part of the \
                     step, use join! or task.run_blocking() instead"
                ))))
            }
            written => written,
        }
    }

    pub async fn write_in(&self, scope: &str, part: Part) -> Result {
        self.change(|state| {
            self.check_awaited()
                .and_then(|()| state.replay.write(scope, part))
        })?;
        // Yield now and then, because a handler that awaits nothing else could not be cancelled.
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

    /// Returns once the commit with this number is stored. `key` is the operation that waits.
    pub async fn until_stored(&self, key: &str, number: u64) -> Result {
        self.change(|state| state.committing.push_back((number, key.to_owned())));
        self.until_woken(key, |state| {
            (state.replay.outbox.stored_commits >= number).then_some(())
        })
        .await
    }

    /// Lets a scope go on. If readers must first discard output, the task is parked for a moment,
    /// without using a try.
    ///
    /// `key` is the scope, or the operation with which the scope goes on.
    pub async fn go_on(&self, key: &str, going_on: GoingOn) -> Result {
        if going_on == GoingOn::AtOnce {
            return Ok(());
        }
        if !self.state.lock().replay.is_open(key) {
            return Err(self.park_for(0));
        }

        // The task is parked once the running steps of other branches have finished. In a race, a
        // rival's timer must not win just because of that pause.
        let until = self.now_ms();
        self.change(|state| {
            let since = state.replay.scope(key).started_ms;
            if let Some(operation) = state.replay.races.get_mut(key) {
                let at = operation.position(until).time;
                operation.backoff = Some(StepBackoff { at, until, since });
            }
        });
        self.wait_for_new_claim(key, until).await?;

        if let Some(operation) = self.state.lock().replay.races.get_mut(key) {
            operation.backoff = None;
        }
        Ok(())
    }

    /// Adds the fields that identify this attempt to a request.
    pub fn with_claim(&self, mut fields: Value) -> Value {
        fields["task_id"] = self.id().into();
        fields["attempt"] = self.number().into();
        fields
    }

    pub async fn send(&self, action: &str, fields: Value) -> Result {
        self.send_encoded(action, self.with_claim(fields).to_string())
            .await
    }

    pub async fn send_encoded(&self, action: &str, payload: String) -> Result {
        self.stop_if_claim_lost(self.channel.send_action(self.id(), action, payload).await)
    }

    /// Checks the response to a request that this attempt sent. If the error shows that this worker
    /// no longer holds the task, this ends the attempt and returns a default value. Any other
    /// response is returned unchanged.
    pub fn stop_if_claim_lost<T: Default>(&self, response: Result<T>) -> Result<T> {
        let Some(reason) = response.as_ref().err().and_then(StopReason::from_error) else {
            return response;
        };
        self.lose(reason);
        Ok(T::default())
    }
}

/// Returns what must be added to this machine's clock to get the server's time. Call this as soon as
/// the task has arrived.
fn clock_offset_ms(task: &AssignedTask, lead_ms: u64) -> i64 {
    let Some(assigned_ms) = parse_timestamp_ms(&task.updated_at) else {
        return 0;
    };

    // The task left the server some time ago, so it proves only how far this machine is behind.
    let behind_ms = assigned_ms.cast_signed() - now_ms().cast_signed();
    let offset_ms = behind_ms.max(-lead_ms.cast_signed());
    if offset_ms.unsigned_abs() < SKEW_MS_MIN {
        0
    } else {
        offset_ms
    }
}

/// Returns the error that an operation gets after its attempt has ended.
pub fn ended() -> Error {
    Error::coded("claim_lost", "the task was cancelled or parked")
}

impl ShorteningListener for Attempt {
    fn on_shortened_list(&self) {
        self.warn(WarningCode::HistoryShortened, None);
    }

    fn on_unloaded_file(&self) {
        let wants_file_references = self.state.lock().wants_file_references;
        if !wants_file_references {
            self.on_shortened_list();
        }
    }
}

#[cfg(test)]
mod tests;
