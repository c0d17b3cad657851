//! Builds the fleet map. It picks agents and lines from the counted traffic (hires, messages and
//! payments), and adds what the caller may know about each agent.
//!
//! A `user` of `None` stands for the operator, who sees everything.

use std::collections::{HashMap, HashSet};

use muster_protocol::admin::ListFilter;
use muster_protocol::admin::map::{AgentState, FleetMap, MapAgent, MapQuery};
use muster_protocol::admin::traffic::{AgentTraffic, MapScope, MapSelection, RankedTraffic};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::reports::alerts::{WINDOW_MINUTES, failure_rate};
use muster_protocol::reports::analytics::{AnalyticsInterval, Figures};

use super::Admin;
use crate::ports::store::analytics::AnalyticsQuery;
use crate::ports::store::{AgentMatch, MapAgentRecord, StoreResult};

/// Picks the map of a search. Agents with exactly the searched name have the map to themselves,
/// because busier agents with longer names could otherwise crowd them out.
fn select_matches(
    traffic: &RankedTraffic,
    mut scope: MapScope,
    matches: &[AgentMatch],
    limit: usize,
) -> MapSelection {
    let mut select = |agents: &[AgentMatch]| {
        scope.searched = Some(agents.iter().map(|agent| agent.id).collect());
        let mut selection = traffic.select(&scope, limit);

        let own_agents = agents.iter().filter(|agent| agent.is_own);
        let own_ids = own_agents.map(|agent| agent.id).collect();
        add_idle_agents(&mut selection, own_ids, limit);
        selection
    };

    let mut exact_matches = matches.to_vec();
    exact_matches.retain(|agent| agent.is_exact);
    let exact_selection = select(&exact_matches);
    if exact_selection.agents.is_empty() {
        return select(matches);
    }
    exact_selection
}

/// Fills the map's spare room with those of the `candidates` that have no traffic.
fn add_idle_agents(selection: &mut MapSelection, candidates: Vec<AgentId>, limit: usize) {
    if selection.omitted.agents > 0 {
        selection.omitted.idle_agents = true;
        return;
    }

    // Every agent with traffic is on the map, so any other candidate is idle.
    for id in candidates {
        if selection.agents.iter().any(|agent| agent.id == id) {
            continue;
        }
        if selection.agents.len() == limit {
            selection.omitted.idle_agents = true;
            return;
        }
        selection.agents.push(AgentTraffic::idle(id));
    }
}

impl Admin {
    pub async fn fleet_map(&self, query: MapQuery) -> StoreResult<FleetMap> {
        let MapQuery {
            period,
            filter,
            limit,
        } = query;
        let _lock = self.lock_queries(filter.user).await;

        let count = self.traffic_counts.latest(&self.core, period).await?;
        let selection = self.select_map(&count.traffic, &filter, limit).await?;

        Ok(FleetMap {
            period: period.name,
            from: count.from,
            to: count.to,
            coverage: count.coverage,
            retained_from: self
                .retained_from(count.to)
                .filter(|time| *time > count.from),
            agents: self.describe_agents(&selection.agents, filter.user).await?,
            lines: selection.lines,
            totals: selection.totals,
            omitted: selection.omitted,
        })
    }

    async fn select_map(
        &self,
        traffic: &RankedTraffic,
        filter: &ListFilter,
        limit: usize,
    ) -> StoreResult<MapSelection> {
        let store = &self.core.store;
        let mut scope = MapScope::default();
        if let Some(user) = filter.user {
            let ids = store.owned_ids(user).await?;
            scope.owned = Some(ids.into_iter().map(AgentId::from_bytes).collect());
        }

        let searched_id = filter.searched_id().map(AgentId::from_bytes);
        if searched_id.is_none() && filter.text.is_some() {
            let matches = store.agents_named(filter.clone()).await?;
            return Ok(select_matches(traffic, scope, &matches, limit));
        }

        // An id is not looked up, because an erased or private agent can have lines too.
        scope.searched = match (searched_id, filter.agent) {
            (Some(one), Some(other)) if one != other => Some(Vec::new()),
            (one, other) => one.or(other).map(|agent| vec![agent]),
        };
        let mut selection = traffic.select(&scope, limit);

        // One extra agent reveals whether the map is too small for the idle agents.
        let newest_agents = store.newest_agents(filter.clone(), limit + 1).await?;
        add_idle_agents(&mut selection, newest_agents, limit);
        Ok(selection)
    }

    /// Returns the time before which the retention settings allow tasks or messages to be deleted.
    fn retained_from(&self, now: Timestamp) -> Option<Timestamp> {
        let core = &self.core;
        let retentions_ms = [
            core.tasks.retention.settings.retention_ms,
            core.conversations.settings.retention_ms,
            core.limits.message_ids_kept_ms,
        ];
        let shortest_ms = retentions_ms.into_iter().filter(|ms| *ms > 0).min()?;
        Some(now.plus_ms(-i64::try_from(shortest_ms).ok()?))
    }

    async fn describe_agents(
        &self,
        agents: &[AgentTraffic],
        user: Option<UserId>,
    ) -> StoreResult<Vec<MapAgent>> {
        let ids = agents.iter().map(|agent| agent.id).collect();
        let records = self.core.store.map_agents(ids, user).await?;
        let failing_agents = self.failing_agents(&records).await?;

        let state_of = |record: &MapAgentRecord| {
            if !self.core.online.contains(record.id) {
                AgentState::Offline
            } else if failing_agents.contains(&record.id) {
                AgentState::Failing
            } else if record.is_own && record.is_busy {
                AgentState::Busy
            } else {
                AgentState::Online
            }
        };

        let mut described = Vec::new();
        for agent in agents {
            let record = records.iter().find(|record| record.id == agent.id);
            let own_record = record.filter(|record| record.is_own);
            described.push(MapAgent {
                id: agent.id,
                name: record.map(|record| record.name.clone()),
                did: record.map(|record| record.did.clone()),
                own: own_record.is_some(),
                owner: own_record.and_then(|record| record.owner.clone()),
                state: record.map(state_of),
                sent: agent.sent,
                received: agent.received,
            });
        }
        Ok(described)
    }

    /// Returns those of the caller's online agents whose recent tasks fail often enough for an alert.
    async fn failing_agents(&self, records: &[MapAgentRecord]) -> StoreResult<HashSet<AgentId>> {
        let agents: Vec<AgentId> = records
            .iter()
            .filter(|record| record.is_own && self.core.online.contains(record.id))
            .map(|record| record.id)
            .collect();
        if agents.is_empty() {
            return Ok(HashSet::new());
        }

        let interval = AnalyticsInterval::Minute;
        let now = self.core.environment.now();
        let query = AnalyticsQuery {
            agents,
            interval,
            from: interval.floor(now.plus_ms(-WINDOW_MINUTES * interval.ms())),
        };
        let analytics = self.core.analytics.store();
        let mut windows: HashMap<AgentId, Figures> = HashMap::new();
        for (agent, _, figures) in analytics.analytics_by_agent_and_capability(query).await? {
            windows.entry(agent).or_default().add(&figures);
        }

        let settings = &self.core.alerts.settings;
        windows.retain(|_, window| failure_rate(window, settings, None).is_some());
        Ok(windows.into_keys().collect())
    }
}
