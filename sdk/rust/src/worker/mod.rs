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
mod cleanup;
mod consumer;
mod contenders;
mod deals;
mod environment;
mod events;
mod failures;
mod fleet;
mod handover;
mod inboxes;
mod language;
mod logging;
mod logs;
mod map;
mod meters;
mod middleware;
mod namesakes;
mod negotiations;
mod offers;
mod operation;
mod options;
mod outbox;
mod outcomes;
mod probe;
mod process;
mod question;
mod race;
mod raw;
mod records;
mod registration;
mod replay;
mod rivals;
mod scope;
mod serving;
mod signing;
mod started;
mod state;
mod steps;
mod stopping;
mod streaming;
mod supervisor;
mod task;
mod turn_states;
mod uploads;
mod votes;
pub(crate) mod waits;

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

pub use self::background::{Post, ScheduledBy, Start};
pub use self::call::Call;
pub use self::cleanup::{Cleanup, Defer, Outcome};
pub use self::deals::Negotiate;
pub use self::events::{Event, Receive};
pub use self::logging::{TaskLogger, log_to_task};
pub use self::map::{Map, MapResult};
use self::middleware::Middleware;
pub use self::middleware::{Invocation, InvocationKind, Next};
pub use self::options::HandlerOptions;
pub use self::question::Question;
pub use self::race::Race;
#[doc(hidden)]
pub use self::raw::RawClaim;
use self::registration::Entry;
pub use self::steps::Step;
pub use self::stopping::StopReason;
pub use self::task::Task;
pub use self::votes::Vote;
pub use self::waits::Messages;
use crate::Log;
use crate::client::api::Api;
use crate::error::{Error, Result};
use crate::key::KeyFn;
use crate::settings;
use crate::signals::Signals;
use crate::task_type::{TaskType, decode_input};

const KEY_NAME: &str = "MUSTER_KEY";

type Handler = Arc<dyn Fn(Task) -> BoxFuture<'static, Result<Value>> + Send + Sync>;

/// Takes tasks from Muster, and runs their handlers.
#[must_use = "a worker does nothing until it is run"]
pub struct Worker {
    api: Arc<Api>,
    handlers: Vec<Entry>,
    middleware: Vec<Middleware>,
    name: Option<String>,
    probe_port: Option<u16>,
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
            middleware: Vec::new(),
            name: None,
            probe_port: None,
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

    /// The name that attempts and the console show, and that [sticky](HandlerOptions::sticky) tasks return to.
    /// The default is `MUSTER_WORKER_NAME`, or else `host:pid`.
    pub fn name(self, name: &str) -> Self {
        Self { name: Some(name.to_owned()), ..self }
    }

    /// Answers HTTP health probes on this port with 200 or 503. The default is `MUSTER_PROBE_PORT`, or else no probes.
    ///
    /// `/live` fails once the Tokio runtime has been blocked for five seconds. `/ready` also fails while the worker is
    /// disconnected or draining. The worker listens on all interfaces, unless `MUSTER_PROBE_HOST` names one.
    pub fn probe_port(self, port: u16) -> Self {
        Self { probe_port: Some(port), ..self }
    }

    /// Wraps each run of a handler and each try of its steps. The middleware that was added first is the outermost.
    ///
    /// ```no_run
    /// # fn main() -> muster_agents::Result {
    /// let worker = muster_agents::Worker::from_env()?.middleware(async |call, next| {
    ///     next.await.inspect_err(|error| eprintln!("{} {} failed: {error}", call.kind, call.name))
    /// });
    /// # Ok(()) }
    /// ```
    ///
    /// Replayed steps do not call it. When a task is parked or stopped, the middleware is dropped with the handler and sees
    /// no error. A panic is an error of the handler. A span or task-local value that you put around a handler's `next` also
    /// covers its steps, but one around a step's `next` is not visible to that step's code.
    pub fn middleware<F>(mut self, middleware: impl Fn(Invocation, Next) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Value>> + Send + 'static,
    {
        self.middleware.push(Arc::new(move |call, next| Box::pin(middleware(call, next))));
        self
    }

    /// How long running steps may take once the worker is stopped. The default is 25 s, and `MUSTER_DRAIN_SECONDS` overrides
    /// this option. A draining worker hands each task over before its next step, and releases the rest after this time.
    pub fn drain_timeout(self, drain_timeout: Duration) -> Self {
        Self { drain_timeout, ..self }
    }

    /// Where its log goes instead of standard error.
    pub fn log(self, log: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { log: Arc::new(log), ..self }
    }

    /// Serves until SIGTERM or Ctrl-C, or until Muster refuses it. A second signal releases its tasks at once.
    pub async fn run(self) -> Result {
        let signals = Signals::listen()?;
        let _on_drop = self.release.clone().drop_guard();
        let drain = self.release.child_token();
        self.start(drain, Some(signals))?.await?
    }

    /// Like [`Self::run`], but until `shutdown` returns. Dropping the future releases its tasks.
    pub async fn serve(self, shutdown: impl Future<Output = ()>) -> Result {
        let _on_drop = self.release.clone().drop_guard();
        let drain = self.release.child_token();
        let mut ended = self.start(drain.clone(), None)?;
        tokio::select! {
            ended = &mut ended => return ended?,
            () = shutdown => drain.cancel(),
        }
        ended.await?
    }

    /// The record of the key's agent.
    pub async fn agent(&self) -> Result<Value> {
        self.api.get("/api/v1/agents/me").await.map_err(with_advice)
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
