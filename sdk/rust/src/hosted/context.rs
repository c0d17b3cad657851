//! What an agent's code can see and do. State, timers and SQL have files of their own.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::mem::take;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, ReentrantMutex};
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use super::agent::Agent;
use super::call::Flow;
use super::connection::{Caller, Connection};
use super::frame::{Incoming, Json, Listed, Outgoing};
use super::message::Message;
use super::outlet::{Input, KeepAlive, Outlet};
use super::remote::{Remote, Route};
use crate::error::Result;

/// What all contexts of an instance share.
pub struct Shared<A: Agent> {
    /// Weak, because an agent may keep a context.
    pub agent: Weak<A>,
    pub state: Mutex<Arc<A::State>>,
    /// One lock for state and database, so that either may be changed inside a change of the other
    /// without a deadlock.
    pub writing: ReentrantMutex<Writing>,
    pub connections: Mutex<BTreeMap<u64, Connection>>,
    outlet: Arc<Outlet>,
    class: String,
    name: String,
    props: Json,
}

/// Each cell is borrowed during a change, which turns a nested change into an error.
pub struct Writing {
    pub state: RefCell<()>,
    #[cfg(feature = "sql")]
    pub database: RefCell<super::sql::Database>,
}

/// The event that a context belongs to.
#[derive(Clone, Default)]
pub struct Cause {
    pub connection: Option<Connection>,
    pub flow: Option<Arc<Flow>>,
    pub caller: Option<Caller>,
    pub from: Option<String>,
    pub level: u32,
    pub again: bool,
}

/// Gives a hook access to its instance. You can move clones to other Tokio tasks. After the
/// instance has stopped on this host, all writes and sends through the context fail.
pub struct Context<A: Agent> {
    pub(crate) shared: Arc<Shared<A>>,
    pub(crate) cause: Cause,
}

impl<A: Agent> Clone for Context<A> {
    fn clone(&self) -> Self {
        self.caused_by(self.cause.clone())
    }
}

impl<A: Agent> Context<A> {
    /// Returns the class name as it appears in URLs.
    #[must_use]
    pub fn class(&self) -> &str {
        &self.shared.class
    }

    /// The instance's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.shared.name
    }

    /// Returns the props that the caller set with [`Remote::props`] when it woke the instance, if
    /// any.
    ///
    /// # Errors
    ///
    /// Fails if the props do not match the requested type.
    pub fn props<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        self.shared.props.read()
    }

    /// The client that caused this event.
    #[must_use]
    pub const fn connection(&self) -> Option<&Connection> {
        self.cause.connection.as_ref()
    }

    /// Returns the identity of the client that caused this event, if the class requires a
    /// credential.
    #[must_use]
    pub fn caller(&self) -> Option<&Caller> {
        self.cause
            .caller
            .as_ref()
            .or_else(|| self.connection()?.caller())
    }

    /// The instance that makes this call, as `class/name`.
    #[must_use]
    pub fn calling_agent(&self) -> Option<&str> {
        self.cause.from.as_deref().filter(|from| !from.is_empty())
    }

    /// Returns whether this event is being redelivered. An earlier run of the instance may have
    /// partly handled the event.
    #[must_use]
    pub const fn is_again(&self) -> bool {
        self.cause.again
    }

    /// The open connections.
    #[must_use]
    pub fn connections(&self) -> Vec<Connection> {
        self.connections_where(|_| true)
    }

    /// Returns the open connections to which `admit` assigned this tag.
    #[must_use]
    pub fn tagged(&self, tag: &str) -> Vec<Connection> {
        self.connections_where(|connection| connection.has_tag(tag))
    }

    /// Returns the open connections with this id. After a client reconnects, there can be two
    /// connections until Muster detects that the old connection is dead.
    #[must_use]
    pub fn connections_with_id(&self, id: &str) -> Vec<Connection> {
        self.connections_where(|connection| connection.id() == id)
    }

    /// Sends a message to all clients.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`Connection::try_send`].
    pub fn broadcast(&self, message: impl Into<Message>) -> Result {
        self.broadcast_except(message, [])
    }

    /// Sends a message to all clients except the given connections.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`Connection::try_send`].
    pub fn broadcast_except<'a>(
        &self,
        message: impl Into<Message>,
        except: impl IntoIterator<Item = &'a Connection>,
    ) -> Result {
        let except: Vec<u64> = except.into_iter().map(Connection::number).collect();
        self.outlet().send_message(
            Outgoing::new("send").with("to", "*").with("except", except),
            &message.into(),
        )
    }

    /// Waits until Muster has caught up with the data that this host sent. If you keep sending
    /// without waiting, sends fail when 64 MiB are buffered.
    pub async fn ready(&self) {
        self.outlet().link.wait_for_room().await;
    }

    /// Returns a handle for an instance of any class in the same account. The instance can run on
    /// any host.
    pub fn agent(&self, class: &str, name: &str) -> Remote {
        Remote::new(
            Route::Instance(self.outlet().clone()),
            self.cause.level + 1,
            class,
            name,
        )
    }

    /// Runs background work that continues after this hook returns.
    ///
    /// The work keeps the instance in memory, and has a few seconds to finish when the instance
    /// stops. Errors are passed to `on_error`. The work is lost if the host dies, so use
    /// [`Context::queue`] for work that must survive a crash.
    pub fn spawn(&self, work: impl Future<Output = Result> + Send + 'static) {
        self.outlet()
            .post(Input::Job(self.cause.connection.clone(), Box::pin(work)));
    }

    /// Keeps the instance awake until the guard is dropped.
    pub fn keep_alive(&self) -> KeepAlive {
        KeepAlive::new(self.outlet().clone())
    }

    /// Waits until the instance is asked to stop. Use this method to end long-running work
    /// gracefully.
    pub async fn stopping(&self) {
        self.outlet().stopping.cancelled().await;
    }

    /// Waits until the current call, request or task is cancelled, or until the instance has
    /// stopped.
    pub async fn cancelled(&self) {
        self.cancellation().cancelled().await;
    }

    /// Whether [`Context::cancelled`] would return at once.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.cancellation().is_cancelled()
    }

    /// Deletes the state, database and timers of the instance. Then closes its connections with
    /// code 1001 and stops it.
    ///
    /// # Errors
    ///
    /// Fails if the instance has already stopped.
    pub async fn destroy(&self) -> Result {
        self.outlet().ask(Outgoing::ask("delete")).await.map(drop)
    }

    pub(crate) fn new(agent: &Arc<A>, outlet: Arc<Outlet>, start: &mut Incoming) -> Result<Self> {
        let writing = Writing {
            state: RefCell::new(()),
            #[cfg(feature = "sql")]
            database: RefCell::new(super::sql::Database::new(take(&mut start.put))?),
        };
        let shared = Shared {
            agent: Arc::downgrade(agent),
            state: Mutex::new(Arc::new(super::state::load(
                &**agent,
                &outlet,
                &start.state,
            )?)),
            writing: ReentrantMutex::new(writing),
            connections: Mutex::default(),
            outlet,
            class: take(&mut start.class),
            name: take(&mut start.name),
            props: take(&mut start.props),
        };

        let context = Self {
            shared: Arc::new(shared),
            cause: Cause::default(),
        };
        context.add_connections(take(&mut start.list));
        Ok(context)
    }

    pub(crate) fn caused_by(&self, cause: Cause) -> Self {
        Self {
            shared: self.shared.clone(),
            cause,
        }
    }

    pub(crate) fn outlet(&self) -> &Arc<Outlet> {
        &self.shared.outlet
    }

    pub(crate) fn log(&self, line: impl Display) {
        (self.outlet().log)(&format!("{}/{}: {line}", self.class(), self.name()));
    }

    pub(crate) fn add_connections(&self, list: Vec<Listed>) {
        let mut connections = self.shared.connections.lock();
        for listed in list {
            connections
                .entry(listed.c)
                .or_insert_with(|| Connection::new(self.outlet().clone(), listed));
        }
    }

    pub(crate) fn remove_connection(&self, number: u64) -> Option<Connection> {
        let connection = self.shared.connections.lock().remove(&number)?;
        connection.mark_closed();
        Some(connection)
    }

    fn connections_where(&self, wanted: impl Fn(&Connection) -> bool) -> Vec<Connection> {
        self.shared
            .connections
            .lock()
            .values()
            .filter(|one| one.is_open() && wanted(one))
            .cloned()
            .collect()
    }

    fn cancellation(&self) -> &CancellationToken {
        self.cause
            .flow
            .as_ref()
            .map_or(&self.outlet().ended, |flow| &flow.cancelled)
    }
}
