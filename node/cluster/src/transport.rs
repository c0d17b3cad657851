//! The interface of a fallback transport, such as Redis, which carries frames between nodes that
//! have no direct connection.
//!
//! A transport treats frames as opaque and may lose, duplicate, delay or reorder them. The session
//! (`muster_protocol::cluster::session`) restores order and reliability.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use muster_protocol::base::node_key::NodeKey;
use serde::Serialize;
use utoipa::ToSchema;

#[async_trait]
pub trait FallbackTransport: Send + Sync + 'static {
    /// The transport's name, for operators.
    fn name(&self) -> &'static str;

    /// Starts delivering this node's frames and all broadcasts to `inbound`. This is called once,
    /// before anything is sent.
    fn start(&self, inbound: Arc<dyn FrameReceiver>);

    /// Returns the number of the current connection, or `None` while the transport is down. If the
    /// number changes, frames that were in flight may have been lost.
    fn connection_number(&self) -> Option<u64>;

    /// Whether this node may receive frames from nodes that cannot receive this node's frames.
    fn may_be_one_way(&self) -> bool;

    /// Queues a frame without blocking. Returns `false` if the transport is down or its queue is
    /// full, in which case the caller retries later.
    fn send(&self, to: &NodeKey, frame: Bytes) -> bool;

    /// Like [`Self::send`], but broadcasts to all nodes, for discovery.
    fn announce(&self, frame: Bytes) -> bool;

    fn status(&self) -> TransportStatus;

    /// Flushes queued frames within a short timeout, then stops.
    async fn close(&self);
}

/// State of the fallback transport.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct TransportStatus {
    /// Name of the transport.
    pub name: &'static str,
    /// Whether it can send frames.
    pub up: bool,
    /// Milliseconds since `up` last changed.
    pub since_ms: u64,
    /// The reason, if it is down or may not reach every node.
    pub problem: Option<String>,
    /// Bytes of frames queued for sending.
    pub queue_bytes: usize,
}

/// Receives frames from a transport.
pub trait FrameReceiver: Send + Sync + 'static {
    /// Handles an authenticated frame without blocking. Frames for other processes are ignored.
    fn receive(&self, frame: Bytes);

    /// Reports that a process is currently not connected to the transport.
    fn on_node_absent(&self, node: &NodeKey);
}
