//! The settings and dependencies that the binary supplies to start the actors of a node.

use std::sync::Arc;

use muster_protocol::agents::protocol_version;
use muster_protocol::limits::Limits;
use muster_protocol::money::negotiation;
use muster_protocol::reports::alerts::AlertSettings;
use muster_protocol::signing::ServerKey;
use muster_protocol::webhooks::WebhookSettings;

use crate::context::settings::{
    ConversationSettings, FigureSettings, LedgerSettings, QueueSettings, StreamSettings,
    TaskSettings,
};
use crate::metric_definitions::Metrics;
use crate::ports::bucket::Bucket;
use crate::ports::cluster::Cluster;
use crate::ports::environment::Environment;
use crate::ports::store::{FigureStore, Store};
use crate::reports::global_stats::Load;
use crate::webhooks::Caller;

pub struct Parts {
    pub environment: Environment,
    pub limits: Limits,
    pub streams: StreamSettings,
    pub ledger: LedgerSettings,
    pub tasks: TaskSettings,
    pub conversations: ConversationSettings,
    pub queue: QueueSettings,
    pub store: Arc<dyn Store>,
    /// The object storage bucket for new files. Without a bucket, files go into the store.
    pub bucket: Option<Arc<dyn Bucket>>,
    pub cluster: Arc<dyn Cluster>,
    pub metrics: Metrics,
    /// The dependencies of analytics, alerts and webhooks.
    pub reports: ReportParts,
    /// The number of pubsub shards, which is one for each processor.
    pub shards: usize,
    /// The supported versions of the protocol for messages between agents.
    pub versions: protocol_version::Table,
    pub negotiation: negotiation::Settings,
    /// The key that signs the server's attestations. Other keys are derived from it.
    pub server_key: ServerKey,
    /// Whether actors may be crashed on purpose, to test their supervision.
    pub drills: bool,
}

/// The dependencies of analytics, alerts and webhooks.
pub struct ReportParts {
    pub figures: Arc<dyn FigureStore>,
    pub alerts: AlertSettings,
    /// The source of the machine's utilization.
    pub load: Load,
    /// Who may see the statistics across all agents.
    pub figures_for: FigureSettings,
    pub webhooks: WebhookSettings,
    /// Sends the HTTP requests of webhooks.
    pub caller: Arc<dyn Caller>,
}
