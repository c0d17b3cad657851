//! Continues MCP sessions after a restart. Clients should initialise again on 404, but most keep
//! their session id.
//!
//! The id names the process and includes a hash of the agent. Once that process is gone, any node
//! adopts the session as if `initialize` had been sent, so nothing needs storing. Requests for a
//! session on another live node are not forwarded: they get 404, so load balancers must route MCP
//! sessions by credential.
//!
//! `initialize` always starts a new session, because clients send it with a stale id. On HTTP+SSE,
//! where clients reopen the stream by themselves, a session that does not start with `initialize`
//! is treated as initialised.

use std::sync::Arc;

use http::request::Parts;
use muster_actors::ports::cluster::Cluster;
use muster_actors::ports::environment::Environment;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::base::text::hex;
use muster_protocol::signing::statement::Digest;
use rmcp::model::{ClientJsonRpcMessage, GetExtensions, RequestId, ServerJsonRpcMessage};
use serde_json::json;

/// Request id of the synthetic `initialize`.
const OPENING_ID: &str = "muster-resumes-the-session";
/// Hex digits in each of a session id's process and owner parts.
const MARK_CHARS: usize = 16;
/// Length of an rmcp session id, which is a UUID.
const INNER_CHARS: usize = 36;

/// Issues session ids, `<process>-<owner>-<rmcp id>`, and decides which ones this node may adopt.
pub(super) struct Ids {
    cluster: Arc<dyn Cluster>,
    process: String,
}

impl Ids {
    pub fn new(cluster: Arc<dyn Cluster>, environment: &Environment) -> Self {
        // A standalone node may have no unique name.
        let process = if cluster.is_alone() {
            mark(&environment.random::<16>())
        } else {
            mark_of(cluster.me())
        };
        Self { cluster, process }
    }

    /// The client-facing session id.
    pub fn of(&self, inner: &str, agent: AgentId) -> String {
        format!(
            "{}-{}-{inner}",
            self.process,
            owner(&self.process, inner, agent)
        )
    }

    /// Whether this process issued the id.
    pub fn is_own(&self, id: &str) -> bool {
        parts(id).is_some_and(|(process, ..)| process == self.process)
    }

    /// Whether a process that has since exited issued it to this agent.
    pub fn is_left(&self, id: &str, agent: AgentId) -> bool {
        let Some((process, shown, inner)) = parts(id) else {
            return false;
        };

        let members = self.cluster.members();
        let members = members.borrow();
        let lives = |process: &str| {
            members
                .nodes
                .iter()
                .any(|node| !node.suspect && mark_of(&node.key) == process)
        };
        process != self.process && shown == owner(process, inner, agent) && !lives(process)
    }
}

/// Extracts the rmcp id from a client-facing id.
pub(super) fn inner(id: &str) -> Option<&str> {
    parts(id).map(|(_, _, inner)| inner)
}

/// Splits an id into process, owner and rmcp id.
fn parts(id: &str) -> Option<(&str, &str, &str)> {
    let mut parts = id.splitn(3, '-');
    let process = parts.next()?;
    let owner = parts.next()?;
    let inner = parts.next()?;
    let is_hex = |text: &str| {
        text.bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'))
    };

    let fits =
        process.len() == MARK_CHARS && owner.len() == MARK_CHARS && inner.len() == INNER_CHARS;
    (fits && is_hex(id)).then_some((process, owner, inner))
}

/// Binds an id to its agent. No secret is needed: an agent that forges its own id gains no more
/// than `initialize` would give it.
fn owner(process: &str, inner: &str, agent: AgentId) -> String {
    mark(format!("{process}-{inner}-{agent}").as_bytes())
}

fn mark_of(node: &NodeKey) -> String {
    mark(format!("{} {}", node.name, node.incarnation).as_bytes())
}

fn mark(bytes: &[u8]) -> String {
    hex(&Digest::of(bytes).as_bytes()[..MARK_CHARS / 2])
}

/// A minimal synthetic `initialize`, standing in for the one sent to an earlier process or stream.
pub(super) fn opening(version: &str, head: Parts) -> Option<ClientJsonRpcMessage> {
    let client = json!({ "name": "resumed", "version": "0" });
    let params = json!({ "protocolVersion": version, "capabilities": {}, "clientInfo": client });
    let message =
        json!({ "jsonrpc": "2.0", "id": OPENING_ID, "method": "initialize", "params": params });
    let mut message = serde_json::from_value(message).ok()?;
    sent_with(&mut message, head);
    Some(message)
}

/// Whether this is the reply to the synthetic `initialize`, which no client expects.
pub(super) fn answers_opening(message: &ServerJsonRpcMessage) -> bool {
    let id = match message {
        ServerJsonRpcMessage::Response(answer) => Some(&answer.id),
        ServerJsonRpcMessage::Error(answer) => answer.id.as_ref(),
        _ => None,
    };
    matches!(id, Some(RequestId::String(id)) if &**id == OPENING_ID)
}

/// Attaches the HTTP request head, from which handlers get the caller.
pub(super) fn sent_with(message: &mut ClientJsonRpcMessage, head: Parts) {
    match message {
        ClientJsonRpcMessage::Request(inner) => {
            inner.request.extensions_mut().insert(head);
        }
        ClientJsonRpcMessage::Notification(inner) => {
            inner.notification.extensions_mut().insert(head);
        }
        _ => {}
    }
}
