//! Exchanges the usage of cluster-wide limits with the other nodes every second (see
//! [`muster_protocol::cluster::usage`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::CredentialId;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::Message;
use muster_protocol::cluster::usage::{
    KEYS_PER_REPORT_MAX, ReportedCounts, Usage, report_threshold,
};
use muster_protocol::limits::Tenant;
use parking_lot::Mutex;

use crate::connections::Connections;
use crate::context::Context;
use crate::runtime::rate_limits::Buckets;
use crate::streams::Streams;

pub struct ClusterUsage {
    context: Arc<Context>,
    connections: Arc<Connections>,
    streams: Streams,
    pub requests: Buckets<CredentialId>,
    /// The socket counts that this node has last reported to the other nodes.
    told: Mutex<ReportedCounts<CredentialId>>,
    /// Whether another node may have missed earlier reports, so that the next report must be
    /// complete.
    is_news: AtomicBool,
}

impl ClusterUsage {
    #[must_use]
    pub fn new(context: &Arc<Context>, connections: Arc<Connections>, streams: Streams) -> Self {
        Self {
            requests: Buckets::new(context.limits.requests_per_credential),
            connections,
            streams,
            context: context.clone(),
            told: Mutex::default(),
            is_news: AtomicBool::new(false),
        }
    }

    /// Counts a request against its credential's rate limit.
    pub fn take_request(&self, credential: CredentialId, tenant: Tenant) -> Result<(), Refusal> {
        let limit = tenant.requests(&self.context.limits);
        let now_ms = self.context.environment.monotonic_ms();
        self.requests
            .take_at(credential, limit.value, now_ms)
            .map_err(|wait_ms| limit.exceeded(wait_ms))
    }

    /// Fails if the credential has reached its limit of open event streams, chunk uploads and MCP
    /// sessions.
    pub fn may_open_stream(&self, principal: &Principal) -> Result<(), Refusal> {
        let limit = principal.tenant.streams(&self.context.limits);
        let has_capacity = self.connections.count(principal.credential).streams < limit.value;
        if has_capacity {
            Ok(())
        } else {
            Err(limit.refusal(ErrorCode::LimitReached))
        }
    }

    /// Reports this node's usage to the other nodes. Call this once a second.
    pub fn tell(&self) {
        let others = self.context.cluster.others();
        if others.is_empty() {
            return;
        }

        let nodes = others.len() + 1;

        // Clear the flag before reading the usage, so that a node that joins in the meantime gets a
        // complete report next time.
        let is_full_report = self.is_news.swap(false, Ordering::AcqRel);
        let threshold = report_threshold(self.context.limits.sockets_per_credential_max, nodes);
        let sockets = self.connections.sockets_from(threshold);
        let mut sockets = self
            .told
            .lock()
            .changes(sockets.into_iter(), is_full_report);
        let mut usage = Usage {
            whole: is_full_report,
            sockets: Vec::new(),
            requests: self.requests.untold(nodes, KEYS_PER_REPORT_MAX),
            chunks: self
                .streams
                .agent_buckets()
                .untold(nodes, KEYS_PER_REPORT_MAX),
        };

        loop {
            let rest = sockets.split_off(sockets.len().min(KEYS_PER_REPORT_MAX));
            usage.sockets = std::mem::replace(&mut sockets, rest);
            if usage.is_empty() {
                return;
            }

            // A node that misses this message undercounts until its connection is reset. It then
            // gets a complete report.
            let _ = self
                .context
                .cluster
                .send_each(&others, Message::Usage(std::mem::take(&mut usage)));
        }
    }

    /// Applies another node's report.
    pub fn receive(&self, node: &NodeKey, usage: Usage, now_ms: u64) {
        self.connections
            .note_elsewhere(node, usage.whole, usage.sockets);
        for (credential, tokens) in usage.requests {
            self.requests.charge(credential, tokens, now_ms);
        }
        for (agent, tokens) in usage.chunks {
            self.streams.agent_buckets().charge(agent, tokens, now_ms);
        }
    }

    /// Schedules a full report, because a node has joined or lost messages.
    pub fn node_up(&self) {
        self.is_news.store(true, Ordering::Release);
    }

    pub fn node_down(&self, node: &NodeKey) {
        self.connections.forget_elsewhere(node);
    }
}
