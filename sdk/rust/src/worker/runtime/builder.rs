//! Defines [`Worker`], with the methods that register handlers and set options. `serving` runs it.
//!
//! Each handler serves one *capability*, which is a named kind of task.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::middleware::{Invocation, Middleware, Next};
use super::options::HandlerOptions;
use super::registration::HandlerEntry;
use crate::client::transport::api::Api;
use crate::error::{Error, Result};
use crate::key::KeyFn;
use crate::worker::task::handle::{Handler, Task};
use crate::{Log, settings};

const KEY_NAME: &str = "MUSTER_KEY";

/// Claims tasks from Muster and runs their handlers.
#[must_use = "a worker does nothing until it is run"]
pub struct Worker {
    pub(crate) api: Arc<Api>,
    pub(crate) handlers: Vec<HandlerEntry>,
    pub(crate) unregistered: Vec<String>,
    pub(crate) middleware: Vec<Middleware>,
    pub(crate) name: Option<String>,
    pub(crate) probe_port: Option<u16>,
    pub(crate) signing_key: Option<String>,
    pub(crate) drain_timeout: Duration,
    pub(crate) is_strict: bool,
    pub(crate) log: Log,
    /// When this token is cancelled, the worker returns its running tasks to the queue without
    /// waiting for their handlers.
    pub(crate) release: CancellationToken,
}

impl Worker {
    /// Creates a worker that uses an agent key.
    pub fn new(url: &str, key: &str) -> Result<Self> {
        Ok(Self::from_api(Api::new(url, key, KEY_NAME)?))
    }

    /// Creates a worker for a key that changes. The worker calls `key` for each request and
    /// connection, and calls it again if the server rejects the key.
    pub fn with_key_fn<F>(url: &str, key: impl Fn() -> F + Send + Sync + 'static) -> Result<Self>
    where
        F: Future<Output = Result<String>> + Send + 'static,
    {
        Ok(Self::from_api(Api::with_key_fn(url, KeyFn::new(key))?))
    }

    fn from_api(api: Arc<Api>) -> Self {
        Self {
            api,
            handlers: Vec::new(),
            unregistered: Vec::new(),
            middleware: Vec::new(),
            name: None,
            probe_port: None,
            signing_key: None,
            drain_timeout: Duration::from_secs(25),
            is_strict: false,
            log: Arc::new(|line| drop(writeln!(std::io::stderr(), "{line}"))),
            release: CancellationToken::new(),
        }
    }

    /// Creates a worker from `MUSTER_URL` and `MUSTER_KEY`, which are read from the environment or
    /// from `./.env`.
    pub fn from_env() -> Result<Self> {
        Self::new(&settings::url()?, &settings::key(KEY_NAME)?)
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
        self.handlers.push(HandlerEntry {
            name: capability.to_owned(),
            options,
            handler,
        });
        self
    }

    /// Registers the handler for messages of this type.
    ///
    /// Each message runs as a task on one worker, with the payload as its input. The message is
    /// acknowledged if the task completes, and rejected if the task fails after all its tries.
    ///
    /// The type `"direct"` handles the direct messages that other agents send through realtime
    /// channels. With [`HandlerOptions::peers`], it also handles those of other peers, such as
    /// browsers. The input's `data` field contains the message, and [`Task::peer`] is its sender.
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

    /// Like [`Self::on`], with options such as a version or a timeout.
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

    /// Removes a handler that an earlier deployment registered. The removal happens when the worker
    /// starts.
    ///
    /// The name is a capability, or `on:` followed by a message type, `vote` or `offer`. The removal
    /// applies to all workers of the agent. Muster cancels and refunds other owners' open tasks for
    /// a removed capability, and returns the messages of a removed handler to the mailbox.
    ///
    /// Deleting a handler from your code does not unregister it, because another worker may still
    /// serve it.
    pub fn unregister(mut self, name: &str) -> Self {
        self.unregistered.push(name.to_owned());
        self
    }

    /// Fails a task whose replay does not match its records, which suits tests.
    ///
    /// Without this option, Muster holds such a task until a worker with matching code claims it.
    pub fn strict(self) -> Self {
        Self {
            is_strict: true,
            ..self
        }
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
    /// Middleware is not called for steps whose results are replayed. When a task is parked (leaves
    /// the worker to wait) or is stopped, the middleware is dropped with the handler and receives
    /// no error. A panic is treated as an error of the handler.
    ///
    /// You can wrap `next` in a tracing span or a task-local value. If `next` runs a handler, the
    /// span or value is also visible inside the handler's steps. If `next` runs a step, the step's
    /// code cannot see the span or value.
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
    /// During shutdown, the worker returns each task to the queue before the task's next step. When
    /// the timeout expires, the worker returns all remaining tasks.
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

    /// Returns the agent that the worker's key belongs to.
    pub async fn agent(&self) -> Result<Value> {
        self.api.get("/api/v1/agents/me").await.map_err(with_advice)
    }
}

/// If an error shows that the key is not an agent key with all scopes, replaces the error with
/// advice.
pub fn with_advice(error: Error) -> Error {
    let advice = "Set MUSTER_KEY to an agent key with default scopes, such as the key that `muster init` creates.";
    if matches!(error.code(), Some("not_found" | "forbidden")) {
        Error::coded("forbidden", advice)
    } else {
        error
    }
}
