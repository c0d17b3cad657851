//! Storage of teams, which are named groups of agents, and of the entries that their members post.
//!
//! The transaction that changes a team's vote also starts or wakes the tasks that are involved.
//! `DealWrites` describes those extra writes.

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, TeamId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::teams::{Team, TeamEntryKind, TeamLogEntry};

use super::deals::DealWrites;
use super::{PageRequest, ResultPage, StoreResult};

#[async_trait]
pub trait TeamStore: Send + Sync + 'static {
    /// Adds a team, unless its owner has already created `teams_max` teams.
    async fn create_team(&self, team: Team, teams_max: usize) -> StoreResult<()>;
    async fn team(&self, id: TeamId) -> StoreResult<Team>;
    /// Returns how much of its owner's storage quota a team's log uses.
    async fn team_log_bytes(&self, id: TeamId) -> StoreResult<u64>;
    /// Returns the team that this owner created with the idempotency key `key`. Teams that were
    /// created before `since` are ignored.
    async fn team_created_with(
        &self,
        owner: AgentId,
        key: u64,
        since: Timestamp,
    ) -> StoreResult<Option<Team>>;
    /// Stores the next version of a team and adds `entries`. To stay within `count_max` and
    /// `bytes_max`, evicts the oldest messages. Fails with `LimitReached` if that leaves no room for
    /// a note, an escalation or a new vote. Fails with `Conflict` if the stored version is not the
    /// preceding one.
    async fn save_team(
        &self,
        team: Team,
        entries: Vec<TeamLogEntry>,
        count_max: usize,
        bytes_max: usize,
        writes: DealWrites,
    ) -> StoreResult<()>;
    /// The teams an agent belongs to.
    async fn teams_of(&self, agent: AgentId, page: PageRequest) -> StoreResult<ResultPage<Team>>;
    /// Lists a team's entries, optionally only those of one kind. If there are `search_terms`, only
    /// the knowledge entries that match all of them are listed.
    async fn team_entries(
        &self,
        team: TeamId,
        kind: Option<TeamEntryKind>,
        search_terms: Vec<String>,
        page: PageRequest,
    ) -> StoreResult<ResultPage<TeamLogEntry>>;
    /// Teams with a vote past its deadline, most overdue first.
    async fn teams_due(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<TeamId>>;
}
