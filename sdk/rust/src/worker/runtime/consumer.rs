//! Receives tasks from the server for one handler, and runs an attempt for each task.
//!
//! A consumer has its own connection. It tells the server how many tasks it can run at once (its
//! *slots*), and passes the server's notifications on to the running attempts.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use http::Method;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::middleware::{self, Invocation, InvocationKind};
use super::options::HandlerOptions;
use super::process::{UNWIND_WITHIN, WorkerProcess};
use super::slots::Slots;
use super::stop_reports::{report_stopped, report_stopping};
use super::supervisor::Supervisor;
use crate::client::transport::api::Backoff;
use crate::client::transport::channel::Channel;
use crate::error::{Error, Result, catch_panic};
use crate::json::{into_record, object_or_default, or_default, take_field, view};
use crate::time::{milliseconds, now_ms, parse_timestamp_ms};
use crate::worker::attempt::assignment::{Assignment, SavedProgress};
use crate::worker::attempt::children::ChildTask;
use crate::worker::attempt::handle::{Attempt, WorkerServices};
use crate::worker::attempt::interruptions::{must_outlive, outlive, poll_handler};
use crate::worker::attempt::signing::WorkerAgent;
use crate::worker::attempt::state::AttemptState;
use crate::worker::attempt::stop_reason::StopReason;
use crate::worker::operations::usage::check_budget;
use crate::worker::replay::records::ROOT;
use crate::worker::task::cleanup::log_if_cleanup_has_moved;
use crate::worker::task::handle::{Handler, Task};

/// During shutdown, a worker with no tasks left waits at most this long for the server's reply.
const IDLE_EXIT_WITHIN: Duration = Duration::from_secs(1);
/// A worker that exits without a connection waits at most this long to release its unread tasks.
const RELEASE_UNREAD_WITHIN: Duration = Duration::from_secs(1);
/// Returns the tasks that the server assigned to a connection, but that the worker never received.
const RELEASE_PATH: &str = "/api/v1/unbegun-work";

/// The payload of `work.ready`, with which a worker offers its slots.
#[derive(Serialize)]
struct SlotOffer<'a> {
    slots: usize,
    capabilities: [&'a str; 1],
    name: &'a str,
    process_id: &'a str,
    /// How long the server reserves a task for this worker, if the worker has run that task before.
    /// The field is null if tasks may go to any worker at once. It is omitted while the worker
    /// takes no tasks.
    #[serde(skip_serializing_if = "Option::is_none")]
    sticky_ms: Option<Option<u64>>,
    /// The handler versions whose step records this handler can replay. The field is omitted for a
    /// *raw* handler, which belongs to `muster connect` and does not use step records.
    #[serde(skip_serializing_if = "Option::is_none")]
    records: Option<RecordVersions<'a>>,
    /// The attempts that the worker is still running. If the server has assigned this worker a task
    /// that is not in this list, the server puts that task back in the queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    holding: Option<Vec<Value>>,
    /// The ids of the parked tasks that the worker keeps. They are listed together with `holding`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    keeping: Vec<String>,
}

#[derive(Serialize)]
struct RecordVersions<'a> {
    version: Option<u32>,
    continues: &'a [u32],
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    strict: bool,
    /// Promises the reports of the `stop_reports` module.
    reports_stops: bool,
}

/// The server's reply to `work.ready`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ReadyReply {
    /// The ids of the tasks that this worker reported as running, but that the server has taken
    /// away from it.
    #[serde(deserialize_with = "or_default")]
    lost: Vec<String>,
    /// The reason why each of those tasks was lost, by task id.
    #[serde(deserialize_with = "or_default")]
    reasons: HashMap<String, String>,
    /// The ids of the tasks that the worker must no longer keep.
    #[serde(deserialize_with = "or_default")]
    dropped: Vec<String>,
    /// The server's time.
    #[serde(deserialize_with = "or_default")]
    now: String,
    /// The server's id for this connection.
    #[serde(deserialize_with = "or_default")]
    connection: String,
}

/// The payload of `task.revoked`, `task.answered` or `task.event`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct TaskNotification<'a> {
    #[serde(deserialize_with = "or_default")]
    task_id: &'a str,
    /// The number of the attempt that was revoked.
    #[serde(deserialize_with = "or_default")]
    attempt: u64,
    /// The reason why the attempt was revoked.
    #[serde(deserialize_with = "or_default")]
    reason: &'a str,
    /// The id of the question that was answered.
    #[serde(deserialize_with = "or_default")]
    question: &'a str,
    answer: Value,
    #[serde(deserialize_with = "or_default")]
    answered_at: &'a str,
    /// The name of the external event that arrived.
    #[serde(deserialize_with = "or_default")]
    name: Option<&'a str>,
}

/// The payload of `new_message`. If the message is user input for a running task, the payload
/// includes that task's id.
#[derive(Default, Deserialize)]
#[serde(default)]
struct MessageNotification<'a> {
    #[serde(borrow, deserialize_with = "object_or_default")]
    payload: TaskNotification<'a>,
}

pub struct Consumer {
    pub channel: Arc<Channel>,
    pub agent: Arc<WorkerAgent>,
    pub capability: String,
    pub handler: Handler,
    pub options: HandlerOptions,
    pub process: Arc<WorkerProcess>,
    pub slots: Slots,
    /// How far this machine's clock is known to be ahead of the server's.
    pub clock_lead_ms: AtomicU64,
    /// The server's id for the latest connection.
    pub connection_id: Mutex<Option<String>>,
}

impl Consumer {
    /// Keeps the connection open. Returns only if the server rejects the worker, or was never
    /// reachable.
    pub async fn run(self: &Arc<Self>) -> Result {
        let mut backoff = Backoff::default();
        let mut has_joined = false;
        let mut logged = None;
        loop {
            let mut has_rejoined = false;
            let on_join = async { self.offer_slots().await.map(|()| has_rejoined = true) };
            let error = self
                .channel
                .connect(on_join, &|event, payload| self.on_event(event, payload))
                .await;

            if has_rejoined {
                (self.process.log)("the connection to Muster was lost; reconnecting");
                backoff = Backoff::default();
                has_joined = true;
                logged = None;
            } else if has_joined && error.is_retryable() && logged.as_ref() != Some(&error) {
                (self.process.log)(&error.to_string());
                logged = Some(error.clone());
            }

            if has_joined && error.is_retryable() {
                backoff.pause(&error).await;
            } else {
                backoff.pause_or_fail(error, false).await?;
            }
        }
    }

    /// Stops taking tasks while the program's Tokio runtime is blocked, and resumes afterwards.
    /// Returns only if the server rejects an update of the slots.
    pub async fn follow_health(&self) -> Result {
        let mut is_blocked = self.process.is_blocked.subscribe();
        loop {
            is_blocked.changed().await?;
            self.update_offer().await?;
            if *is_blocked.borrow() {
                // Release the tasks whose handlers have not started, because they cannot run while
                // the runtime is blocked. This does not count as a failed try.
                for attempt in self.slots.attempts.borrow().iter() {
                    if !attempt.begun.is_cancelled() {
                        attempt.stop(StopReason::Lost);
                    }
                }
            }
        }
    }

    /// Notifies the server that the worker is draining, and returns when the worker holds no task.
    pub async fn drain(&self) -> Result {
        if self.slots.attempts.borrow().is_empty() && !*self.channel.is_ready.borrow() {
            return Ok(());
        }

        let sign_off = async {
            self.update_offer().await?;
            // An assignment may already be in flight.
            sleep(Duration::from_millis(200)).await;
            self.slots
                .attempts
                .subscribe()
                .wait_for(Vec::is_empty)
                .await?;
            self.channel
                .push("work.ready", &self.offer(Some(Vec::new())))
                .await
        };

        tokio::select! {
            signed_off = sign_off => signed_off,
            idle = self.stay_idle() => idle,
        }
    }

    async fn stay_idle(&self) -> Result {
        let mut attempts = self.slots.attempts.subscribe();
        loop {
            attempts.wait_for(Vec::is_empty).await?;
            if timeout(IDLE_EXIT_WITHIN, attempts.changed()).await.is_err() {
                return Ok(());
            }
        }
    }

    pub fn release_all(&self) {
        for attempt in self.slots.attempts.borrow().iter() {
            let replay = &mut attempt.state.lock().replay;
            if !attempt.ended.is_cancelled() {
                replay.stop_race_clocks();
                attempt.stop(StopReason::Shutdown);
            }
        }
    }

    /// Call this when the worker exits. If the connection is down, the server may have assigned
    /// tasks that never arrived. This returns such tasks to the queue without using a try.
    pub async fn release_unread(&self) {
        if *self.channel.is_ready.borrow() {
            return;
        }
        let Some(connection_id) = self.connection_id.lock().clone() else {
            return;
        };

        let mut attempts = self.slots.attempts.borrow().clone();
        attempts.retain(|attempt| attempt.begun.is_cancelled());
        let request = release_request(&connection_id, &attempts);
        let api = &self.channel.api;
        // If the request fails, the server releases the tasks after their claims have expired.
        let releasing = api.request_once(Method::POST, RELEASE_PATH, &request);
        let _ = timeout(RELEASE_UNREAD_WITHIN, releasing).await;
    }

    /// Returns whether this worker cannot take another task now.
    pub fn needs_slot(&self) -> bool {
        !self.process.takes_tasks() || self.slots.are_full()
    }

    /// Returns the payload of `work.ready` for the worker's current state.
    fn offer(&self, holding: Option<Vec<Value>>) -> String {
        let options = &self.options;
        let mut offer = SlotOffer {
            slots: 0,
            capabilities: [&self.capability],
            name: &self.process.name,
            process_id: &self.process.id,
            sticky_ms: None,
            records: None,
            keeping: Vec::new(),
            holding,
        };

        if offer.holding.is_some() {
            offer.keeping = self.slots.kept_task_ids();
        }
        if self.process.takes_tasks() {
            offer.slots = self.slots.count;
            offer.sticky_ms = Some(options.sticky.map(milliseconds));
        }
        if !options.is_raw {
            offer.records = Some(RecordVersions {
                version: options.version,
                continues: &options.continues,
                strict: self.process.is_strict,
                reports_stops: true,
            });
        }

        json!(offer).to_string()
    }

    /// Tells the server how many tasks this worker can take, and retries on failure. The payload is
    /// rebuilt for each try, so that a late retry cannot overwrite newer values with old ones.
    async fn update_offer(&self) -> Result {
        let mut backoff = Backoff::default();
        loop {
            self.channel.ready().await;
            match self
                .channel
                .push_once("work.ready", &self.offer(None))
                .await
            {
                Err(error) if error.is_retryable() => backoff.pause(&error).await,
                reply => return reply.map(drop),
            }
        }
    }

    /// Returns the request fields that hold an attempt's *testimony*, which names the latest data
    /// that the attempt knows the server has stored. After a database failover, the server checks
    /// that this data still exists.
    ///
    /// A raw handler has no testimony. It sends its own requests, so the worker does not know what
    /// the server has stored for it.
    fn testimony(&self, attempt: &Attempt) -> Value {
        if self.options.is_raw {
            return json!({});
        }
        json!({ "seen": attempt.state.lock().seen })
    }

    /// Sends the testimony of each attempt, which the server asks for after a database failover. If
    /// the database has lost data that an attempt names, the server takes the task away from that
    /// attempt.
    fn testify(&self) {
        for attempt in self.slots.attempts.borrow().iter().cloned() {
            if attempt.needs_claim() {
                continue;
            }

            let fields = self.testimony(&attempt);
            tokio::spawn(async move {
                let renewal = attempt.send("renew", fields);
                let _ = attempt.ended.run_until_cancelled(renewal).await;
            });
        }
    }

    async fn offer_slots(&self) -> Result {
        let attempts = self.slots.attempts.borrow().clone();
        let holding = attempts
            .iter()
            .map(|attempt| attempt.with_claim(self.testimony(attempt)));

        let sent_ms = now_ms();
        let reply = self
            .channel
            .push_once("work.ready", &self.offer(Some(holding.collect())))
            .await?;
        let reply: ReadyReply = into_record(reply);
        let server_ms = parse_timestamp_ms(&reply.now).unwrap_or(sent_ms);
        self.clock_lead_ms
            .store(sent_ms.saturating_sub(server_ms), Ordering::Relaxed);

        for attempt in reply
            .dropped
            .iter()
            .flat_map(|id| self.slots.attempts_at(id))
        {
            if attempt.needs_claim() {
                attempt.lose(StopReason::Lost);
            }
        }

        // The server may have assigned tasks to the previous connection that never arrived.
        let previous_id = self.connection_id.lock().replace(reply.connection);
        if let Some(previous_id) = previous_id {
            let request = release_request(&previous_id, &self.slots.attempts.borrow());
            let api = self.channel.api.clone();
            tokio::spawn(async move { drop(api.post(RELEASE_PATH, &request).await) });
        }

        for attempt in attempts {
            // Notifications may have been missed while the worker was disconnected.
            attempt.change(|state| {
                state.outcomes.message_notifications += 1;
                state.notify_event_receivers(None);
                state.outcomes.refresh_soon();
            });

            // The server may have parked a task although its reply to the release was lost.
            if reply.lost.contains(&attempt.task.id) && !attempt.state.lock().is_frozen() {
                let reason = reply.reasons.get(attempt.id()).map_or("", String::as_str);
                attempt.lose(StopReason::from_revocation(reason));
            }
        }

        Ok(())
    }

    fn on_event(self: &Arc<Self>, event: &str, mut payload: Value) {
        match event {
            "task.assigned" => match Assignment::parse(payload) {
                Ok(assignment) => self.take_claim(assignment),
                Err(error) => (self.process.log)(&format!("cannot read an assigned task: {error}")),
            },
            "task.revoked" => {
                let revoked: TaskNotification<'_> = view(&payload);
                self.revoke(
                    revoked.task_id,
                    revoked.attempt,
                    StopReason::from_revocation(revoked.reason),
                );
            }
            "work.verify" => self.testify(),
            "task.answered" => {
                let answered: TaskNotification<'_> = view(&payload);
                self.announce(answered.task_id, |state| {
                    state.answered(
                        answered.question,
                        answered.answer.clone(),
                        answered.answered_at,
                    );
                });
            }
            "task.event" => {
                let arrived: TaskNotification<'_> = view(&payload);
                self.announce(arrived.task_id, |state| {
                    state.notify_event_receivers(arrived.name)
                });
            }
            "task.completed" | "task.failed" | "task.cancelled" => {
                // An event that cannot be parsed is ignored. The parent task still gets the child's
                // result, because the server includes it when the parent is next assigned to a
                // worker.
                if let Ok(child) = ChildTask::deserialize(take_field(&mut payload, "task")) {
                    self.announce(&child.parent_task_id, |state| state.child_ended(&child));
                }
            }
            "new_message" => {
                let message: MessageNotification<'_> = view(&payload);
                self.announce(message.payload.task_id, |state| {
                    state.outcomes.message_notifications += 1
                });
            }
            _ => {}
        }
    }

    /// Ends this worker's attempts at a task, up to the attempt with this number.
    fn revoke(&self, task_id: &str, number: u64, reason: StopReason) {
        for attempt in self.slots.attempts_at(task_id) {
            if attempt.number() <= number {
                attempt.lose(reason);
            }
        }
    }

    /// Applies a change to the state of this worker's attempts at a task.
    fn announce(&self, task_id: &str, change: impl Fn(&mut AttemptState)) {
        for attempt in self.slots.attempts_at(task_id) {
            attempt.change(&change);
        }
    }

    /// Continues the attempt that keeps the task, or else starts a new one.
    fn take_claim(self: &Arc<Self>, assignment: Assignment) {
        let Assignment { task, options, .. } = &assignment;
        let mut attempts = self.slots.attempts_at(&task.id).into_iter();
        if let Some(kept) = attempts.find(|attempt| attempt.needs_claim())
            && options.is_kept
        {
            self.slots.add(&kept);
            kept.take_claim(task, options, self.clock_lead_ms.load(Ordering::Relaxed));
        } else {
            self.revoke(&task.id, options.attempt.unwrap_or(0), StopReason::Lost);
            self.start(assignment);
        }
    }

    fn start(self: &Arc<Self>, assignment: Assignment) {
        let Assignment {
            task,
            task_json,
            options,
            saved,
        } = assignment;

        let services = WorkerServices {
            channel: self.channel.clone(),
            agent: self.agent.clone(),
            log: self.process.log.clone(),
            drain: self.process.drain.clone(),
            step_wrapper: middleware::step_wrapper(&self.process.middleware),
            clock_lead_ms: self.clock_lead_ms.load(Ordering::Relaxed),
        };
        let attempt = Arc::new(Attempt::new(services, task, task_json, options));

        if self.options.sticky.is_some() {
            log_if_cleanup_has_moved(&attempt);
        }
        if !self.process.takes_tasks() {
            attempt.stop(StopReason::Shutdown);
        }

        self.slots.add(&attempt);
        let (result, handler) = oneshot::channel();
        self.process
            .handlers
            .spawn(self.clone().run_handler(attempt.clone(), saved, result));

        tokio::spawn(self.clone().supervise(attempt, handler));
    }

    /// Supervises an attempt, and tells the server how the attempt ended and when its steps
    /// stopped.
    async fn supervise(
        self: Arc<Self>,
        attempt: Arc<Attempt>,
        handler: oneshot::Receiver<Result<Value>>,
    ) {
        let supervisor = Supervisor {
            attempt: &attempt,
            process: &self.process,
            slots: &self.slots,
            handler_timeout: self.options.timeout,
            needs_slot: &|| self.needs_slot(),
        };
        // A raw handler has no steps, so the server does not wait for its reports.
        let reports_stops = !self.options.is_raw;

        let mut is_stopping = false;
        let running = Box::pin(supervisor.run(handler));
        if let Some(ended) = attempt.lost.run_until_cancelled(running).await {
            // The server must know about running steps before the task ends and a cleanup starts.
            is_stopping = reports_stops && report_stopping(&attempt).await;
            let finishing = Box::pin(supervisor.finish(ended));
            if let Some(Err(error)) = attempt.lost.run_until_cancelled(finishing).await {
                (attempt.log)(&format!(
                    "task {}: cannot tell the server that the attempt has ended: {error}",
                    attempt.id()
                ));
                // The server still assigns the task to this connection. Releasing the connection's
                // unread tasks would include this task, although its handler has run.
                *self.connection_id.lock() = None;
            }
        }

        let owes_report = is_stopping || (reports_stops && attempt.lost.is_cancelled());
        let _pending_report = owes_report.then(|| self.process.stop_reports.token());
        self.slots.remove(&attempt);

        if owes_report {
            if !is_stopping {
                report_stopping(&attempt).await;
            }
            report_stopped(&attempt).await;
        }
    }

    /// Runs the handler on the program's runtime, and occupies a slot until the handler has exited.
    async fn run_handler(
        self: Arc<Self>,
        attempt: Arc<Attempt>,
        saved: SavedProgress,
        result: oneshot::Sender<Result<Value>>,
    ) {
        let process = &self.process;
        let admission = async {
            // Wait for earlier handlers that were stopped but have not exited. After the time
            // limit, start anyway.
            let _ = timeout(UNWIND_WITHIN, process.await_predecessors(&attempt)).await;
            self.slots.acquire().await
        };
        let mut slot = tokio::select! {
            biased;
            () = attempt.ended.cancelled() => return,
            () = process.drain.cancelled() => return attempt.stop(StopReason::Shutdown),
            slot = admission => slot,
        };

        let handler = catch_panic(call_handler(self.clone(), Task(attempt.clone()), saved));
        #[cfg(feature = "opentelemetry")]
        let handler = crate::trace::in_span(
            attempt.id(),
            &attempt.task.capability,
            &attempt.task_json["metadata"],
            handler,
        );
        let handler = handler.map(|returned| drop(result.send(returned)));
        let handler = AbortOnDropHandle::new(attempt.running.spawn_on(handler, &process.runtime));
        let following = self.slots.follow(&attempt, &mut slot);
        attempt.ended.run_until_cancelled(following).await;
        if must_outlive(&attempt) {
            // `call_handler` drops the handler once the steps with an undo have finished.
            drop(handler.detach());
        } else {
            drop(handler);
        }
        process.unwind(&attempt).await;
    }

    async fn call_with_middleware(&self, task: Task) -> Result<Value> {
        if self.process.middleware.is_empty() {
            return (self.handler)(task).await;
        }
        let call = Invocation {
            kind: InvocationKind::Handler,
            name: self.capability.clone(),
            task: task.clone(),
        };
        let handler = self.handler.clone();
        middleware::wrap(
            &self.process.middleware,
            &call,
            Box::pin(catch_panic(async move { handler(task).await })),
        )
        .await
    }
}

/// Returns the request that releases all tasks of a connection, except those of `attempts`.
fn release_request(connection_id: &str, attempts: &[Arc<Attempt>]) -> Value {
    let holding: Vec<_> = attempts
        .iter()
        .map(|attempt| attempt.with_claim(json!({})))
        .collect();
    json!({ "connection": connection_id, "holding": holding })
}

async fn call_handler(consumer: Arc<Consumer>, task: Task, saved: SavedProgress) -> Result<Value> {
    // The `begun` token is a one-time signal. Cancelling it announces that the handler has started.
    task.0.begun.cancel();
    if let Some(why) = &task.0.task.unreadable {
        return Err(Error::fatal(format!(
            "the task's input cannot be read: {why}"
        )));
    }

    let attempt = task.0.clone();
    if let Err(error) = attempt.load(saved).await {
        (attempt.log)(&format!(
            "task {}: cannot read the step records: {error}",
            attempt.id()
        ));
        attempt.stop(StopReason::Lost);
        return Ok(Value::Null);
    }

    // Check the budget only before the task's first run, when it has no records yet. A replay may
    // get all of its results from records, which costs nothing, so it is not checked here.
    if attempt.state.lock().replay.records.all().is_empty() {
        check_budget(&attempt, ROOT).await?;
    }

    let mut running = pin!(attempt.run_in(ROOT, consumer.call_with_middleware(task)));
    // A replay needs to know whether operations always begin in the same order. They do if the
    // handler waits for nothing else between one operation and the next. To detect this,
    // `anchored_polls` is reset whenever a step or a wait begins or ends, and counts down with each
    // poll of the handler. If the next operation begins before the count reaches 0, the handler did
    // not wait in between.
    let counted = poll_fn(|context| {
        let polled = poll_handler(running.as_mut(), context);
        let polls = &mut attempt.state.lock().anchored_polls;
        *polls = polls.saturating_sub(1);
        if *polls > 0 {
            // Poll again at once, until the count reaches 0. Otherwise the handler could wait a
            // long time for a timer or I/O with the count still above 0. Its next operation would
            // then wrongly seem to follow the previous one directly.
            context.waker().wake_by_ref();
        }
        polled
    });

    tokio::select! {
        // When the attempt ends, the handler's pending operations return errors. Check for the end
        // first, so that the handler is dropped before it can react to those errors.
        biased;
        () = attempt.ended.cancelled() => {}
        outcome = counted => return outcome,
    }
    Box::pin(outlive(&attempt, running)).await;
    Ok(Value::Null)
}
