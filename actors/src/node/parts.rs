//! The settings and dependencies that the binary supplies to start the actors of a node.

use std::sync::Arc;

use muster_platform::environment::Environment;
use muster_protocol::limits::Limits;
use muster_protocol::money::negotiation;
use muster_protocol::reports::alerts::AlertSettings;
use muster_protocol::signing::ServerKey;
use muster_protocol::webhooks::WebhookSettings;
use muster_store::Store;
use muster_store::types::AnalyticsStore;

use crate::context::settings::{
    AnalyticsSettings, ConversationSettings, LedgerSettings, QueueSettings, StreamSettings,
    TaskSettings,
};
use crate::metric_definitions::Metrics;
use crate::ports::bucket::FileBucket;
use crate::ports::cluster::Cluster;
use crate::reports::global_stats::SystemLoadProbe;
use crate::webhooks::WebhookCaller;

pub struct NodeParts {
    pub environment: Environment,
    pub limits: Limits,
    pub streams: StreamSettings,
    pub ledger: LedgerSettings,
    pub tasks: TaskSettings,
    pub conversations: ConversationSettings,
    pub queue: QueueSettings,
    pub store: Arc<Store>,
    /// The object storage bucket for new files. Without a bucket, files go into the store.
    pub bucket: Option<Arc<dyn FileBucket>>,
    pub cluster: Arc<dyn Cluster>,
    pub metrics: Metrics,
    /// The dependencies of analytics, alerts and webhooks.
    pub reports: ReportParts,
    /// The number of pubsub shards, which is one for each processor.
    pub shards: usize,
    pub negotiation: negotiation::NegotiationSettings,
    /// The key that signs the server's attestations. Other keys are derived from it.
    pub server_key: ServerKey,
    /// Whether actors may be crashed on purpose, to test their supervision.
    pub allows_crash_drills: bool,
}

/// The dependencies of analytics, alerts and webhooks.
pub struct ReportParts {
    pub analytics_store: Arc<dyn AnalyticsStore>,
    pub alerts: AlertSettings,
    /// The source of the machine's utilization.
    pub load: SystemLoadProbe,
    /// Who may see the statistics across all agents.
    pub analytics_settings: AnalyticsSettings,
    pub webhooks: WebhookSettings,
    /// Sends the HTTP requests of webhooks.
    pub caller: Arc<dyn WebhookCaller>,
}
