//! What the binary supplies to start the actors of a node.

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
    /// Keeps new files in place of the store.
    pub bucket: Option<Arc<dyn Bucket>>,
    pub cluster: Arc<dyn Cluster>,
    pub metrics: Metrics,
    /// Figures, alerts and webhooks.
    pub reports: ReportParts,
    /// Number of pub/sub shards: one per processor.
    pub shards: usize,
    /// Versions of the agents' protocol.
    pub versions: protocol_version::Table,
    pub negotiation: negotiation::Settings,
    /// Signs the server's attestations.
    pub server_key: ServerKey,
    /// Whether crash drills are allowed.
    pub drills: bool,
}

/// Dependencies of figures, alerts and webhooks.
pub struct ReportParts {
    pub figures: Arc<dyn FigureStore>,
    pub alerts: AlertSettings,
    /// Machine utilisation.
    pub load: Load,
    /// Who may see the global figures.
    pub figures_for: FigureSettings,
    pub webhooks: WebhookSettings,
    pub caller: Arc<dyn Caller>,
}
