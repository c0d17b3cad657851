//! Storage of interventions: questions that wait for a person's answer.

use async_trait::async_trait;
use muster_protocol::base::idempotency::Hash;
use muster_protocol::base::ids::{AppId, InterventionId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::intervention::Intervention;

use super::StoreResult;

#[async_trait]
pub trait InterventionStore: Send + Sync + 'static {
    /// Adds a question, unless the app already has `open_max` open questions. If the idempotency
    /// key has been used before, returns the original question instead.
    async fn create_intervention(
        &self,
        app: AppId,
        question: Intervention,
        key: Option<Hash>,
        open_max: usize,
    ) -> StoreResult<Intervention>;
    async fn intervention(&self, app: AppId, id: InterventionId) -> StoreResult<Intervention>;
    /// Lists an app's open questions, oldest first. If `peer` is given, only the questions for that
    /// client are listed.
    async fn open_interventions(
        &self,
        app: AppId,
        peer: Option<String>,
        after: Option<InterventionId>,
        limit: usize,
    ) -> StoreResult<Vec<Intervention>>;
    /// Stores a question's outcome. Fails with `Conflict` if the question already has one.
    async fn settle_intervention(&self, app: AppId, settled: Intervention) -> StoreResult<()>;
    /// Lists the open questions whose deadline has passed, each with its app.
    async fn due_interventions(
        &self,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<(AppId, Intervention)>>;
    /// Deletes up to `rows_max` questions settled before `settled_before`. Returns the number
    /// deleted.
    async fn purge_interventions(
        &self,
        settled_before: Timestamp,
        rows_max: usize,
    ) -> StoreResult<usize>;
}
