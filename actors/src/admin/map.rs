//! Builds the fleet map. It picks agents and lines from the counted traffic (hires, messages and
//! payments), and adds what the caller may know about each agent.
//!
//! A `user` of `None` stands for the operator, who sees everything.

use std::collections::{HashMap, HashSet};

use muster_protocol::admin::ListFilter;
use muster_protocol::admin::map::{AgentState, FleetMap, MapAgent, MapOwner, MapQuery};
use muster_protocol::admin::traffic::{AgentTraffic, MapScope, MapSelection, RankedTraffic};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::reports::alerts::{WINDOW_MINUTES, failure_rate};
use muster_protocol::reports::analytics::{AnalyticsInterval, Figures};
use muster_store::StoreResult;
use muster_store::types::{AgentMatch, AnalyticsQuery, MapAgentRecord, UserAgents};

use super::Admin;

/// The agents that a map is about.
enum MapSubject {
    /// The agents that match a search text.
    Matches(Vec<AgentMatch>),
    /// The agents with the `searched` ids, or all agents. The `newest` of them fill any spare room.
    Ids {
        searched: Option<Vec<AgentId>>,
        newest: Vec<AgentId>,
    },
}

fn select_map(
    traffic: &RankedTraffic,
    mut scope: MapScope,
    subject: MapSubject,
    limit: usize,
) -> MapSelection {
    match subject {
        MapSubject::Matches(matches) => select_matches(traffic, scope, &matches, limit),
        MapSubject::Ids { searched, newest } => {
            scope.searched = searched;
            let mut selection = traffic.select(&scope, limit);
            add_idle_agents(&mut selection, newest, limit);
            selection
        }
    }
}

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
    if !exact_matches.is_empty() {
        let exact_selection = select(&exact_matches);
        if !exact_selection.agents.is_empty() {
            return exact_selection;
        }
    }
    select(matches)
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

        let user_agents = match filter.user {
            Some(user) => Some(self.core.store.user_agents(user).await?),
            None => None,
        };
        let scope = MapScope {
            owned: user_agents.as_ref().map(UserAgents::all),
            searched: None,
        };
        let subject = self.find_subject(&filter, limit).await?;

        let count = self.traffic_counts.latest(&self.core, period).await?;
        let count = count.read().await;
        let selection = select_map(&count.traffic, scope, subject, limit);
        let mut map = FleetMap {
            period: period.name,
            from: count.from,
            to: count.to,
            coverage: count.coverage(),
            recounted_at: count.recounted_at,
            retained_from: self
                .retained_from(count.to)
                .filter(|time| *time > count.from),
            agents: Vec::new(),
            lines: selection.lines,
            totals: selection.totals,
            omitted: selection.omitted,
        };
        // The count cannot be refreshed while it is locked.
        drop(count);

        map.agents = self.describe_agents(&selection.agents, filter.user).await?;
        if let Some((user, user_agents)) = filter.user.zip(user_agents) {
            self.add_former_owner(&mut map.agents, user, &user_agents.erased)
                .await?;
        }
        Ok(map)
    }

    async fn find_subject(&self, filter: &ListFilter, limit: usize) -> StoreResult<MapSubject> {
        let store = &self.core.store;
        let searched_id = filter.searched_id().map(AgentId::from_bytes);
        if searched_id.is_none() && filter.text.is_some() {
            return Ok(MapSubject::Matches(
                store.agents_named(filter.clone()).await?,
            ));
        }

        // An id is not looked up, because an erased or private agent can have lines too.
        let searched = match (searched_id, filter.agent) {
            (Some(one), Some(other)) if one != other => Some(Vec::new()),
            (one, other) => one.or(other).map(|agent| vec![agent]),
        };
        // One extra agent reveals whether the map is too small for the idle agents.
        let newest = store.newest_agents(filter.clone(), limit + 1).await?;
        Ok(MapSubject::Ids { searched, newest })
    }

    /// Names the user as the owner of those `agents` that the user has erased.
    async fn add_former_owner(
        &self,
        agents: &mut [MapAgent],
        user: UserId,
        erased: &[AgentId],
    ) -> StoreResult<()> {
        if erased.is_empty() {
            return Ok(());
        }

        let name = self.core.store.user(user).await?.name;
        let owner = MapOwner { id: user, name };
        for agent in agents.iter_mut().filter(|agent| erased.contains(&agent.id)) {
            agent.owner = Some(owner.clone());
        }
        Ok(())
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
