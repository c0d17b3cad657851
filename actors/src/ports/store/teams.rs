//! Storage of teams and their entries.

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, TeamId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::teams::{Entry, EntryKind, Team};

use super::{Page, PageRequest, StoreResult};

/// Teams and what they keep.
#[async_trait]
pub trait TeamStore: Send + Sync + 'static {
    /// Adds a team, unless its owner has made `teams_max`.
    async fn create_team(&self, team: Team, teams_max: usize) -> StoreResult<()>;
    async fn team(&self, id: TeamId) -> StoreResult<Team>;
    /// Stores a team that is one version further than the one stored, and what it keeps; of its entries the newest
    /// stay, so many and so many bytes of them. Conflict: another version is stored.
    async fn save_team(
        &self,
        team: Team,
        entries: Vec<Entry>,
        count_max: usize,
        bytes_max: usize,
    ) -> StoreResult<()>;
    /// The teams an agent belongs to.
    async fn teams_of(&self, agent: AgentId, page: PageRequest) -> StoreResult<Page<Team>>;
    /// What a team keeps, of one sort or of all; with `terms`, only what it knows and finds by all of them.
    async fn team_entries(
        &self,
        team: TeamId,
        kind: Option<EntryKind>,
        terms: Vec<String>,
        page: PageRequest,
    ) -> StoreResult<Page<Entry>>;
    /// Notes the terms of so many entries that were kept before there were any; says how many there were.
    async fn index_team_entries(&self, limit: usize) -> StoreResult<usize>;
    /// Teams with a vote whose time is over, the longest over first.
    async fn teams_due(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<TeamId>>;
}
