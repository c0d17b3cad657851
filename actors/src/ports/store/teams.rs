//! Storage of teams and their entries.

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, TeamId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::teams::{Entry, EntryKind, Team};

use super::deals::DealWrites;
use super::{Page, PageRequest, StoreResult};

#[async_trait]
pub trait TeamStore: Send + Sync + 'static {
    /// Adds a team, unless its owner has made `teams_max`.
    async fn create_team(&self, team: Team, teams_max: usize) -> StoreResult<()>;
    async fn team(&self, id: TeamId) -> StoreResult<Team>;
    /// The owner's team that has `key` as its `created_with`, unless it is older than `since`.
    async fn team_created_with(
        &self,
        owner: AgentId,
        key: u64,
        since: Timestamp,
    ) -> StoreResult<Option<Team>>;
    /// Stores the next version of a team and adds `entries`, retaining the newest within
    /// `count_max` and `bytes_max`. `Conflict`: the stored version is not the preceding one.
    async fn save_team(
        &self,
        team: Team,
        entries: Vec<Entry>,
        count_max: usize,
        bytes_max: usize,
        writes: DealWrites,
    ) -> StoreResult<()>;
    /// The teams an agent belongs to.
    async fn teams_of(&self, agent: AgentId, page: PageRequest) -> StoreResult<Page<Team>>;
    /// A team's entries, optionally of one kind. With `terms`, only knowledge entries that match
    /// all of them.
    async fn team_entries(
        &self,
        team: TeamId,
        kind: Option<EntryKind>,
        terms: Vec<String>,
        page: PageRequest,
    ) -> StoreResult<Page<Entry>>;
    /// Indexes up to `limit` entries that predate the search index. Returns the number indexed.
    async fn index_team_entries(&self, limit: usize) -> StoreResult<usize>;
    /// Teams with a vote past its deadline, most overdue first.
    async fn teams_due(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<TeamId>>;
}
