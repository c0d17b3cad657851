//! Exchanges the usage of cluster-wide limits with the other nodes every second (see
//! [`muster_protocol::cluster::usage`]).
//!
//! Each node enforces the limits on sockets, requests and output chunks locally, and adds the usage
//! that the other nodes report.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::CredentialId;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::NodeMessage;
use muster_protocol::cluster::usage::{
    KEYS_PER_REPORT_MAX, NodeUsageReport, ReportedCounts, report_threshold,
};
use muster_protocol::limits::Tenant;
use parking_lot::Mutex;

use crate::connections::ConnectionRegistry;
use crate::context::Context;
use crate::runtime::rate_limits::RateLimitBuckets;
use crate::streams::StreamService;

pub struct ClusterUsage {
    context: Arc<Context>,
    connections: Arc<ConnectionRegistry>,
    streams: StreamService,
    pub requests: RateLimitBuckets<CredentialId>,
    /// The socket counts that this node has last reported to the other nodes.
    reported: Mutex<ReportedCounts<CredentialId>>,
    /// Set when another node may have missed earlier reports. The next report must then be
    /// complete.
    needs_full_report: AtomicBool,
}

impl ClusterUsage {
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        connections: Arc<ConnectionRegistry>,
        streams: StreamService,
    ) -> Self {
        Self {
            requests: RateLimitBuckets::new(context.limits.requests_per_credential),
            connections,
            streams,
            context: context.clone(),
            reported: Mutex::default(),
            needs_full_report: AtomicBool::new(false),
        }
    }

    /// Counts a request against its credential's rate limit.
    pub fn check_request_rate(
        &self,
        credential: CredentialId,
        tenant: Tenant,
    ) -> Result<(), Refusal> {
        let limit = tenant.request_rate(&self.context.limits);
        let now_ms = self.context.environment.monotonic_ms();
        self.requests
            .take_with_rate(credential, limit.value, now_ms)
            .map_err(|wait_ms| limit.exceeded(wait_ms))
    }

    /// Fails if the credential has reached its limit of open event streams, chunk uploads and MCP
    /// sessions.
    pub fn may_open_stream(&self, principal: &Principal) -> Result<(), Refusal> {
        let limit = principal.tenant.open_streams_limit(&self.context.limits);
        let has_capacity = self.connections.count(principal.credential).streams < limit.value;
        if has_capacity {
            Ok(())
        } else {
            Err(limit.refusal(ErrorCode::LimitReached))
        }
    }

    /// Reports this node's usage to the other nodes. Call this once a second.
    pub fn report(&self) {
        let others = self.context.cluster.others();
        if others.is_empty() {
            return;
        }

        let nodes = others.len() + 1;

        // Clear the flag before reading the usage, so that a node that joins in the meantime gets a
        // complete report next time.
        let is_full_report = self.needs_full_report.swap(false, Ordering::AcqRel);
        let threshold = report_threshold(self.context.limits.sockets_per_credential_max, nodes);
        let sockets = self.connections.socket_counts_to_report(threshold);
        let mut sockets = self
            .reported
            .lock()
            .changes(sockets.into_iter(), is_full_report);
        let mut usage = NodeUsageReport {
            is_snapshot: is_full_report,
            sockets: Vec::new(),
            requests: self
                .requests
                .take_unreported_usage(nodes, KEYS_PER_REPORT_MAX),
            chunks: self
                .streams
                .agent_buckets()
                .take_unreported_usage(nodes, KEYS_PER_REPORT_MAX),
        };

        loop {
            let rest = sockets.split_off(sockets.len().min(KEYS_PER_REPORT_MAX));
            usage.sockets = std::mem::replace(&mut sockets, rest);
            if usage.is_empty() {
                return;
            }

            // A failed send can be ignored. A node that misses this report undercounts for a while,
            // but receives a complete report once its connection is reset.
            let _ = self
                .context
                .cluster
                .send_each(&others, NodeMessage::Usage(std::mem::take(&mut usage)));
        }
    }

    /// Applies another node's report.
    pub fn receive(&self, node: &NodeKey, usage: NodeUsageReport, now_ms: u64) {
        self.connections
            .record_remote_counts(node, usage.is_snapshot, usage.sockets);
        for (credential, tokens) in usage.requests {
            self.requests.charge(credential, tokens, now_ms);
        }
        for (agent, tokens) in usage.chunks {
            self.streams.agent_buckets().charge(agent, tokens, now_ms);
        }
    }

    /// Schedules a full report, because a node has joined or lost messages.
    pub fn node_up(&self) {
        self.needs_full_report.store(true, Ordering::Release);
    }

    pub fn node_down(&self, node: &NodeKey) {
        self.connections.remove_remote_counts(node);
    }
}
