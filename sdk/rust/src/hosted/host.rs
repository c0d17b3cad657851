//! Defines `Host`, which connects to Muster and runs hosted agents in this process. A host can be
//! the whole program, or run in the background of a larger program.

use std::collections::HashSet;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::agent::Agent;
use super::class::{Class, Options};
use super::limits::SLOTS_MAX;
use super::remote::Agents;
use super::session::SessionRunner;
use crate::Log;
use crate::error::{Error, Result};
use crate::http_client::HttpClient;
use crate::key::KeyFn;
use crate::signals::Signals;

/// The time limit for a graceful shutdown. Muster stops even the busiest instance in less time than
/// this.
const DRAIN_WITHIN: Duration = Duration::from_secs(60);

/// Connects to Muster and runs the instances that Muster assigns to this process.
///
/// Call [`Host::run`] from `main`. To run a host inside a larger program, use [`Host::start`]:
///
/// ```no_run
/// # struct Counter;
/// # impl muster_agents::Agent for Counter { type State = u64; }
/// # async fn embed(url: &str, key: &str) -> muster_agents::Result {
/// let host = muster_agents::Host::new(url, key)?.class("Counter", |_name| Counter).public().start().await?;
/// let count: u64 = host.agents().get("Counter", "visits").call("add", (1,)).await?;
/// host.drain().await
/// # }
/// ```
#[must_use = "a host does nothing until it is run or started"]
pub struct Host {
    http: HttpClient,
    classes: Vec<Class>,
    is_public: bool,
    slots: usize,
    log: Option<Log>,
    agents: Agents,
}

impl Host {
    /// Creates a host for the server at `url`, which can use `http`, `https`, `ws` or `wss`.
    ///
    /// `key` must be an agent key with the scopes `connect` and `write`. TLS connections trust the
    /// system certificates, or the certificates in `SSL_CERT_FILE`.
    ///
    /// # Errors
    ///
    /// Fails if the URL or the key is malformed, or if no trusted certificates are found.
    pub fn new(url: &str, key: &str) -> Result<Self> {
        Ok(Self::from_http(HttpClient::checked(url, key)?))
    }

    /// Like [`Host::new`], but for a key that changes. `key` is a function that returns the current
    /// key. The host calls the function for each connection, and again if the server rejects the
    /// key.
    ///
    /// # Errors
    ///
    /// Fails if the URL is malformed, or if no trusted certificates are found.
    pub fn with_key_fn<F>(url: &str, key: impl Fn() -> F + Send + Sync + 'static) -> Result<Self>
    where
        F: Future<Output = Result<String>> + Send + 'static,
    {
        Ok(Self::from_http(HttpClient::with_key_fn(
            url,
            KeyFn::new(key),
        )?))
    }

    fn from_http(http: HttpClient) -> Self {
        Self {
            http,
            classes: Vec::new(),
            is_public: false,
            slots: SLOTS_MAX,
            log: None,
            agents: Agents::new(),
        }
    }

    /// Creates a host from `MUSTER_KEY` and `MUSTER_URL`. The default URL is
    /// `http://127.0.0.1:4000`.
    ///
    /// # Errors
    ///
    /// Fails if the key is not set, and for the same reasons as [`Host::new`].
    #[allow(
        clippy::disallowed_methods,
        reason = "a host has no other configuration"
    )]
    pub fn from_env() -> Result<Self> {
        let key = std::env::var("MUSTER_KEY")
            .map_err(|_| Error::new("set MUSTER_KEY to the key of an agent"))?;
        Self::new(
            std::env::var("MUSTER_URL")
                .as_deref()
                .unwrap_or("http://127.0.0.1:4000"),
            &key,
        )
    }

    /// Registers a class. For example, `ChatAgent` is served at `/agents/chat-agent/{name}`. Each
    /// time an instance wakes, `make` is called with the instance name.
    ///
    /// The class has no access rule, so Muster rejects the host unless the server is `muster dev`.
    /// Choose a rule with [`Host::class_with`], or call [`Host::public`].
    pub fn class<A: Agent>(
        self,
        name: &str,
        make: impl Fn(&str) -> A + Send + Sync + 'static,
    ) -> Self {
        self.class_with(name, Options::default(), make)
    }

    /// Adds a class with options.
    pub fn class_with<A: Agent>(
        mut self,
        name: &str,
        options: Options,
        make: impl Fn(&str) -> A + Send + Sync + 'static,
    ) -> Self {
        self.classes.push(Class::new(name, options, make));
        self
    }

    /// Lets anyone connect to the classes that have no access rule.
    pub fn public(mut self) -> Self {
        self.is_public = true;
        self
    }

    /// Sets the maximum number of instances that this host keeps in memory, from 1 to 10,000. The
    /// default is 10,000.
    pub fn slots(mut self, slots: usize) -> Self {
        self.slots = slots.clamp(1, SLOTS_MAX);
        self
    }

    /// Sets the function that receives the host's log. The log reports the start and end of
    /// sessions, and errors that `on_error` did not handle.
    pub fn log(mut self, log: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.log = Some(Arc::new(log));
        self
    }

    /// Returns a handle for calling agents from outside an instance. If the host has not started
    /// yet, calls wait until it has.
    #[must_use]
    pub fn agents(&self) -> Agents {
        self.agents.clone()
    }

    /// Runs the host until the process receives SIGTERM or Ctrl-C, and then shuts down gracefully.
    /// Logs to standard error by default.
    ///
    /// # Errors
    ///
    /// Fails if Muster rejects the key or a class, or if a second signal interrupts the shutdown.
    pub async fn run(mut self) -> Result {
        self.log
            .get_or_insert_with(|| Arc::new(|line| drop(writeln!(std::io::stderr(), "{line}"))));
        let mut signals = Signals::listen()?;
        let (mut running, _) = self.spawn()?;
        tokio::select! {
            ended = running.ended() => return ended,
            () = signals.next() => {}
        }

        tokio::select! {
            drained = running.drain() => drained,
            () = signals.next() => Err(Error::new("the host was interrupted by a second stop signal before it had finished its current \
                 work")),
        }
    }

    /// Starts the host in the background, and returns when Muster has accepted the classes.
    ///
    /// This method does not install signal handlers or print anything. It keeps retrying while
    /// Muster is unreachable. Drop the future to stop retrying.
    ///
    /// # Errors
    ///
    /// Fails if Muster rejects the key or a class.
    pub async fn start(self) -> Result<Running> {
        let (mut running, mut ready) = self.spawn()?;
        if ready.wait_for(|ready| *ready).await.is_err() {
            running.ended().await?;
        }
        Ok(running)
    }

    fn spawn(self) -> Result<(Running, watch::Receiver<bool>)> {
        let Self {
            http,
            mut classes,
            is_public,
            slots,
            log,
            agents,
        } = self;

        let mut names = HashSet::new();
        if let Some(duplicate) = classes.iter().find(|class| !names.insert(&class.name)) {
            return Err(Error::new(format_args!(
                "two classes are named {}: rename one of them",
                duplicate.name
            )));
        }

        if is_public {
            classes.iter_mut().for_each(Class::make_public);
        }

        let log = log.unwrap_or_else(|| Arc::new(|_| ()));
        let (ready, is_ready) = watch::channel(false);
        let drain = CancellationToken::new();
        let runner = SessionRunner {
            http,
            classes,
            slots,
            log,
            agents: agents.clone(),
            drain: drain.clone(),
            ready,
        };

        let task = AbortOnDropHandle::new(tokio::spawn(runner.run()));
        Ok((
            Running {
                task,
                outcome: None,
                agents,
                drain,
            },
            is_ready,
        ))
    }
}

/// A host that runs in the background. Dropping this value stops the host immediately, without a
/// graceful shutdown.
#[must_use = "the host ends when this is dropped"]
pub struct Running {
    task: AbortOnDropHandle<Result>,
    outcome: Option<Result>,
    agents: Agents,
    drain: CancellationToken,
}

impl Running {
    /// Returns a handle for calling agents from outside an instance.
    #[must_use]
    pub fn agents(&self) -> Agents {
        self.agents.clone()
    }

    /// Waits until the host stops. This method is cancel-safe.
    ///
    /// # Errors
    ///
    /// Fails if Muster no longer accepts the key or a class.
    pub async fn ended(&mut self) -> Result {
        if let Some(outcome) = &self.outcome {
            return outcome.clone();
        }
        let outcome = (&mut self.task)
            .await
            .unwrap_or_else(|error| Err(error.into()));
        self.outcome.insert(outcome).clone()
    }

    /// Waits for running handlers to finish, and then stops the host. Clients stay connected, and
    /// the instances move to other hosts.
    ///
    /// # Errors
    ///
    /// Fails if the shutdown takes more than a minute, and for the same reasons as
    /// [`Running::ended`].
    pub async fn drain(mut self) -> Result {
        self.drain.cancel();
        tokio::time::timeout(DRAIN_WITHIN, self.ended()).await.map_err(|_| {
            Error::new("draining timed out: the host's work did not finish before the shutdown deadline")
        })?
    }
}
