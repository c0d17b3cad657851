//! Continues MCP sessions after a restart. Clients should initialise again on 404, but most keep
//! their session id.
//!
//! A session id identifies the process that issued it, and includes a hash of the agent's id. Once
//! that process is gone, any node adopts the session as if the client had sent `initialize`, so
//! nothing has to be stored. Requests for a session on another live node are not forwarded. They
//! get 404, so load balancers must route MCP sessions by credential.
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
    pub fn of(&self, rmcp_id: &str, agent: AgentId) -> String {
        format!(
            "{}-{}-{rmcp_id}",
            self.process,
            owner(&self.process, rmcp_id, agent)
        )
    }

    /// Whether this process issued the id.
    pub fn is_own(&self, id: &str) -> bool {
        parts(id).is_some_and(|(process, ..)| process == self.process)
    }

    /// Returns whether the id was issued to this agent by a process that has since exited.
    pub fn is_left(&self, id: &str, agent: AgentId) -> bool {
        let Some((process, presented_owner, rmcp_id)) = parts(id) else {
            return false;
        };

        let members = self.cluster.members();
        let members = members.borrow();
        let is_running = |process: &str| {
            members
                .nodes
                .iter()
                .any(|node| !node.suspect && mark_of(&node.key) == process)
        };
        process != self.process
            && presented_owner == owner(process, rmcp_id, agent)
            && !is_running(process)
    }
}

/// Extracts the rmcp id from a client-facing id.
pub(super) fn inner(id: &str) -> Option<&str> {
    parts(id).map(|(_, _, rmcp_id)| rmcp_id)
}

/// Splits an id into process, owner and rmcp id.
fn parts(id: &str) -> Option<(&str, &str, &str)> {
    let mut parts = id.splitn(3, '-');
    let process = parts.next()?;
    let owner = parts.next()?;
    let rmcp_id = parts.next()?;
    let is_hex = |text: &str| {
        text.bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'))
    };

    let has_valid_lengths =
        process.len() == MARK_CHARS && owner.len() == MARK_CHARS && rmcp_id.len() == INNER_CHARS;
    (has_valid_lengths && is_hex(id)).then_some((process, owner, rmcp_id))
}

/// Binds an id to its agent. No secret is needed: an agent that forges its own id gains no more
/// than `initialize` would give it.
fn owner(process: &str, rmcp_id: &str, agent: AgentId) -> String {
    mark(format!("{process}-{rmcp_id}-{agent}").as_bytes())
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
        ServerJsonRpcMessage::Response(response) => Some(&response.id),
        ServerJsonRpcMessage::Error(response) => response.id.as_ref(),
        _ => None,
    };
    matches!(id, Some(RequestId::String(id)) if &**id == OPENING_ID)
}

/// Attaches the HTTP request head, from which handlers get the caller.
pub(super) fn sent_with(message: &mut ClientJsonRpcMessage, head: Parts) {
    match message {
        ClientJsonRpcMessage::Request(envelope) => {
            envelope.request.extensions_mut().insert(head);
        }
        ClientJsonRpcMessage::Notification(envelope) => {
            envelope.notification.extensions_mut().insert(head);
        }
        _ => {}
    }
}
