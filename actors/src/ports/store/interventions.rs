//! Storage of interventions: questions that wait for a person's answer.

use async_trait::async_trait;
use muster_protocol::base::idempotency::Hash;
use muster_protocol::base::ids::{AppId, InterventionId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::intervention::Intervention;

use super::StoreResult;

#[async_trait]
pub trait InterventionStore: Send + Sync + 'static {
    /// Adds a question, unless the app has `open_max` open ones. Returns the original if `key` is a
    /// repeat.
    async fn ask(
        &self,
        app: AppId,
        asked: Intervention,
        key: Option<Hash>,
        open_max: usize,
    ) -> StoreResult<Intervention>;
    async fn intervention(&self, app: AppId, id: InterventionId) -> StoreResult<Intervention>;
    /// A page of an app's open questions, oldest first, restricted to those for `peer` if given.
    async fn open_interventions(
        &self,
        app: AppId,
        peer: Option<String>,
        after: Option<InterventionId>,
        limit: usize,
    ) -> StoreResult<Vec<Intervention>>;
    /// Stores a question's outcome. `Conflict`: it is already settled.
    async fn settle_intervention(&self, app: AppId, settled: Intervention) -> StoreResult<()>;
    /// Open questions past their deadline, with their apps.
    async fn due_interventions(
        &self,
        now: Timestamp,
        most: usize,
    ) -> StoreResult<Vec<(AppId, Intervention)>>;
    /// Deletes up to `rows_max` questions settled before `settled_before`. Returns the number
    /// deleted.
    async fn purge_interventions(
        &self,
        settled_before: Timestamp,
        rows_max: usize,
    ) -> StoreResult<usize>;
}
