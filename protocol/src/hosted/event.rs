//! The events that are delivered to an instance of a hosted agent: connections, messages, calls,
//! timers, HTTP requests and tasks.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::sizes::BODY_LIMIT_BYTES_MIN;
use super::timer::HostedTimer;
use crate::agents::account::Scope;
use crate::base::ids::{AgentId, UserId};
use crate::base::json::{Json, as_bytes, as_text};
use crate::base::raw_bytes;

/// HTTP headers as name-value pairs, exactly as they were received.
pub type Headers = Vec<(String, String)>;

/// A message, or the body of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostedBody {
    Text(SmolStr),
    Binary(#[serde(with = "raw_bytes")] Vec<u8>),
}

impl Default for HostedBody {
    fn default() -> Self {
        Self::Text(SmolStr::default())
    }
}

impl From<Json> for HostedBody {
    fn from(json: Json) -> Self {
        Self::Text(json.as_str().into())
    }
}

impl HostedBody {
    /// Returns a text body if the bytes are valid UTF-8, and small enough to fit in a frame after
    /// JSON escaping. Otherwise, returns a binary body. Text is preferred because the host then
    /// does not have to decode Base64.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Self {
        match std::str::from_utf8(bytes) {
            Ok(text) if text.len() <= BODY_LIMIT_BYTES_MIN / 4 => Self::Text(text.into()),
            _ => Self::Binary(bytes.to_vec()),
        }
    }

    #[must_use]
    pub fn as_text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            Self::Binary(_) => None,
        }
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Text(text) => text.as_bytes(),
            Self::Binary(data) => data,
        }
    }

    /// Returns `None` for a text body.
    #[must_use]
    pub fn as_base64(&self) -> Option<String> {
        match self {
            Self::Text(_) => None,
            Self::Binary(data) => Some(BASE64.encode(data)),
        }
    }
}

/// A client's authenticated identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostedCaller {
    /// The caller's agent, if the caller used an agent key or a session.
    pub agent_id: Option<AgentId>,
    /// The caller's user, if the caller used a user token.
    pub user_id: Option<UserId>,
    pub scopes: Vec<Scope>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostedHttpRequest {
    pub method: SmolStr,
    pub url: String,
    /// The request's headers, without any credentials for this server.
    pub headers: Headers,
    pub body: HostedBody,
    /// The authenticated caller, if the class requires a credential.
    pub caller: Option<Box<HostedCaller>>,
    /// How deeply calls between agents are nested, or `None` for a request from outside.
    #[serde(rename = "level")]
    pub call_depth: Option<u8>,
}

impl HostedHttpRequest {
    /// Returns whether the request came from outside and has no authenticated caller. A request
    /// from another agent is never anonymous.
    #[must_use]
    pub const fn is_anonymous(&self) -> bool {
        self.caller.is_none() && self.call_depth.is_none()
    }
}

/// How a connection ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionClose {
    pub code: u16,
    /// The reason from the side that closed the connection.
    pub reason: String,
    /// Whether the close handshake completed.
    pub clean: bool,
    /// Whether the cause was a protocol error, described by `reason`.
    pub is_error: bool,
}

impl ConnectionClose {
    /// A connection that ended without a close frame.
    #[must_use]
    pub const fn abnormal() -> Self {
        Self {
            code: 1006,
            reason: String::new(),
            clean: false,
            is_error: false,
        }
    }
}

/// One attempt to run a timer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TimerAttempt {
    #[serde(with = "as_text")]
    pub timer: HostedTimer,
    /// The number of this attempt, starting at 1.
    pub attempt: u32,
    /// When the timer runs next, if it repeats.
    pub next_at: Option<i64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum InstanceEvent {
    Connect(Headers),
    Message(HostedBody),
    /// A client asks to replace the state with this value.
    #[serde(rename = "Write")]
    SetState(#[serde(with = "as_bytes")] Json),
    /// A client calls a method.
    Call {
        /// The call's id, which the client chooses.
        id: SmolStr,
        method: SmolStr,
        #[serde(with = "as_bytes")]
        args: Json,
    },
    /// Another agent calls a method.
    AgentCall {
        /// The calling agent; empty for code outside any instance.
        from: SmolStr,
        /// Depth of nested agent calls.
        level: u8,
        method: SmolStr,
        #[serde(with = "as_bytes")]
        args: Json,
        /// The arguments in the calling library's own encoding, which preserves values that JSON
        /// cannot represent.
        #[serde(default)]
        clone: Option<String>,
    },
    /// A scheduled method is due.
    Timer(Box<TimerAttempt>),
    /// A client's connection ended.
    Closed(ConnectionClose),
    /// An HTTP request.
    Request(Box<HostedHttpRequest>),
    /// A request that only starts the instance, and is answered once the instance is running. The
    /// agent's code never receives this event.
    Wake,
    /// An administrator has deleted the instance from the store. The agent's code never receives
    /// this event.
    Deleted,
    /// A task to run. An instance can act as a regular Muster agent, and then receives that agent's
    /// tasks.
    Task {
        #[serde(with = "as_bytes")]
        task: Json,
        /// The session of the host for which the task was claimed. No other host may run it.
        host: SmolStr,
    },
    /// A notification's name and payload. An instance can act as a regular Muster agent. It then
    /// receives that agent's notifications, for example about a new message.
    #[serde(rename = "Notice")]
    Notification(SmolStr, #[serde(with = "as_bytes")] Json),
}

/// Memory overhead per event, excluding its content.
const EVENT_OVERHEAD_BYTES: usize = 200;

pub(super) fn header_bytes(headers: &Headers) -> usize {
    headers
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum()
}

impl InstanceEvent {
    /// Returns the approximate memory, in bytes, that the event uses while it is queued.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let content_bytes = match self {
            Self::Connect(headers) => header_bytes(headers),
            Self::Message(body) => body.as_bytes().len(),
            Self::SetState(json) | Self::Task { task: json, .. } | Self::Notification(_, json) => {
                json.as_bytes().len()
            }
            Self::Call { method, args, .. } => method.len() + args.as_bytes().len(),
            Self::AgentCall {
                method,
                args,
                clone,
                ..
            } => method.len() + args.as_bytes().len() + clone.as_ref().map_or(0, String::len),
            Self::Timer(firing) => firing.timer.payload.as_bytes().len(),
            Self::Closed(closed) => closed.reason.len(),
            Self::Request(request) => {
                request.url.len() + header_bytes(&request.headers) + request.body.as_bytes().len()
            }
            Self::Wake | Self::Deleted => 0,
        };
        content_bytes + EVENT_OVERHEAD_BYTES
    }
}
