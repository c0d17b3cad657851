//! Tells the connections on this node when messages from another node may have been lost.
//!
//! A channel with history fetches such messages from the store. Other channels, patterns, groups
//! without a queue and direct messages cannot, so their clients get a `gap` frame.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::realtime::frame;
use muster_protocol::wire::websocket::encoder;
use parking_lot::Mutex;

use super::directory::PeerDirectory;
use super::socket::PeerMode;

/// Losses within this time share one frame, because an overloaded link is reset again and again.
const NOTICE_DELAY: Duration = Duration::from_secs(1);
const LOST_NODES_MAX: usize = 256;

pub struct GapNotices {
    directory: Arc<PeerDirectory>,
    /// The processes that went down without a goodbye, oldest first.
    lost_nodes: Mutex<VecDeque<NodeKey>>,
    is_scheduled: AtomicBool,
}

impl GapNotices {
    pub(super) fn new(directory: Arc<PeerDirectory>) -> Arc<Self> {
        Arc::new(Self {
            directory,
            lost_nodes: Mutex::default(),
            is_scheduled: AtomicBool::new(false),
        })
    }

    pub(crate) fn node_lost(self: &Arc<Self>, node: NodeKey) {
        let mut lost_nodes = self.lost_nodes.lock();
        if lost_nodes.len() == LOST_NODES_MAX {
            lost_nodes.pop_front();
        }
        lost_nodes.push_back(node);
        drop(lost_nodes);

        self.schedule();
    }

    /// A lost process that comes back was only cut off, and may have accepted messages until now.
    pub(crate) fn node_up(self: &Arc<Self>, node: &NodeKey) {
        if self.lost_nodes.lock().contains(node) {
            self.schedule();
        }
    }

    /// Sends a `gap` frame soon to every connection that can have missed something.
    pub(crate) fn schedule(self: &Arc<Self>) {
        if self.is_scheduled.swap(true, Ordering::AcqRel) {
            return;
        }

        let notices = self.clone();
        muster_platform::spawn(async move {
            tokio::time::sleep(NOTICE_DELAY).await;
            notices.is_scheduled.store(false, Ordering::Release);

            for peer in notices.directory.all() {
                let socket = peer.socket();
                let channels = peer.subscriptions_without_recovery();
                let receives_direct = socket.mode != PeerMode::Listening;
                if socket.is_open() && (receives_direct || !channels.is_empty()) {
                    socket.write_direct(&encoder::text(&frame::gap(&channels)));
                }
                // A node can have very many connections.
                tokio::task::consume_budget().await;
            }
        });
    }
}
