//! Lists and statistics for the console and the admin endpoints. The data comes from the store, and
//! from the memory of all nodes.
//!
//! Many functions take an optional `user`. `None` stands for the operator, who sees everything.
//!
//! A *pool* summarises the connected workers of one capability. The *backlog* is the unfinished
//! work. A task is *stuck* if it has been pending for too long.

mod active_alerts;
mod activity;
mod backlog;
mod cluster_queries;
mod deals;
mod instances;
mod map;
mod node_state;
mod tasks;
mod traffic_counts;
mod unclaimable;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

use muster_protocol::admin::live::{LiveRow, NodePage};
use muster_protocol::admin::stored::StoredRow;
use muster_protocol::admin::{
    AdminList, AgentRef, Backlog, ListFilter, LiveList, Overview, StoredList,
};
use muster_protocol::agents::capability::normalized;
use muster_protocol::base::ids::{AgentId, ConnectionId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_store::StoreResult;
use muster_store::types::{AdminQuery, PageRequest, ResultPage};
use tokio::sync::{Mutex, MutexGuard};

use self::backlog::BacklogWatch;
pub use self::cluster_queries::detect_omitted_nodes;
use self::cluster_queries::{ClusterQueries, ClusterQuery};
use self::traffic_counts::TrafficCounts;
use self::unclaimable::OnlineAgentsCache;
use crate::realtime::Realtime;
use crate::services::Core;

pub struct Admin {
    core: Arc<Core>,
    realtime: Arc<Realtime>,
    cluster_queries: ClusterQueries,
    operator_queries: Mutex<()>,
    user_queries: Mutex<()>,
    backlog_watch: parking_lot::Mutex<BacklogWatch>,
    online_agents: OnlineAgentsCache,
    traffic_counts: TrafficCounts,
    started_at: Timestamp,
    /// The key that protects the console's cookies. It is the same on all nodes.
    pub session_key: [u8; 32],
}

impl Admin {
    pub(crate) fn new(
        core: &Arc<Core>,
        realtime: &Arc<Realtime>,
        session_key: [u8; 32],
    ) -> Arc<Self> {
        let admin = Arc::new(Self {
            core: core.clone(),
            realtime: realtime.clone(),
            cluster_queries: ClusterQueries::default(),
            operator_queries: Mutex::default(),
            user_queries: Mutex::default(),
            backlog_watch: parking_lot::Mutex::default(),
            online_agents: OnlineAgentsCache::default(),
            traffic_counts: TrafficCounts::default(),
            started_at: core.environment.now(),
            session_key,
        });
        let weak_admin: Weak<Self> = Arc::downgrade(&admin);
        // `set` fails only if the cell is already set, and a node has only one admin service.
        let _ = core.alerts.cluster_alerts.set(weak_admin);
        admin
    }

    pub async fn list(
        &self,
        list: AdminList,
        filter: ListFilter,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Json>> {
        match list {
            AdminList::Stored(list) => {
                let ResultPage { items, total, next } =
                    self.list_stored(list, filter, page).await?;
                Ok(ResultPage {
                    items: items.iter().map(Json::from_value).collect(),
                    total,
                    next,
                })
            }
            AdminList::Live(list) => self.list_live(list, filter, page).await,
        }
    }

    pub async fn backlog(&self, user: Option<UserId>) -> StoreResult<Backlog> {
        let _lock = self.lock_queries(user).await;
        self.core
            .store
            .backlog(user, self.stuck_before(), self.core.environment.now())
            .await
    }

    pub async fn overview(&self, user: Option<UserId>) -> StoreResult<Overview> {
        let Core {
            context,
            online,
            agents,
            ..
        } = &*self.core;
        let (agents, agents_online) = match user {
            None => (context.store.count_agents().await?, online.ids().len()),
            Some(user) => {
                let _lock = self.lock_queries(Some(user)).await;
                let owned = context
                    .store
                    .owned_ids(user)
                    .await?
                    .into_iter()
                    .map(AgentId::from_bytes);

                let page = PageRequest {
                    limit: 1,
                    after: None,
                };
                let total = agents.owned_by(user, page).await?.total;
                (total, owned.filter(|agent| online.contains(*agent)).count())
            }
        };

        let count_request = ClusterQuery::List {
            list: LiveList::Connections,
            filter: ListFilter::all(user).into(),
            below: None,
            count: 0,
        };
        let connections = self.query_all_nodes(count_request).await?.total;
        Ok(Overview {
            agents,
            agents_online: agents_online as u64,
            connections,
            money: self.money_overview(user).await?,
            backlog: self.backlog(user).await?,
        })
    }

    /// Closes a connection, which may be on any node. Returns `false` if the user has no connection
    /// with this id.
    pub async fn disconnect(&self, id: ConnectionId, user: Option<UserId>) -> StoreResult<bool> {
        Ok(self
            .query_all_nodes(ClusterQuery::Disconnect { id, user })
            .await?
            .total
            > 0)
    }

    /// Waits until the caller may run a query. A search can scan a whole table, so at most two
    /// queries run at once: one for the operator, and one for all users together.
    async fn lock_queries(&self, user: Option<UserId>) -> MutexGuard<'_, ()> {
        let lock = if user.is_some() {
            &self.user_queries
        } else {
            &self.operator_queries
        };
        lock.lock().await
    }

    /// Returns the time `limits.provider_absent_ms` ago. A task that has been pending since before
    /// this time counts as stuck.
    fn stuck_before(&self) -> Timestamp {
        let absent_ms = i64::try_from(self.core.limits.provider_absent_ms).unwrap_or(i64::MAX);
        self.core.environment.now().plus_ms(-absent_ms)
    }

    /// Reads a page of a list from the store, and adds live information such as who is online.
    pub async fn list_stored(
        &self,
        list: StoredList,
        filter: ListFilter,
        page: PageRequest,
    ) -> StoreResult<ResultPage<StoredRow>> {
        let pools = if list == StoredList::Queues {
            self.pools(filter.user).await?
        } else {
            BTreeMap::new()
        };
        let _lock = self.lock_queries(filter.user).await;
        let online = match filter.status.as_deref() {
            Some("online" | "offline") => self.core.online.ids().into_iter().collect(),
            _ => Vec::new(),
        };

        let user = filter.user;
        let query = AdminQuery {
            filter,
            page,
            stuck_before: self.stuck_before(),
            now: self.core.environment.now(),
            online,
        };

        let ResultPage {
            mut items,
            total,
            next,
        } = self.core.store.admin_list(list, query).await?;
        let ids = items
            .iter_mut()
            .flat_map(StoredRow::agent_refs_mut)
            .map(|agent| agent.id)
            .collect();

        let names = self.agent_names(ids, user).await?;
        let add_live_data = |mut row: StoredRow| {
            for agent in row.agent_refs_mut() {
                self.fill_in_agent(agent, &names);
            }
            if let StoredRow::Agent(agent) = &mut row {
                agent.online = self.core.online.contains(agent.id);
                agent.online_since = self.core.online.online_since(agent.id);
            }
            if let StoredRow::Storage(owner) = &mut row {
                owner.quota_bytes = self
                    .core
                    .quotas
                    .limit_for(owner.user_id)
                    .map(|limit| limit.value);
            }

            if let StoredRow::Queue(queue) = &mut row
                && let Some(pool) = pools.get(&normalized(&queue.capability))
            {
                let count_workers_with_version = |version| {
                    pool.versions
                        .iter()
                        .filter(|served| **served == version)
                        .count()
                };
                queue.workers = queue
                    .version
                    .map_or(pool.workers, count_workers_with_version);
                queue.free_slots = if queue.workers == 0 {
                    0
                } else {
                    pool.free_slots
                };

                if queue.version.is_none() {
                    queue.worker_names.clone_from(&pool.names);
                }
            }

            row
        };

        Ok(ResultPage {
            items: items.into_iter().map(add_live_data).collect(),
            total,
            next,
        })
    }

    /// Collects a page of a list that exists only in the memory of the nodes, such as connections.
    async fn list_live(
        &self,
        list: LiveList,
        filter: ListFilter,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Json>> {
        let user = filter.user;
        // Request one extra row, to learn whether there is another page.
        let request = ClusterQuery::List {
            list,
            filter: filter.into(),
            below: page.after,
            count: page.limit + 1,
        };

        let NodePage { total, mut rows } = self.query_all_nodes(request).await?;
        let has_more = rows.len() > page.limit;
        rows.truncate(page.limit);
        let next = if has_more {
            rows.last().map(|(key, _)| *key)
        } else {
            None
        };

        let ids = rows.iter().filter_map(|(_, row)| match row {
            LiveRow::Connection(connection) => connection.agent_id,
            LiveRow::Alert(alert) => alert.agent.as_ref().map(|agent| agent.id),
            _ => None,
        });
        let names = self.agent_names(ids.collect(), user).await?;
        let items = rows.into_iter().map(|(_, row)| match row {
            LiveRow::Connection(mut connection) => {
                connection.name = connection
                    .name
                    .or_else(|| names.get(&connection.agent_id?)?.name.clone());
                Json::from_value(&connection)
            }
            LiveRow::Alert(mut alert) => {
                if let Some(agent) = &mut alert.agent {
                    self.fill_in_agent(agent, &names);
                }
                Json::from_value(&alert)
            }
            LiveRow::Channel(channel) => Json::from_value(&channel),
            LiveRow::Node(node) => Json::from_value(&node),
            LiveRow::Pool(pool) => Json::from_value(&pool),
        });

        Ok(ResultPage {
            items: items.collect(),
            total,
            next,
        })
    }

    async fn agent_names(
        &self,
        ids: Vec<AgentId>,
        user: Option<UserId>,
    ) -> StoreResult<HashMap<AgentId, AgentRef>> {
        if ids.is_empty() {
            return Ok(HashMap::new());
        }

        Ok(self
            .core
            .store
            .agent_names(ids, user)
            .await?
            .into_iter()
            .map(|agent| (agent.id, agent))
            .collect())
    }

    fn fill_in_agent(&self, agent: &mut AgentRef, names: &HashMap<AgentId, AgentRef>) {
        if let Some(named) = names.get(&agent.id) {
            *agent = AgentRef {
                online: Some(self.core.online.contains(agent.id)),
                ..named.clone()
            };
        }
    }
}
