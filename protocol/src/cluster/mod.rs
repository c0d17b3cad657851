//! The protocol between the nodes of a cluster.
//!
//! Each pair of live nodes shares a *session*, which can run over any transport. A session delivers
//! messages once and in order. If it cannot, the session is *reset*, and both nodes learn that
//! messages may have been lost. Every protocol that is built on sessions resynchronises after a
//! reset.
//!
//! In these modules, a *peer* is another node of the cluster.
//!
//! # Layout
//! * [`frame`] and [`session`] define the frame format and reliable delivery.
//! * [`membership`] and [`reachability`] track which nodes are up and which can reach each other.
//! * [`registry`] and [`standing`] use the database to settle who is a member and who can work.
//! * [`clocks`] gives all nodes a common time.
//! * [`stream_ownership`] decides which node writes a stream, and keeps the other copies up to date.
//! * [`interest`] tracks which nodes subscribe to which topics.
//! * [`owner`] chooses the node that writes a task's stream or runs a hosted agent.
//! * [`stream`] defines the messages between a stream's owner node and the other nodes.
//! * [`polls`] forwards long-poll requests to the node that serves their session.
//! * [`presence`] replicates who is online.
//! * [`usage`] shares the usage of cluster-wide limits.

pub mod clocks;
pub mod frame;
mod hash;
pub mod interest;
pub mod membership;
pub mod owner;
pub mod polls;
pub mod presence;
pub mod reachability;
pub mod registry;
pub mod session;
pub mod standing;
pub mod stream;
pub mod stream_ownership;
pub mod usage;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::base::ids::{AgentId, CredentialId, MessageId, TaskId, UserId};
use crate::base::json::{Json, as_bytes};
use crate::base::node_key::NodeKey;
use crate::base::time::Timestamp;

/// A node that is up, as far as this node knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterMember {
    pub key: NodeKey,
    /// Whether the node is shutting down, and therefore should not become the owner of more
    /// streams.
    pub draining: bool,
    /// Whether the node has missed heartbeats. Other nodes do not wait for its acknowledgements.
    pub suspect: bool,
    /// Whether all live nodes report that they receive this node's frames.
    pub is_reached_by_all: bool,
    /// Whether the node may own streams, hosted agents and periodic jobs (see [`standing`]).
    pub can_work: bool,
}

/// The nodes that are up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterMembers {
    /// The live nodes including this one, sorted by name.
    pub nodes: Vec<ClusterMember>,
    /// Whether this node is cut off from the cluster, which means that it expects other nodes but
    /// receives frames from none of them. The other nodes may have declared it dead and taken over
    /// its work. An isolated node therefore does not become the owner of any more streams or hosted
    /// agents.
    pub isolated: bool,
}

impl ClusterMembers {
    /// Returns whether a node is up and may own streams, hosted agents and periodic jobs.
    #[must_use]
    pub fn can_work(&self, node: &NodeKey) -> bool {
        self.nodes
            .iter()
            .any(|member| member.key == *node && member.can_work)
    }
}

/// A message between nodes, encoded as MessagePack with field names. Messages are length-prefixed,
/// so an older node can skip unknown fields and unknown messages.
///
/// Nodes of adjacent releases must understand each other, so the serialized names must not change,
/// here or in the nested types.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum NodeMessage {
    /// Changes to the sender's topic subscriptions.
    Interest(SubscriptionUpdate),
    /// Acknowledges a [`SubscriptionUpdate`]. The node that sends this acknowledgement now forwards
    /// the events of the update's topics to the node that subscribed.
    #[serde(rename = "InterestNoted")]
    InterestAck {
        token: u64,
    },
    /// An event that was published on the sending node, for subscribers on the receiving node.
    Publish {
        topic: SmolStr,
        event: SmolStr,
        #[serde(with = "as_bytes")]
        payload: Json,
    },
    /// Tells the receiver that stored data has changed, so that the receiver can update its caches.
    Notice(ChangeNotification),
    /// A message about a task's stream.
    Stream(stream::StreamMessage),
    Presence(presence::PresenceMessage),
    /// A usage report for cluster-wide limits.
    Usage(usage::NodeUsageReport),
    /// Mailbox updates for agents connected to the receiver.
    Mail(MailboxUpdates),
    /// A forwarded long-poll request or its response.
    Poll(polls::ForwardedPoll),
    /// Hosted agent traffic.
    Hosted(Box<crate::hosted::relay::HostedMessage>),
}

/// Notifies a node of changes to the mailboxes of agents that are connected to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MailboxUpdates {
    /// Agents with new messages.
    #[serde(rename = "news")]
    pub agents_with_new_messages: Vec<AgentId>,
    /// The messages that must no longer be delivered, each with its recipient.
    pub settled: Vec<(AgentId, MessageId)>,
}

/// A change to the set of topics that the sending node subscribes to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionUpdate {
    /// Identifies this update, so that the receiver can acknowledge it with an `InterestAck`. The
    /// value 0 means that no acknowledgement is needed.
    pub token: u64,
    /// Whether this replaces all of the sender's earlier subscriptions.
    #[serde(rename = "whole")]
    pub replaces_all: bool,
    /// Topics to subscribe to.
    #[serde(rename = "wanted")]
    pub subscribed: Vec<SmolStr>,
    /// Topics to unsubscribe from.
    #[serde(rename = "unwanted")]
    pub unsubscribed: Vec<SmolStr>,
}

/// Notifies other nodes of a change to stored data that they cache or act on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeNotification {
    /// These credentials are no longer valid.
    CredentialsEnded {
        credentials: Vec<CredentialId>,
        /// The reason with which the connections that use these credentials are closed.
        reason: SmolStr,
    },
    /// An agent was stopped, so its connections must be closed.
    AgentEnded { agent: AgentId, reason: SmolStr },
    /// An agent's record has changed.
    AgentChanged { agent: AgentId },
    /// A block between two agents was added or removed.
    BlocksChanged { agents: [AgentId; 2] },
    /// A task's provider went offline at `since`. If `since` is `None`, the provider is back.
    TaskStalled {
        task: TaskId,
        since: Option<Timestamp>,
    },
    /// A user has become the owner of a client agent.
    #[serde(rename = "Claimed")]
    AgentClaimed { agent: AgentId, owner: UserId },
}

impl NodeMessage {
    pub fn encode(&self) -> Result<Vec<u8>, rmp_serde::encode::Error> {
        rmp_serde::to_vec_named(self)
    }

    /// Decodes the output of [`Self::encode`], possibly from another version.
    ///
    /// # Errors
    /// Fails if the message is malformed or unknown to this version.
    pub fn decode(bytes: &[u8]) -> Result<Self, rmp_serde::decode::Error> {
        rmp_serde::from_slice(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_and_carry_payloads_untouched() {
        let payload = Json::from_trusted_bytes(r#"{"n":1e999,"s":"ü"}"#.as_bytes().to_vec().into());
        let message = NodeMessage::Publish {
            topic: "agent:1".into(),
            event: "new_message".into(),
            payload,
        };
        assert_eq!(
            NodeMessage::decode(&message.encode().unwrap()).unwrap(),
            message
        );

        let notice = NodeMessage::Notice(ChangeNotification::BlocksChanged {
            agents: [AgentId::from_bytes([1; 16]), AgentId::from_bytes([2; 16])],
        });
        assert_eq!(
            NodeMessage::decode(&notice.encode().unwrap()).unwrap(),
            notice
        );
    }

    #[test]
    fn what_a_newer_node_adds_is_passed_over_and_what_is_unknown_is_an_error() {
        #[derive(Serialize)]
        enum Newer {
            InterestNoted { token: u64, more: &'static str },
            Unheard { of: u8 },
        }
        let known = rmp_serde::to_vec_named(&Newer::InterestNoted {
            token: 7,
            more: "x",
        })
        .unwrap();

        assert_eq!(
            NodeMessage::decode(&known).unwrap(),
            NodeMessage::InterestAck { token: 7 }
        );

        assert!(
            NodeMessage::decode(&rmp_serde::to_vec_named(&Newer::Unheard { of: 1 }).unwrap())
                .is_err()
        );
    }

    #[test]
    fn a_payload_that_is_no_json_is_refused() {
        #[derive(Serialize)]
        enum Broken {
            Publish {
                topic: &'static str,
                event: &'static str,
                payload: &'static [u8],
            },
        }

        for payload in [&b"{"[..], b"", b"1 2", b"\xff"] {
            let bytes = rmp_serde::to_vec_named(&Broken::Publish {
                topic: "t",
                event: "e",
                payload,
            })
            .unwrap();
            assert!(NodeMessage::decode(&bytes).is_err(), "{payload:?}");
        }
    }
}
