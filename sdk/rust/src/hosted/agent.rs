//! Defines the [`Agent`] trait, which users implement to write a hosted agent, and the [`Context`]
//! that its methods receive. The context's methods for state, timers and SQL are in `state`,
//! `scheduling` and `sql`.
//!
//! A hosted agent is a long-lived object with state, such as a chat room. Each chat room is one
//! *instance* of the agent.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::ready;
use std::mem::take;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, ReentrantMutex};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::call::{Args, ReplyStream, Stream};
use super::caller::Caller;
use super::connection::{Admission, Closed, Connection, InboxSender, InstanceInput, Upgrade};
use super::connection_ids::ConnectionIds;
#[cfg(feature = "sql")]
use super::database::Database;
use super::frame::{IncomingFrame, LazyJson, ListedConnection, OutgoingFrame};
use super::http::{Request, Response};
use super::message::Message;
use super::remote::{Remote, Route};
use super::sender::{InstanceSender, KeepAlive};
use super::task::{Task, TaskStream};
use super::timer::{Timer, TimerOfStart};
use crate::error::{Error, Result};

/// The behaviour of a hosted agent.
///
/// Each value of the type is one running instance. The value is dropped when the instance goes to sleep or moves to
/// another host. Every hook has a default implementation. Use `async fn` to implement hooks that return a future.
///
/// # Order
///
/// All hooks of an instance run in one Tokio task. They start in the order of their events, and interleave at await
/// points. Different instances run in parallel. Run blocking work with `tokio::task::spawn_blocking`. If the host
/// loses its session, running hooks are dropped at their current await point.
///
/// # Failures
///
/// A panic ends only the hook that panicked. It is treated as an error, but clients never see the panic message.
#[allow(unused_variables, reason = "the names are documentation")]
pub trait Agent: Send + Sync + Sized + 'static {
    /// The state that Muster stores and sends to all clients as JSON. Use `()` if the agent has no state.
    ///
    /// An instance cannot start if its stored state does not match this type, so add `#[serde(default)]` to new
    /// fields.
    type State: Serialize + DeserializeOwned + Clone + Default + Send + Sync + 'static;

    /// Returns the state of a new instance.
    ///
    /// If this hook returns `None`, the instance uses `State::default()`. In that case, no state is stored or sent
    /// to clients until the first change.
    fn initial_state(&self) -> Option<Self::State> {
        None
    }

    /// Called when the instance is loaded into this process. No other event is handled until this hook finishes. If
    /// the hook fails, Muster tries to start the instance again.
    fn on_start(&self, context: &Context<Self>) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }

    /// Returns the tags and flags for a new connection.
    ///
    /// This hook runs before any data is sent to the client. To reject a client before it sees the state, close
    /// [`Context::connection`] in this hook.
    ///
    /// # Errors
    ///
    /// If the hook returns an error, the connection is closed with code 1011.
    fn admit(
        &self,
        context: &Context<Self>,
        upgrade: &Upgrade,
    ) -> impl Future<Output = Result<Admission>> + Send {
        ready(Ok(Admission::default()))
    }

    /// Called after a client has connected and the state has been sent to it. Check access in [`Agent::admit`]
    /// instead, which runs before that.
    ///
    /// Messages from that client are delivered after this hook finishes. An error closes the connection with code
    /// 1011.
    fn on_connect(
        &self,
        context: &Context<Self>,
        connection: &Connection,
        upgrade: &Upgrade,
    ) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }

    /// Called when a client sends a message other than a method call or a state update. The connection stays open
    /// if this hook fails.
    fn on_message(
        &self,
        context: &Context<Self>,
        connection: &Connection,
        message: Message,
    ) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }

    /// Called when a client's connection closes.
    ///
    /// If a client reconnects with the same id, its old connection closes with code 4409. This hook
    /// then finishes before `on_connect` is called for the new connection.
    fn on_close(
        &self,
        context: &Context<Self>,
        connection: &Connection,
        closed: &Closed,
    ) -> impl Future<Output = ()> + Send {
        ready(())
    }

    /// Called when a hook panics or returns an error.
    ///
    /// Errors from `call`, `on_task` and `validate` are returned to their callers instead. The default
    /// implementation writes to the host's log.
    fn on_error(
        &self,
        context: &Context<Self>,
        connection: Option<&Connection>,
        error: &Error,
    ) -> impl Future<Output = ()> + Send {
        context.log(error);
        ready(())
    }

    /// Handles an HTTP request to the instance's URL or to a path below it. The default implementation responds
    /// with 404. An error produces a 500 response.
    fn on_request(
        &self,
        context: &Context<Self>,
        request: &Request,
    ) -> impl Future<Output = Result<Response>> + Send {
        ready(Ok(Response::text(404, "Not implemented")))
    }

    /// Handles a method call from a client or another agent.
    ///
    /// The caller receives the chunks that you send to `out`, followed by the return value or the error message.
    /// JavaScript callers receive `Value::Null` as `undefined`.
    ///
    /// Clients can call every method that this hook handles. To restrict a method to other agents, return
    /// [`Error::not_callable`] when [`Context::connection`] is `Some`.
    fn call(
        &self,
        context: &Context<Self>,
        method: &str,
        args: Args,
        out: &Stream,
    ) -> impl Future<Output = Result<Value>> + Send {
        ready(Err(Error::no_such_method(method)))
    }

    /// Called when a timer or a queued item is due. If this hook fails, it is retried. If every
    /// retry fails too, the last error is passed to `on_error`.
    fn on_timer(
        &self,
        context: &Context<Self>,
        timer: &Timer,
    ) -> impl Future<Output = Result> + Send {
        ready(Err(Error::no_such_method(&timer.call)))
    }

    /// Handles a task for the host's agent account. See [`Options::marketplace`](crate::Options::marketplace).
    ///
    /// Return a value to complete the task, or an error to fail it with that message. If the task
    /// is withdrawn from this instance, [`Context::cancelled`] returns, and any further write to
    /// `out` fails.
    fn on_task(
        &self,
        context: &Context<Self>,
        task: &Task,
        out: &TaskStream,
    ) -> impl Future<Output = Result<Value>> + Send {
        ready(Err(Error::new(
            "This agent does not accept tasks, because it does not implement `on_task`",
        )))
    }

    /// Receives the events other than tasks for the host's agent account, such as `new_message`. If
    /// this hook fails, the message is not acknowledged. The default implementation fails for every
    /// message, and ignores the other events.
    fn on_notice(
        &self,
        context: &Context<Self>,
        event: &str,
        payload: Value,
    ) -> impl Future<Output = Result> + Send {
        if event == "new_message" {
            return ready(Err(Error::new(
                "This agent does not accept messages, because it does not implement `on_notice`",
            )));
        }
        ready(Ok(()))
    }

    /// Validates a new state before it is stored.
    ///
    /// # Errors
    ///
    /// Return an error to reject the state. If the agent made the change, the agent receives your
    /// error. If a client made the change, the client receives "State update rejected".
    fn validate(&self, next: &Self::State, source: Source<'_>) -> Result {
        Ok(())
    }

    /// Called after the state has changed. The code that changed the state does not wait for this hook.
    fn on_state_changed(
        &self,
        context: &Context<Self>,
        state: &Self::State,
        source: Source<'_>,
    ) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }
}

/// The origin of a state change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source<'a> {
    /// The agent's own code.
    Server,
    /// A client that called `setState`.
    Client(&'a Connection),
}

/// The data that all contexts of one instance share.
pub struct InstanceData<A: Agent> {
    /// The reference is weak, because an agent may store a context in itself.
    pub agent: Weak<A>,
    pub state: Mutex<Arc<A::State>>,
    /// Held while the state or the database is being changed. Code may change the state inside an
    /// SQL transaction, or run SQL inside a state change. Both use this one reentrant lock, so such
    /// nesting cannot deadlock.
    pub writing: ReentrantMutex<WriteGuards>,
    pub connections: Mutex<BTreeMap<u64, Connection>>,
    pub connection_ids: ConnectionIds,
    /// All instances of a class share this flag, because one warning is enough. It is false from the
    /// start in a raw class, whose clients are not sent the state.
    pub may_warn_of_sent_state: Arc<AtomicBool>,
    /// The timers that `on_start` has asked for. This is `None` once that hook has returned.
    pub timers_of_start: Mutex<Option<Vec<TimerOfStart>>>,
    sender: Arc<InstanceSender>,
    inbox: InboxSender,
    class: String,
    name: String,
    props: LazyJson,
}

/// Makes it an error to start a state change inside another state change, or an SQL transaction
/// inside another transaction. Each cell stays borrowed while its operation runs, so a nested
/// operation cannot borrow the cell again.
pub struct WriteGuards {
    pub state: RefCell<()>,
    #[cfg(feature = "sql")]
    pub database: RefCell<Database>,
}

/// Describes the event for which a context was created.
#[derive(Clone, Default)]
pub struct EventCause {
    pub connection: Option<Connection>,
    pub reply_stream: Option<Arc<ReplyStream>>,
    pub caller: Option<Caller>,
    /// The calling instance, as `class/name`.
    pub from: Option<String>,
    /// The nesting depth of calls between agents.
    pub level: u32,
    /// Whether the event is being redelivered.
    pub again: bool,
}

/// Gives a hook access to its instance. You can move clones to other Tokio tasks. After the
/// instance has stopped on this host, all writes and sends through the context fail.
pub struct Context<A: Agent> {
    pub(crate) shared: Arc<InstanceData<A>>,
    pub(crate) cause: EventCause,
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

    /// Returns the startup parameters (props) of this instance, if any. Another agent can set them
    /// with [`Remote::props`] on the call that wakes the instance.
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

    /// Returns the open connections with this id. There can be several if different callers use
    /// the same id.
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
        self.sender().send_message(
            OutgoingFrame::new("send")
                .with("to", "*")
                .with("except", except),
            &message.into(),
        )
    }

    /// Waits until Muster has caught up with the data that this host sent. If you keep sending
    /// without waiting, sends fail when 64 MiB are buffered.
    pub async fn ready(&self) {
        self.sender().link.wait_for_capacity().await;
    }

    /// Returns a handle for an instance of any class in the same account. The instance can run on
    /// any host.
    pub fn agent(&self, class: &str, name: &str) -> Remote {
        Remote::new(
            Route::Instance(self.sender().clone()),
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
        let job = InstanceInput::Job(self.cause.connection.clone(), Box::pin(work));
        self.shared.inbox.post(job);
    }

    /// Keeps the instance awake until the guard is dropped.
    pub fn keep_alive(&self) -> KeepAlive {
        KeepAlive::new(self.sender().clone())
    }

    /// Waits until the instance is asked to stop. Use this method to end long-running work
    /// gracefully.
    pub async fn stopping(&self) {
        self.sender().stopping.cancelled().await;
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
        self.sender()
            .ask(OutgoingFrame::ask("delete"))
            .await
            .map(drop)
    }

    /// Creates an instance's first context from its `start` frame. The contexts for events are
    /// derived from this one. `load_state` is called after the database has been read.
    pub(crate) fn new(
        agent: &Arc<A>,
        sender: Arc<InstanceSender>,
        inbox: InboxSender,
        may_warn_of_sent_state: Arc<AtomicBool>,
        start: &mut IncomingFrame,
        load_state: fn(&A, &InstanceSender, &LazyJson) -> Result<A::State>,
    ) -> Result<Self> {
        let writing = WriteGuards {
            state: RefCell::new(()),
            #[cfg(feature = "sql")]
            database: RefCell::new(Database::new(take(&mut start.put))?),
        };
        let state = load_state(agent, &sender, &start.state)?;

        let shared = InstanceData {
            agent: Arc::downgrade(agent),
            state: Mutex::new(Arc::new(state)),
            writing: ReentrantMutex::new(writing),
            connections: Mutex::default(),
            connection_ids: ConnectionIds::default(),
            timers_of_start: Mutex::new(Some(Vec::new())),
            may_warn_of_sent_state,
            sender,
            inbox,
            class: take(&mut start.class),
            name: take(&mut start.name),
            props: take(&mut start.props),
        };

        let context = Self {
            shared: Arc::new(shared),
            cause: EventCause::default(),
        };
        context.add_connections(take(&mut start.list));
        Ok(context)
    }

    pub(crate) fn caused_by(&self, cause: EventCause) -> Self {
        Self {
            shared: self.shared.clone(),
            cause,
        }
    }

    pub(crate) fn sender(&self) -> &Arc<InstanceSender> {
        &self.shared.sender
    }

    pub(crate) fn log(&self, line: impl Display) {
        (self.sender().log)(&format!("{}/{}: {line}", self.class(), self.name()));
    }

    pub(crate) fn add_connections(&self, list: Vec<ListedConnection>) {
        let mut connections = self.shared.connections.lock();
        for listed in list {
            connections.entry(listed.c).or_insert_with(|| {
                // An admitted connection always has its id as a tag.
                let is_admitted = !listed.tags.is_empty();
                let connection =
                    Connection::new(self.sender().clone(), self.shared.inbox.clone(), listed);
                if is_admitted {
                    self.shared.connection_ids.restore(&connection);
                }
                connection
            });
        }
    }

    pub(crate) fn remove_connection(&self, number: u64) -> Option<Connection> {
        let connection = self.shared.connections.lock().remove(&number)?;
        connection.mark_closed();
        Some(connection)
    }

    fn connections_where(&self, is_selected: impl Fn(&Connection) -> bool) -> Vec<Connection> {
        self.shared
            .connections
            .lock()
            .values()
            .filter(|connection| connection.is_open() && is_selected(connection))
            .cloned()
            .collect()
    }

    fn cancellation(&self) -> &CancellationToken {
        self.cause
            .reply_stream
            .as_ref()
            .map_or(&self.sender().ended, |reply_stream| &reply_stream.cancelled)
    }
}
