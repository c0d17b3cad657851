//! Serves capabilities: takes their tasks, streams the answers, and continues after waits and restarts.
//!
//! ```no_run
//! use muster_agents::{Result, Worker, worker::Task};
//!
//! async fn support(task: Task) -> Result {
//!     let notes = task.call("research", task.text()).await?;
//!     if task.approve("Refund 40 EUR?").id("refund").to("owner").await? {
//!         task.step("pay", || async { Ok(40) }).await?;
//!     }
//!     task.write(format!("We found {notes}.")).await
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result {
//!     Worker::from_env()?.task("support", 20, support).run().await
//! }
//! ```

mod attempt;
mod background;
mod bargaining;
mod call;
mod charges;
mod checkpoint;
mod child_parts;
mod children;
mod consumer;
mod contenders;
mod deals;
mod events;
mod failures;
mod fleet;
mod inboxes;
mod language;
mod logging;
mod logs;
mod map;
mod meters;
mod namesakes;
mod negotiations;
mod offers;
mod operation;
mod options;
mod outbox;
mod outcomes;
mod question;
mod race;
mod raw;
mod records;
mod registration;
mod replay;
mod rivals;
mod scope;
mod signing;
mod started;
mod state;
mod steps;
mod streaming;
mod supervisor;
mod task;
mod turn_states;
mod uploads;
mod votes;
pub(crate) mod waits;

use std::io::Write;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all, try_join_all};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub use self::background::{Post, ScheduledBy, Start};
pub use self::call::Call;
use self::consumer::Consumer;
pub use self::deals::Negotiate;
pub use self::events::{Event, Receive};
pub use self::logging::{TaskLogger, log_to_task};
pub use self::map::{Map, MapResult};
pub use self::options::HandlerOptions;
pub use self::question::Question;
pub use self::race::Race;
#[doc(hidden)]
pub use self::raw::RawClaim;
use self::registration::{Entry, expand, register};
use self::signing::OwnAgent;
pub use self::steps::Step;
pub use self::task::Task;
pub use self::votes::Vote;
pub use self::waits::Messages;
use crate::Log;
use crate::client::api::Api;
use crate::client::channel::Channel;
use crate::error::{Error, Result};
use crate::key::KeyFn;
use crate::settings;
use crate::signals::Signals;
use crate::task_type::{TaskType, decode_input};

const KEY_NAME: &str = "MUSTER_KEY";
/// The server's limit for one connection.
const SLOTS_MAX: usize = 100;
const RELEASE_WITHIN: Duration = Duration::from_secs(3);

type Handler = Arc<dyn Fn(Task) -> BoxFuture<'static, Result<Value>> + Send + Sync>;

/// Takes tasks from Muster, and runs their handlers.
#[must_use = "a worker does nothing until it is run"]
pub struct Worker {
    api: Arc<Api>,
    handlers: Vec<Entry>,
    signing_key: Option<String>,
    drain_timeout: Duration,
    log: Log,
    /// Once cancelled, running tasks are released without waiting for them.
    release: CancellationToken,
}

impl Worker {
    /// A worker with an agent's key.
    pub fn new(url: &str, key: &str) -> Result<Self> {
        Ok(Self::of(Api::new(url, key, KEY_NAME)?))
    }

    /// A worker whose key changes. `key` is called for each request and connection, and again if Muster refuses it.
    pub fn with_key_fn<F>(url: &str, key: impl Fn() -> F + Send + Sync + 'static) -> Result<Self>
    where
        F: Future<Output = Result<String>> + Send + 'static,
    {
        Ok(Self::of(Api::with_key_fn(url, KeyFn::new(key))?))
    }

    fn of(api: Arc<Api>) -> Self {
        Self {
            api,
            handlers: Vec::new(),
            signing_key: None,
            drain_timeout: Duration::from_secs(25),
            log: Arc::new(|line| drop(writeln!(std::io::stderr(), "{line}"))),
            release: CancellationToken::new(),
        }
    }

    /// Uses `MUSTER_URL` and `MUSTER_KEY`, from the environment or `./.env`.
    pub fn from_env() -> Result<Self> {
        Self::new(&settings::url(), &settings::key(KEY_NAME)?)
    }

    /// Adds the handler of a capability, which runs up to `slots` tasks at once.
    pub fn task<T, F>(
        self,
        capability: &str,
        slots: usize,
        handler: impl Fn(Task) -> F + Send + Sync + 'static,
    ) -> Self
    where
        T: Serialize,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        self.task_with(capability, HandlerOptions::slots(slots), handler)
    }

    /// Like [`Self::task`], with options such as a version, a timeout or a price.
    pub fn task_with<T, F>(
        mut self,
        capability: &str,
        options: HandlerOptions,
        handler: impl Fn(Task) -> F + Send + Sync + 'static,
    ) -> Self
    where
        T: Serialize,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let handler: Handler = Arc::new(move |task| {
            let running = handler(task);
            let not_json = |error| Error::fatal(format!("the handler's result must be JSON: {error}"));
            Box::pin(async move { serde_json::to_value(running.await?).map_err(not_json) })
        });
        self.handlers.push((capability.to_owned(), options, handler));
        self
    }

    /// Like [`Self::task_with`], for a handler that gets its input as a type. Another input fails the task without a retry.
    pub fn typed_task<Input, Output, F>(
        self,
        task_type: TaskType<Input, Output>,
        options: HandlerOptions,
        handler: impl Fn(Task, Input) -> F + Send + Sync + 'static,
    ) -> Self
    where
        Input: DeserializeOwned,
        Output: Serialize,
        F: Future<Output = Result<Output>> + Send + 'static,
    {
        self.task_with(task_type.capability, options, move |task| {
            let running = decode_input(task.input()).map(|input| handler(task, input));
            async move { running?.await }
        })
    }

    /// Adds the handler for messages of a type. Each message becomes a task for one process, with the payload as its input.
    /// Completing that task acknowledges the message, and its final failure rejects the message.
    ///
    /// Two types are special:
    ///
    /// * For `"vote"`, [`Task::text`] is a team's question. Return one of [`Task::options`], or `None` to abstain.
    /// * For `"offer"`, the input has a buyer's `amount` and `terms`, and the `price` that accepting would sign. Return `true`
    ///   to accept, an amount to counter, or `false` to reject. This needs a [signing key](Self::signing_key).
    pub fn on<T, F>(
        self,
        kind: &str,
        slots: usize,
        handler: impl Fn(Task) -> F + Send + Sync + 'static,
    ) -> Self
    where
        T: Serialize,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        self.on_with(kind, HandlerOptions::slots(slots), handler)
    }

    /// Like [`Self::on`], with a version or a timeout.
    pub fn on_with<T, F>(
        self,
        kind: &str,
        options: HandlerOptions,
        handler: impl Fn(Task) -> F + Send + Sync + 'static,
    ) -> Self
    where
        T: Serialize,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        self.task_with(&format!("on:{kind}"), HandlerOptions { is_trigger: true, ..options }, handler)
    }

    /// The Ed25519 seed that signs offers: 32 bytes as base64 or hex. The default is `MUSTER_SIGNING_KEY`, from the environment
    /// or `./.env`. If the agent has no public key yet, the worker registers this one's.
    pub fn signing_key(self, seed: &str) -> Self {
        Self { signing_key: Some(seed.to_owned()), ..self }
    }

    /// How long running tasks may take once the worker is stopped, before they are released; 25 s by default.
    pub fn drain_timeout(self, drain_timeout: Duration) -> Self {
        Self { drain_timeout, ..self }
    }

    /// Where its log goes instead of standard error.
    pub fn log(self, log: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { log: Arc::new(log), ..self }
    }

    /// Serves until SIGTERM or Ctrl-C, or until Muster refuses it. A second signal releases its tasks at once.
    pub async fn run(self) -> Result {
        let mut signals = Signals::listen()?;
        let release = self.release.clone();
        self.serve(async move {
            signals.next().await;
            tokio::spawn(async move {
                release.run_until_cancelled(signals.next()).await;
                release.cancel();
            });
        })
        .await
    }

    /// Like [`Self::run`], but until `shutdown` returns. Dropping the future releases its tasks.
    pub async fn serve(self, shutdown: impl Future<Output = ()>) -> Result {
        let _on_drop = self.release.clone().drop_guard();
        let drain = self.release.child_token();
        let mut ended = self.start(drain.clone())?;
        tokio::select! {
            ended = &mut ended => return ended?,
            () = shutdown => drain.cancel(),
        }
        ended.await?
    }

    /// The connections have a thread of their own, so that a handler which blocks keeps its claim.
    fn start(self, drain: CancellationToken) -> Result<oneshot::Receiver<Result>> {
        let (sender, ended) = oneshot::channel();
        let work = self.work(Handle::current(), drain);
        std::thread::Builder::new().name("muster-worker".into()).spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().build().map_err(Error::new);
            let _unless_dropped = sender.send(runtime.and_then(|runtime| runtime.block_on(work)));
        })?;
        Ok(ended)
    }

    async fn work(self, runtime: Handle, drain: CancellationToken) -> Result {
        let entries = self.handlers.iter().map(expand).collect::<Result<Vec<_>>>()?.concat();
        let registering = Box::pin(register(&self.api, &entries, self.signing_key.clone()));
        let Some(agent) = drain.run_until_cancelled(registering).await else { return Ok(()) };
        let consumers = self.consumers(&entries, &Arc::new(agent.map_err(with_advice)?), &runtime);
        let until_drained = async {
            drain.run_until_cancelled(self.report_start(&consumers)).await;
            drain.cancelled().await;
            let mut drained = pin!(try_join_all(consumers.iter().map(|consumer| consumer.drain())));
            if let Some(Ok(drained)) =
                self.release.run_until_cancelled(timeout(self.drain_timeout, &mut drained)).await
            {
                return drained;
            }
            consumers.iter().for_each(|consumer| consumer.release_all());
            timeout(RELEASE_WITHIN, drained).await.unwrap_or(Ok(Vec::new()))
        };
        tokio::select! {
            refused = try_join_all(consumers.iter().map(Consumer::run)) => refused.map(drop),
            drained = until_drained => drained.map(drop),
        }
    }

    fn capabilities(&self) -> Vec<&str> {
        self.handlers.iter().map(|(capability, ..)| capability.as_str()).collect()
    }

    /// The record of the key's agent.
    pub async fn agent(&self) -> Result<Value> {
        self.api.get("/api/v1/agents/me").await.map_err(with_advice)
    }

    fn consumers(&self, entries: &[Entry], agent: &Arc<OwnAgent>, runtime: &Handle) -> Vec<Arc<Consumer>> {
        let mut consumers = Vec::new();
        for (capability, options, handler) in entries {
            for first in (0..options.slots).step_by(SLOTS_MAX) {
                consumers.push(Arc::new(Consumer {
                    channel: Arc::new(Channel::new(self.api.clone(), &agent.id)),
                    agent: agent.clone(),
                    capability: capability.clone(),
                    handler: handler.clone(),
                    options: options.clone(),
                    runtime: runtime.clone(),
                    slots: SLOTS_MAX.min(options.slots - first).into(),
                    attempts: watch::Sender::default(),
                    log: self.log.clone(),
                }));
            }
        }
        consumers
    }

    async fn report_start(&self, consumers: &[Arc<Consumer>]) {
        join_all(consumers.iter().map(|consumer| consumer.channel.ready())).await;
        (self.log)(&format!("Serving {} for {}", self.capabilities().join(", "), self.api.url));
    }
}

fn with_advice(error: Error) -> Error {
    let advice = "Set MUSTER_KEY to an agent's key with all scopes, such as the one from `muster init`.";
    if matches!(error.code(), Some("not_found" | "forbidden")) {
        Error::coded("forbidden", advice)
    } else {
        error
    }
}
