//! Runs task handlers, streams their output, and resumes tasks after waits and restarts.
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

/// Claims tasks from Muster and runs their handlers.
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
    /// Creates a worker that uses an agent key.
    pub fn new(url: &str, key: &str) -> Result<Self> {
        Ok(Self::of(Api::new(url, key, KEY_NAME)?))
    }

    /// Creates a worker for a key that changes. The worker calls `key` for each request and
    /// connection, and calls it again if the server rejects the key.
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

    /// Creates a worker from `MUSTER_URL` and `MUSTER_KEY`, which are read from the environment or
    /// from `./.env`.
    pub fn from_env() -> Result<Self> {
        Self::new(&settings::url(), &settings::key(KEY_NAME)?)
    }

    /// Registers the handler of a capability. The worker runs up to `slots` tasks of this
    /// capability at the same time.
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
            let not_json = |error| {
                Error::fatal(format!(
                    "the handler's result must be JSON-serializable: {error}"
                ))
            };
            Box::pin(async move { serde_json::to_value(running.await?).map_err(not_json) })
        });
        self.handlers
            .push((capability.to_owned(), options, handler));
        self
    }

    /// Like [`Self::task_with`], but the handler also receives the deserialized input. A task with
    /// an invalid input fails without retrying.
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

    /// Registers the handler for messages of this type.
    ///
    /// Each message runs as a task on one worker, with the payload as its input. The message is
    /// acknowledged if the task completes, and rejected if the task fails after all its tries.
    ///
    /// The special type `"vote"` handles team votes. [`Task::text`] contains the question. Return
    /// one of [`Task::options`], or return `None` to abstain.
    ///
    /// The special type `"offer"` handles price offers, and requires a [signing
    /// key](Self::signing_key). The input contains the buyer's `amount` and `terms`, and the
    /// `price` that applies if you accept. Return `true` to accept, `false` to reject, or an amount
    /// to make a counter-offer.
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
        self.task_with(
            &format!("on:{kind}"),
            HandlerOptions {
                is_trigger: true,
                ..options
            },
            handler,
        )
    }

    /// Sets the Ed25519 seed for signing offers. The seed has 32 bytes, encoded as base64 or hex.
    ///
    /// The default is `MUSTER_SIGNING_KEY` from the environment or from `./.env`. If the agent has
    /// no public key yet, the worker registers the public key of this seed.
    pub fn signing_key(self, seed: &str) -> Self {
        Self {
            signing_key: Some(seed.to_owned()),
            ..self
        }
    }

    /// Sets the name that identifies the worker in attempts and in the console.
    ///
    /// Muster also uses the name to route [sticky](HandlerOptions::sticky) tasks. The default is
    /// `MUSTER_WORKER_NAME`, or `host:pid` if that is not set.
    pub fn name(self, name: &str) -> Self {
        Self {
            name: Some(name.to_owned()),
            ..self
        }
    }

    /// Serves HTTP health probes on this port. The default is `MUSTER_PROBE_PORT`. Without a port,
    /// probes are disabled.
    ///
    /// The probes respond with 200 or 503. `/live` fails after the Tokio runtime has been blocked
    /// for five seconds. `/ready` also fails while the worker is disconnected or shutting down. The
    /// worker listens on all interfaces unless you set `MUSTER_PROBE_HOST`.
    pub fn probe_port(self, port: u16) -> Self {
        Self {
            probe_port: Some(port),
            ..self
        }
    }

    /// Registers a function that wraps every run of a handler and every try of a step. The first
    /// middleware that you register is the outermost.
    ///
    /// ```no_run
    /// # fn main() -> muster_agents::Result {
    /// let worker = muster_agents::Worker::from_env()?.middleware(async |call, next| {
    ///     next.await.inspect_err(|error| eprintln!("{} {} failed: {error}", call.kind, call.name))
    /// });
    /// # Ok(()) }
    /// ```
    ///
    /// Middleware is not called for steps whose results are replayed. When a task is parked or
    /// stopped, the middleware is dropped with the handler and receives no error. A panic is
    /// treated as an error of the handler.
    ///
    /// If you wrap a handler's `next` in a span or a task-local value, the steps of the handler
    /// also see it. If you wrap a step's `next`, the code of that step does not see it.
    pub fn middleware<F>(
        mut self,
        middleware: impl Fn(Invocation, Next) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<Value>> + Send + 'static,
    {
        self.middleware
            .push(Arc::new(move |call, next| Box::pin(middleware(call, next))));
        self
    }

    /// Sets how long the worker waits for running steps during shutdown. The default is 25 seconds.
    /// `MUSTER_DRAIN_SECONDS` overrides this option.
    ///
    /// During shutdown, the worker returns each task to the queue before its next step. After this
    /// time, the worker returns all remaining tasks.
    pub fn drain_timeout(self, drain_timeout: Duration) -> Self {
        Self {
            drain_timeout,
            ..self
        }
    }

    /// Sends the worker's log to this function instead of standard error.
    pub fn log(self, log: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self {
            log: Arc::new(log),
            ..self
        }
    }

    /// Runs the worker until the process receives SIGTERM or Ctrl-C, or until the server rejects
    /// the worker. A second signal immediately returns all tasks to the queue.
    pub async fn run(self) -> Result {
        let signals = Signals::listen()?;
        let _on_drop = self.release.clone().drop_guard();
        let drain = self.release.child_token();
        self.start(drain, Some(signals))?.await?
    }

    /// Like [`Self::run`], but stops when `shutdown` resolves. Dropping the future returns the
    /// worker's tasks to the queue.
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

    /// Returns the agent that the worker's key belongs to.
    pub async fn agent(&self) -> Result<Value> {
        self.api.get("/api/v1/agents/me").await.map_err(with_advice)
    }
}

fn with_advice(error: Error) -> Error {
    let advice = "Set MUSTER_KEY to an agent key that has all scopes, such as the key that `muster init` creates.";
    if matches!(error.code(), Some("not_found" | "forbidden")) {
        Error::coded("forbidden", advice)
    } else {
        error
    }
}
