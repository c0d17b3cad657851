//! A handle with which a hosted agent sends messages to one connected client.
//!
//! The client's WebSocket is connected to Muster, not to this process. The socket therefore stays
//! open even if this process exits.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

use super::caller::Caller;
use super::frame::{IncomingFrame, LazyJson, ListedConnection, OutgoingFrame};
use super::headers::{Headers, find_header, find_query};
use super::limits::{
    CLOSE_REASON_BYTES_MAX, CONNECTION_STATE_BYTES_MAX, TAG_CHARS_MAX, TAGS_MAX, truncate,
};
use super::message::Message;
use super::sender::InstanceSender;
use crate::error::{Error, Result};
use crate::limits::check_size;

/// The request with which a client connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upgrade {
    /// The absolute URL.
    pub url: String,
    /// The request headers. Muster credentials are removed.
    pub headers: Headers,
}

impl Upgrade {
    /// Returns the first header with this name. The name is case-insensitive.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        find_header(&self.headers, name)
    }

    /// Returns the decoded value of the first query parameter with this name.
    #[must_use]
    pub fn query(&self, name: &str) -> Option<String> {
        find_query(&self.url, name)
    }
}

/// The settings for a new connection, returned by [`Agent::admit`](crate::Agent::admit).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admission {
    /// Up to nine tags, each with 1 to 256 characters. The connection id is added as a further tag.
    pub tags: Vec<String>,
    /// If true, the client cannot change the state, either directly or through a hook.
    pub readonly: bool,
    /// Whether the client receives identity and state frames. The default is true.
    pub protocol: bool,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            tags: Vec::new(),
            readonly: false,
            protocol: true,
        }
    }
}

/// How a connection ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Closed {
    /// The close code.
    pub code: u16,
    /// The close reason.
    pub reason: String,
    /// Whether there was a closing handshake.
    pub clean: bool,
}

impl Closed {
    /// Returns the close code and reason for a connection that a newer one with the same id has
    /// replaced. Clients do not reconnect after a code of 4000 or higher. Otherwise, two live
    /// clients with the same id would keep replacing each other.
    pub(crate) fn replaced() -> Self {
        Self {
            code: 4409,
            reason: "Replaced by a newer connection with the same id".into(),
            clean: false,
        }
    }
}

/// An item in an instance's inbox.
pub enum InstanceInput {
    Frame(Box<IncomingFrame>),
    /// Background work. Its error is passed to `on_error`, together with the connection that caused
    /// the work.
    Job(Option<Connection>, BoxFuture<'static, Result>),
}

/// The queue that an instance's Tokio task reads.
pub struct InstanceInbox {
    pub sender: InboxSender,
    pub receiver: UnboundedReceiver<InstanceInput>,
}

impl InstanceInbox {
    pub fn new() -> Self {
        #[allow(
            clippy::disallowed_methods,
            reason = "Muster bounds an instance's unfinished events"
        )]
        let (sender, receiver) = mpsc::unbounded_channel();
        Self {
            sender: InboxSender(sender),
            receiver,
        }
    }
}

#[derive(Clone)]
pub struct InboxSender(UnboundedSender<InstanceInput>);

impl InboxSender {
    /// Queues an input. It is dropped if the instance has stopped.
    pub fn post(&self, input: InstanceInput) {
        let _ = self.0.send(input);
    }
}

struct ConnectionData {
    sender: Arc<InstanceSender>,
    inbox: InboxSender,
    number: u64,
    id: String,
    url: String,
    caller: Option<Caller>,
    /// The lock is held while a change is sent, so that Muster receives changes in the same order
    /// as they were made.
    status: Mutex<ConnectionStatus>,
}

struct ConnectionStatus {
    admission: Admission,
    state: LazyJson,
    open: bool,
    /// Whether the agent has closed the connection with a code that applications use for a failed
    /// access check.
    is_rejected: bool,
}

impl ConnectionStatus {
    /// Returns whether changes to this connection may be sent to Muster yet.
    ///
    /// Muster reacts to the first change by sending the instance's state to the client. So nothing
    /// may be sent until the agent's `admit` hook has accepted the client. An accepted connection
    /// always has at least one tag, which is its id.
    fn sends_changes(&self) -> bool {
        self.open && !self.admission.tags.is_empty()
    }
}

/// The connection of one client. Clones refer to the same connection. Its tags, flags and state are
/// preserved when the instance sleeps or its host dies.
#[derive(Clone)]
pub struct Connection(Arc<ConnectionData>);

impl Connection {
    pub(crate) fn new(
        sender: Arc<InstanceSender>,
        inbox: InboxSender,
        listed: ListedConnection,
    ) -> Self {
        let ListedConnection {
            c,
            id,
            url,
            tags,
            state,
            readonly,
            protocol,
            caller,
        } = listed;

        let status = Mutex::new(ConnectionStatus {
            admission: Admission {
                tags,
                readonly,
                protocol,
            },
            state,
            open: true,
            is_rejected: false,
        });

        Self(Arc::new(ConnectionData {
            sender,
            inbox,
            number: c,
            id,
            url,
            caller,
            status,
        }))
    }

    /// Returns the connection id. The client chooses this id, so it is not necessarily unique. Do
    /// not use it for authentication.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.0.id
    }

    /// The URL that the client connected to.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.0.url
    }

    /// Returns the identity of the client, if the class requires a credential.
    #[must_use]
    pub fn caller(&self) -> Option<&Caller> {
        self.0.caller.as_ref()
    }

    /// Returns the connection id, followed by the tags that `admit` returned.
    #[must_use]
    pub fn tags(&self) -> Vec<String> {
        self.0.status.lock().admission.tags.clone()
    }

    /// Returns whether `admit` assigned this tag to the connection. The connection id does not
    /// count as a tag here, because a client could choose an id that equals a tag.
    #[must_use]
    pub fn has_tag(&self, tag: &str) -> bool {
        self.0
            .status
            .lock()
            .admission
            .tags
            .iter()
            .skip(1)
            .any(|own| own == tag)
    }

    /// Returns whether the connection is still open, as far as this host knows.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.0.status.lock().open
    }

    pub(crate) fn is_rejected(&self) -> bool {
        self.0.status.lock().is_rejected
    }

    /// Whether the client is sent identity and state frames.
    #[must_use]
    pub fn is_protocol_enabled(&self) -> bool {
        self.0.status.lock().admission.protocol
    }

    /// Returns whether the client is prevented from changing the state.
    #[must_use]
    pub fn is_readonly(&self) -> bool {
        self.0.status.lock().admission.readonly
    }

    /// Sets whether the client is prevented from changing the state.
    pub fn set_readonly(&self, readonly: bool) {
        let mut status = self.0.status.lock();
        status.admission.readonly = readonly;
        if status.sends_changes() {
            self.0
                .sender
                .notify(self.frame("connection").with("readonly", readonly));
        }
    }

    /// Like [`Connection::try_send`], but an error goes to
    /// [`Agent::on_error`](crate::Agent::on_error), or to the log if the instance has stopped.
    pub fn send(&self, message: impl Into<Message>) {
        let Err(error) = self.try_send(message) else {
            return;
        };
        if self.0.sender.ended.is_cancelled() {
            return (self.0.sender.log)(&format!("a message to a client was not sent: {error}"));
        }

        let report = Box::pin(async { Err(error) });
        self.0
            .inbox
            .post(InstanceInput::Job(Some(self.clone()), report));
    }

    /// Sends a message without waiting. The message is dropped if the client has disconnected.
    ///
    /// # Errors
    ///
    /// Fails if the message is too large, the host's send buffer is full, or the instance has
    /// stopped.
    pub fn try_send(&self, message: impl Into<Message>) -> Result {
        if !self.is_open() {
            return Ok(());
        }
        self.0.sender.send_message(
            OutgoingFrame::new("send").with("to", self.0.number),
            &message.into(),
        )
    }

    /// Closes the connection. An invalid close code is replaced with 1011, and the reason is
    /// truncated to 123 bytes.
    pub fn close(&self, code: u16, reason: &str) {
        if self.mark_closed() {
            let code = if matches!(code, 1000..=1003 | 1007..=1014 | 3000..=4999) {
                code
            } else {
                1011
            };
            self.0.status.lock().is_rejected = matches!(code, 1008 | 3000..);
            let reason = truncate(reason, CLOSE_REASON_BYTES_MAX);
            self.0.sender.notify(
                self.frame("close")
                    .with("code", code)
                    .with("reason", reason),
            );
        }
    }

    /// Returns the value that was stored with [`Connection::set_state`], if any.
    ///
    /// # Errors
    ///
    /// Fails if the value does not match the requested type.
    pub fn state<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        self.0.status.lock().state.read()
    }

    /// Stores a value with this connection. The client cannot see the value.
    ///
    /// # Errors
    ///
    /// Fails if the value is larger than 16 KiB or cannot be serialized, or if the instance has
    /// stopped.
    pub fn set_state(&self, state: impl Serialize) -> Result {
        let state = LazyJson::from_value(&state)?;
        check_size(
            "the connection's state",
            state.text().len(),
            CONNECTION_STATE_BYTES_MAX,
        )?;

        let mut status = self.0.status.lock();
        if status.sends_changes() {
            self.0
                .sender
                .send(self.frame("connection").json("state", &state))?;
        }

        status.state = state;
        Ok(())
    }

    pub(crate) fn number(&self) -> u64 {
        self.0.number
    }

    pub(crate) fn admit(&self, mut admission: Admission) -> Result {
        admission.tags.insert(0, self.0.id.clone());
        admission.readonly |= self.is_readonly();
        let Admission {
            tags,
            readonly,
            protocol,
        } = &admission;
        let is_invalid = |tag: &String| tag.is_empty() || tag.chars().count() > TAG_CHARS_MAX;
        if tags.len() > TAGS_MAX || tags.iter().any(is_invalid) {
            return Err(Error::new(
                "a connection can have at most nine tags, each with 1 to 256 characters",
            ));
        }

        let mut status = self.0.status.lock();
        if status.open {
            let frame = self
                .frame("connection")
                .with("tags", tags)
                .with("readonly", readonly)
                .with("protocol", protocol);
            self.0.sender.notify(frame.json("state", &status.state));
        }

        status.admission = admission;
        Ok(())
    }

    /// Closes this connection because a newer connection with the same id has replaced it. The
    /// `close` frame is sent even if the connection is already closing, because the frame tells
    /// Muster not to send a `closed` event.
    pub(crate) fn close_as_replaced(&self) {
        self.mark_closed();
        let Closed { code, reason, .. } = Closed::replaced();
        let frame = self
            .frame("close")
            .with("code", code)
            .with("reason", reason)
            .with("replaced", true);
        self.0.sender.notify(frame);
    }

    /// Marks the connection as closed, and returns whether it was open.
    pub(crate) fn mark_closed(&self) -> bool {
        std::mem::take(&mut self.0.status.lock().open)
    }

    fn frame(&self, kind: &'static str) -> OutgoingFrame {
        OutgoingFrame::new(kind).with("c", self.0.number)
    }
}

impl PartialEq for Connection {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Connection {}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Connection").field(&self.0.id).finish()
    }
}
