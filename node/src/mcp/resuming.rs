//! Continues MCP sessions after a restart. The specification tells a client to initialise again if
//! its session is not found, but most clients keep sending the old session id.
//!
//! Each session id identifies the server process that issued it, and contains a hash of the agent's
//! id. If that process has exited, any node can take the session over, which is called adopting it.
//! The node generates an `initialize` request on the client's behalf, and registers the resulting
//! session under the old id. Sessions therefore never have to be stored.
//!
//! A request for a session on another live node gets a 404 and is not forwarded. Load balancers
//! must therefore route MCP requests by credential.
//!
//! If a client sends `initialize` itself, it always gets a new session, even if the request has an
//! old session id.
//!
//! The server also generates an `initialize` request for clients of the older HTTP+SSE transport,
//! because those clients reopen their stream without initialising again.

use std::sync::Arc;

use http::request::Parts;
use muster_actors::ports::cluster::Cluster;
use muster_platform::environment::Environment;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::base::text::hex;
use muster_protocol::signing::statement::Digest;
use rmcp::model::{ClientJsonRpcMessage, GetExtensions, RequestId, ServerJsonRpcMessage};
use serde_json::json;

/// The request id of an `initialize` request that the server generates itself to recreate a
/// session.
const SYNTHETIC_INITIALIZE_ID: &str = "muster-resumes-the-session";
/// A session id contains two hashes: one of the process and one of the owner. Each has this many
/// hex digits.
const HASH_CHARS: usize = 16;
/// Length of an rmcp session id, which is a UUID.
const RMCP_ID_CHARS: usize = 36;

/// Issues session ids, `<process>-<owner>-<rmcp id>`, and decides which ones this node may adopt.
pub(super) struct McpSessionIds {
    cluster: Arc<dyn Cluster>,
    process: String,
}

impl McpSessionIds {
    pub fn new(cluster: Arc<dyn Cluster>, environment: &Environment) -> Self {
        // A standalone node may have no unique name.
        let process = if cluster.is_alone() {
            short_hash(&environment.random::<16>())
        } else {
            node_hash(cluster.me())
        };
        Self { cluster, process }
    }

    /// The client-facing session id.
    pub fn public_id(&self, rmcp_id: &str, agent: AgentId) -> String {
        format!(
            "{}-{}-{rmcp_id}",
            self.process,
            owner_hash(&self.process, rmcp_id, agent)
        )
    }

    /// Whether this process issued the id.
    pub fn is_issued_here(&self, id: &str) -> bool {
        split_session_id(id).is_some_and(|(process, ..)| process == self.process)
    }

    /// Returns whether the id was issued to this agent by a process that has since exited.
    pub fn can_adopt(&self, id: &str, agent: AgentId) -> bool {
        let Some((process, presented_owner, rmcp_id)) = split_session_id(id) else {
            return false;
        };

        let members = self.cluster.members();
        let members = members.borrow();
        let is_running = |process: &str| {
            members
                .nodes
                .iter()
                .any(|node| !node.suspect && node_hash(&node.key) == process)
        };
        process != self.process
            && presented_owner == owner_hash(process, rmcp_id, agent)
            && !is_running(process)
    }
}

/// Extracts the rmcp id from a client-facing id.
pub(super) fn extract_rmcp_id(id: &str) -> Option<&str> {
    split_session_id(id).map(|(_, _, rmcp_id)| rmcp_id)
}

/// Splits an id into process, owner and rmcp id.
fn split_session_id(id: &str) -> Option<(&str, &str, &str)> {
    let mut parts = id.splitn(3, '-');
    let process = parts.next()?;
    let owner = parts.next()?;
    let rmcp_id = parts.next()?;
    let is_hex = |text: &str| {
        text.bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'))
    };

    let has_valid_lengths =
        process.len() == HASH_CHARS && owner.len() == HASH_CHARS && rmcp_id.len() == RMCP_ID_CHARS;
    (has_valid_lengths && is_hex(id)).then_some((process, owner, rmcp_id))
}

/// Computes the part of a session id that ties the session to its agent. The hash uses no secret
/// key, so an agent could forge a session id for itself. That is harmless, because the agent can
/// get a session anyway by sending `initialize`.
fn owner_hash(process: &str, rmcp_id: &str, agent: AgentId) -> String {
    short_hash(format!("{process}-{rmcp_id}-{agent}").as_bytes())
}

fn node_hash(node: &NodeKey) -> String {
    short_hash(format!("{} {}", node.name, node.incarnation).as_bytes())
}

fn short_hash(bytes: &[u8]) -> String {
    hex(&Digest::hash_of(bytes).as_bytes()[..HASH_CHARS / 2])
}

/// Builds an `initialize` request on behalf of a client. The client will not send one again,
/// because it already initialised its session with an earlier server process or on an earlier
/// stream.
pub(super) fn synthetic_initialize(version: &str, head: Parts) -> Option<ClientJsonRpcMessage> {
    let client = json!({ "name": "resumed", "version": "0" });
    let params = json!({ "protocolVersion": version, "capabilities": {}, "clientInfo": client });
    let message = json!({ "jsonrpc": "2.0", "id": SYNTHETIC_INITIALIZE_ID, "method": "initialize", "params": params });
    let mut message = serde_json::from_value(message).ok()?;
    attach_request_head(&mut message, head);
    Some(message)
}

/// Whether this is the reply to the synthetic `initialize`, which no client expects.
pub(super) fn is_synthetic_initialize_reply(message: &ServerJsonRpcMessage) -> bool {
    let id = match message {
        ServerJsonRpcMessage::Response(response) => Some(&response.id),
        ServerJsonRpcMessage::Error(response) => response.id.as_ref(),
        _ => None,
    };
    matches!(id, Some(RequestId::String(id)) if &**id == SYNTHETIC_INITIALIZE_ID)
}

/// Attaches the HTTP request head, from which handlers get the caller.
pub(super) fn attach_request_head(message: &mut ClientJsonRpcMessage, head: Parts) {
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
