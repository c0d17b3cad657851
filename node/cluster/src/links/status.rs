//! The status of the cluster as this node sees it, which is reported to operators.

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::ClusterMembers;
use muster_protocol::cluster::membership::{Liveness, PeerRecord};
use muster_protocol::cluster::standing::Standing;
use serde::Serialize;
use smol_str::SmolStr;
use utoipa::ToSchema;

use super::nodes::ClusterNodes;
use super::peer::RemoteNode;
use crate::transport::TransportStatus;

/// The cluster as this node sees it.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = ClusterStatus)]
pub struct ClusterStatus {
    /// Name of the cluster.
    pub cluster: String,
    /// Name of this node.
    pub node: String,
    /// Whether this node reaches none of its expected peers, or is on the side of a split that has
    /// stopped working.
    pub isolated: bool,
    /// The fallback transport, if one is configured.
    pub fallback: Option<TransportStatus>,
    /// All known nodes, including this one, sorted by name.
    pub nodes: Vec<NodeStatus>,
}

/// A node and the link to it.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct NodeStatus {
    /// Name of the node.
    pub name: String,
    /// Identifies the node's process: its start time in Unix milliseconds.
    pub incarnation: u64,
    /// Whether this is the node that answered the request.
    pub is_self: bool,
    /// Liveness of the node.
    pub state: NodeState,
    /// Whether the node is draining before shutdown.
    pub draining: bool,
    /// Whether the node may own streams and hosted agents. It is false while the node is joining,
    /// is cut off from the cluster, or has lost its own connection to the database.
    pub can_work: bool,
    /// The address that the node advertises.
    pub address: Option<String>,
    /// Milliseconds since the last frame from the node.
    pub heard_ms_ago: u64,
    /// Transport in use: `direct` or `redis`.
    pub transport: Option<&'static str>,
    /// Milliseconds since the transport last changed.
    pub transport_since_ms: Option<u64>,
    /// Last round trip, in microseconds.
    pub round_trip_us: Option<u64>,
    /// Bytes of messages queued or in flight to the node.
    pub outbox_bytes: usize,
    /// Frames sent to the node and not yet acknowledged.
    pub frames_in_flight: usize,
    /// Number of times the session with the node was reset.
    pub resets: u64,
    /// The epoch of the session with the node.
    pub epoch: Option<u64>,
}

/// Liveness of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// Reachable.
    Up,
    /// Silent for longer than `cluster.suspect_after_ms`.
    Suspect,
    /// Silent for longer than `cluster.down_after_ms`; considered down.
    Silent,
    /// Shut down cleanly.
    Left,
}

impl NodeState {
    /// A suspect node still counts as up.
    #[must_use]
    pub fn is_up(self) -> bool {
        matches!(self, Self::Up | Self::Suspect)
    }
}

impl From<Liveness> for NodeState {
    fn from(liveness: Liveness) -> Self {
        match liveness {
            Liveness::Up => Self::Up,
            Liveness::Suspect => Self::Suspect,
            Liveness::TimedOut => Self::Silent,
            Liveness::Left => Self::Left,
        }
    }
}

impl ClusterStatus {
    /// The status of a standalone node.
    #[must_use]
    pub fn standalone(cluster: &str, me: &NodeKey, draining: bool) -> Self {
        Self {
            cluster: cluster.to_owned(),
            node: me.name.to_string(),
            isolated: false,
            fallback: None,
            nodes: vec![NodeStatus::local(me, draining)],
        }
    }
}

impl NodeStatus {
    /// Returns this node's own entry, which has no connection details.
    #[must_use]
    pub fn local(key: &NodeKey, draining: bool) -> Self {
        Self {
            name: key.name.to_string(),
            incarnation: key.incarnation,
            is_self: true,
            state: NodeState::Up,
            draining,
            can_work: true,
            address: None,
            heard_ms_ago: 0,
            transport: None,
            transport_since_ms: None,
            round_trip_us: None,
            outbox_bytes: 0,
            frames_in_flight: 0,
            resets: 0,
            epoch: None,
        }
    }
}

impl ClusterNodes {
    #[must_use]
    pub fn status(&self) -> ClusterStatus {
        let now_ms = self.now_ms();
        let mut nodes: Vec<NodeStatus> = self
            .peer_records()
            .iter()
            .map(|record| {
                self.node_status(record, self.find_peer(&record.key.name).as_deref(), now_ms)
            })
            .collect();
        nodes.push(NodeStatus {
            address: self.address.as_ref().map(ToString::to_string),
            can_work: self.standing() == Standing::Working,
            ..NodeStatus::local(&self.me, self.is_draining())
        });

        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        ClusterStatus {
            cluster: self.cluster.to_string(),
            node: self.me.name.to_string(),
            isolated: self.is_cut_off(),
            fallback: self.fallback.as_ref().map(|fallback| fallback.status()),
            nodes,
        }
    }

    fn node_status(
        &self,
        record: &PeerRecord,
        peer: Option<&RemoteNode>,
        now_ms: u64,
    ) -> NodeStatus {
        let mut status = NodeStatus {
            is_self: false,
            state: record.liveness.into(),
            can_work: record.is_up() && record.can_work,
            heard_ms_ago: now_ms.saturating_sub(record.last_seen_ms),
            ..NodeStatus::local(&record.key, record.draining)
        };

        let Some(peer) = peer else { return status };
        status.address = peer.address.lock().as_ref().map(ToString::to_string);
        let state = peer.state.lock();
        if record.is_up()
            && let Some(carrier) = state.carrier
        {
            let fallback = self.fallback.as_ref().map(|fallback| fallback.name());
            status.transport = if carrier.reliable {
                Some("direct")
            } else {
                fallback
            };
            status.transport_since_ms = Some(now_ms.saturating_sub(state.carrier_since_ms));
        }

        status.round_trip_us = state.round_trip_us;
        status.resets = state.resets;
        if let Some(open) = &state.session {
            status.outbox_bytes = open.session.pending_bytes();
            status.frames_in_flight = open.session.frames_in_flight();
            status.epoch = Some(open.session.epoch());
        }
        status
    }
}

/// Logs when the set of partly unreachable nodes changes. A node is partly unreachable if some of
/// the other nodes cannot reach it.
pub fn log_partition(before: &ClusterMembers, now: &ClusterMembers) {
    let unreachable_names = |members: &ClusterMembers| -> Vec<SmolStr> {
        members
            .nodes
            .iter()
            .filter(|member| !member.is_reached_by_all)
            .map(|member| member.key.name.clone())
            .collect()
    };
    match (unreachable_names(before), unreachable_names(now)) {
        (before, now) if before == now => {}
        (_, now) if now.is_empty() => tracing::info!("all nodes reach each other again"),
        (_, now) => {
            tracing::warn!(nodes = ?now, "these nodes are partly unreachable, and will not own streams until they are reachable again")
        }
    }
}
