//! A client, as an agent's code sees it. The socket is Muster's: it stays open whatever becomes of this process.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::frame::{Json, Listed, Outgoing};
use super::http::{Headers, find_header, find_query};
use super::limits::{self, CLOSE_REASON_BYTES_MAX, CONNECTION_STATE_BYTES_MAX, TAG_CHARS_MAX, TAGS_MAX};
use super::message::Message;
use super::outlet::{Input, Outlet};
use crate::error::{Error, Result};

/// Whose credential a client showed, in a class with [`Access::Credential`](crate::Access::Credential).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Caller {
    /// The agent that it acts as.
    pub agent_id: Option<String>,
    /// The user that it belongs to.
    pub user_id: Option<String>,
    /// What it allows.
    pub scopes: Vec<String>,
}

/// The request with which a client connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upgrade {
    /// The absolute URL.
    pub url: String,
    /// Without Muster's own credentials.
    pub headers: Headers,
}

impl Upgrade {
    /// The first header of a name, in any case.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        find_header(&self.headers, name)
    }

    /// The first query parameter of a name, decoded.
    #[must_use]
    pub fn query(&self, name: &str) -> Option<String> {
        find_query(&self.url, name)
    }
}

/// What [`Agent::admit`](crate::Agent::admit) decides about a new connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admission {
    /// Up to nine tags of 1 to 256 characters. The connection's id is a tag besides.
    pub tags: Vec<String>,
    /// The client may not change the state, neither directly nor through a hook.
    pub readonly: bool,
    /// The client is sent identity and state frames. On by default.
    pub protocol: bool,
}

impl Default for Admission {
    fn default() -> Self {
        Self { tags: Vec::new(), readonly: false, protocol: true }
    }
}

/// How a connection ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Closed {
    /// The close code.
    pub code: u16,
    /// The reason that came with it.
    pub reason: String,
    /// Whether there was a closing handshake.
    pub clean: bool,
}

struct Inner {
    outlet: Arc<Outlet>,
    number: u64,
    id: String,
    url: String,
    caller: Option<Caller>,
    /// Held while a change is sent, so that Muster ends with the same values.
    status: Mutex<Status>,
}

struct Status {
    admission: Admission,
    state: Json,
    open: bool,
}

impl Status {
    /// Muster greets a client at the first `connection` frame, so changes wait until it is admitted and has its id as a tag.
    fn sends_changes(&self) -> bool {
        self.open && !self.admission.tags.is_empty()
    }
}

/// A client. Clones are the same connection. Its tags, flags and state outlast sleep and the loss of a host.
#[derive(Clone)]
pub struct Connection(Arc<Inner>);

impl Connection {
    pub(crate) fn new(outlet: Arc<Outlet>, listed: Listed) -> Self {
        let Listed { c, id, url, tags, state, readonly, protocol, caller } = listed;
        let status =
            Mutex::new(Status { admission: Admission { tags, readonly, protocol }, state, open: true });
        Self(Arc::new(Inner { outlet, number: c, id, url, caller, status }))
    }

    /// The id that the client chose. It proves nothing, and others may have the same.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.0.id
    }

    /// The URL that the client connected to.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.0.url
    }

    /// Who it is, if the class demands a credential.
    #[must_use]
    pub fn caller(&self) -> Option<&Caller> {
        self.0.caller.as_ref()
    }

    /// Its id, then the tags that it was admitted with.
    #[must_use]
    pub fn tags(&self) -> Vec<String> {
        self.0.status.lock().admission.tags.clone()
    }

    /// Whether the client was admitted with this tag. The id does not count, because the client chooses it.
    #[must_use]
    pub fn has_tag(&self, tag: &str) -> bool {
        self.0.status.lock().admission.tags.iter().skip(1).any(|own| own == tag)
    }

    /// Whether neither side has closed it, as far as this host knows.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.0.status.lock().open
    }

    /// Whether the client is sent identity and state frames.
    #[must_use]
    pub fn is_protocol_enabled(&self) -> bool {
        self.0.status.lock().admission.protocol
    }

    /// Whether the client may not change the agent's state.
    #[must_use]
    pub fn is_readonly(&self) -> bool {
        self.0.status.lock().admission.readonly
    }

    /// Forbids or allows it to change the agent's state.
    pub fn set_readonly(&self, readonly: bool) {
        let mut status = self.0.status.lock();
        status.admission.readonly = readonly;
        if status.sends_changes() {
            self.0.outlet.notify(self.frame("connection").with("readonly", readonly));
        }
    }

    /// Like [`Connection::try_send`], but an error goes to [`Agent::on_error`](crate::Agent::on_error).
    pub fn send(&self, message: impl Into<Message>) {
        if let Err(error) = self.try_send(message) {
            self.0.outlet.post(Input::Job(Some(self.clone()), Box::pin(async { Err(error) })));
        }
    }

    /// Sends a message without waiting. A message to a client that has gone is dropped.
    ///
    /// # Errors
    /// The message is too large, the host's backlog is full, or the instance has stopped.
    pub fn try_send(&self, message: impl Into<Message>) -> Result {
        if !self.is_open() {
            return Ok(());
        }
        self.0.outlet.send_message(Outgoing::new("send").with("to", self.0.number), &message.into())
    }

    /// Closes it. A code that WebSocket does not allow becomes 1011, and the reason is cut to 123 bytes.
    pub fn close(&self, code: u16, reason: &str) {
        if self.mark_closed() {
            let code = if matches!(code, 1000..=1003 | 1007..=1014 | 3000..=4999) { code } else { 1011 };
            let reason = limits::truncate(reason, CLOSE_REASON_BYTES_MAX);
            self.0.outlet.notify(self.frame("close").with("code", code).with("reason", reason));
        }
    }

    /// What [`Connection::set_state`] kept, if anything.
    ///
    /// # Errors
    /// The state does not fit the type.
    pub fn state<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        self.0.status.lock().state.read()
    }

    /// Keeps a value with this connection. The client does not see it.
    ///
    /// # Errors
    /// The state is over 16 KiB or no JSON, or the instance has stopped.
    pub fn set_state(&self, state: impl Serialize) -> Result {
        let state = Json::of(&state)?;
        limits::check("the connection's state", state.text().len(), CONNECTION_STATE_BYTES_MAX)?;
        let mut status = self.0.status.lock();
        if status.sends_changes() {
            self.0.outlet.send(self.frame("connection").json("state", &state))?;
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
        let Admission { tags, readonly, protocol } = &admission;
        if tags.len() > TAGS_MAX
            || tags.iter().any(|tag| tag.is_empty() || tag.chars().count() > TAG_CHARS_MAX)
        {
            return Err(Error::new("a connection has up to nine tags of 1 to 256 characters"));
        }
        let mut status = self.0.status.lock();
        if status.open {
            let frame = self
                .frame("connection")
                .with("tags", tags)
                .with("readonly", readonly)
                .with("protocol", protocol);
            self.0.outlet.notify(frame.json("state", &status.state));
        }
        status.admission = admission;
        Ok(())
    }

    /// Gives whether it was open.
    pub(crate) fn mark_closed(&self) -> bool {
        std::mem::take(&mut self.0.status.lock().open)
    }

    fn frame(&self, kind: &'static str) -> Outgoing {
        Outgoing::new(kind).with("c", self.0.number)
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
