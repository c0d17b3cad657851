//! Storage of interventions: questions that wait for a person's answer.

use async_trait::async_trait;
use muster_protocol::base::idempotency::Hash;
use muster_protocol::base::ids::{AppId, InterventionId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::intervention::Intervention;

use super::StoreResult;

#[async_trait]
pub trait InterventionStore: Send + Sync + 'static {
    /// Adds a question, if its app has fewer open ones than so many; gives the one that was asked first under its key.
    async fn ask(
        &self,
        app: AppId,
        asked: Intervention,
        key: Option<Hash>,
        open_max: usize,
    ) -> StoreResult<Intervention>;
    /// A question of an app.
    async fn intervention(&self, app: AppId, id: InterventionId) -> StoreResult<Intervention>;
    /// Open questions of an app behind one, oldest first, so many at most; to a peer, or to anybody.
    async fn open_interventions(
        &self,
        app: AppId,
        peer: Option<String>,
        after: Option<InterventionId>,
        limit: usize,
    ) -> StoreResult<Vec<Intervention>>;
    /// Stores how a question was settled; conflict: it was settled before.
    async fn settle_intervention(&self, app: AppId, settled: Intervention) -> StoreResult<()>;
    /// Open questions whose time is over, with their apps.
    async fn due_interventions(&self, now: Timestamp, most: usize)
    -> StoreResult<Vec<(AppId, Intervention)>>;
    /// Forgets questions that were settled before a time, a bounded number; gives how many.
    async fn purge_interventions(&self, settled_before: Timestamp, rows_max: usize) -> StoreResult<usize>;
}
