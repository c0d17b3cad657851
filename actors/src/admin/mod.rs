//! Lists and statistics for the console and the admin endpoints. The data comes from the store, and
//! from the memory of all nodes.
//!
//! Many functions take an optional `user`. `None` stands for the operator, who sees everything.

mod activity;
mod backlog;
mod instances;
mod node_state;
mod survey;
mod tasks;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use muster_protocol::admin::live::{LiveRow, Part};
use muster_protocol::admin::stored::StoredRow;
use muster_protocol::admin::{AgentRef, Backlog, Filter, List, LiveList, Overview, StoredList};
use muster_protocol::agents::capability::normalized;
use muster_protocol::base::ids::{AgentId, ConnectionId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use tokio::sync::{Mutex, MutexGuard};

use self::backlog::BacklogWatch;
use self::survey::{Request, Surveys};
use crate::ports::store::{AdminQuery, Page, PageRequest, StoreResult};
use crate::realtime::Realtime;
use crate::services::Core;

pub struct Admin {
    core: Arc<Core>,
    realtime: Arc<Realtime>,
    surveys: Surveys,
    operator_queries: Mutex<()>,
    user_queries: Mutex<()>,
    watch: parking_lot::Mutex<BacklogWatch>,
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
        Arc::new(Self {
            core: core.clone(),
            realtime: realtime.clone(),
            surveys: Surveys::default(),
            operator_queries: Mutex::default(),
            user_queries: Mutex::default(),
            watch: parking_lot::Mutex::default(),
            started_at: core.environment.now(),
            session_key,
        })
    }

    pub async fn list(
        &self,
        list: List,
        filter: Filter,
        page: PageRequest,
    ) -> StoreResult<Page<Json>> {
        match list {
            List::Stored(list) => {
                let Page { items, total, next } = self.stored(list, filter, page).await?;
                Ok(Page {
                    items: items.iter().map(Json::of).collect(),
                    total,
                    next,
                })
            }
            List::Live(list) => self.live(list, filter, page).await,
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

        let count_request = Request::List {
            list: LiveList::Connections,
            filter: Filter::all(user).into(),
            below: None,
            count: 0,
        };
        let connections = self.survey(count_request).await?.total;
        Ok(Overview {
            agents,
            agents_online: agents_online as u64,
            connections,
            backlog: self.backlog(user).await?,
        })
    }

    /// Closes a connection on whichever node it is. Returns `false` if the user has no connection
    /// with this id.
    pub async fn disconnect(&self, id: ConnectionId, user: Option<UserId>) -> StoreResult<bool> {
        Ok(self.survey(Request::Disconnect { id, user }).await?.total > 0)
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

    fn stuck_before(&self) -> Timestamp {
        let absent_ms = i64::try_from(self.core.limits.provider_absent_ms).unwrap_or(i64::MAX);
        self.core.environment.now().plus_ms(-absent_ms)
    }

    /// Reads a page of a list from the store, and adds live information such as who is online.
    pub async fn stored(
        &self,
        list: StoredList,
        filter: Filter,
        page: PageRequest,
    ) -> StoreResult<Page<StoredRow>> {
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

        let Page {
            mut items,
            total,
            next,
        } = self.core.store.admin_list(list, query).await?;
        let ids = items
            .iter_mut()
            .flat_map(StoredRow::agents)
            .map(|agent| agent.id)
            .collect();

        let names = self.names(ids, user).await?;
        let add_live_data = |mut row: StoredRow| {
            for agent in row.agents() {
                self.fill_in(agent, &names);
            }
            if let StoredRow::Agent(agent) = &mut row {
                agent.online = self.core.online.contains(agent.id);
                agent.online_since = self.core.online.since(agent.id);
            }
            if let StoredRow::Storage(owner) = &mut row {
                owner.quota_bytes = self.core.quotas.of(owner.user_id).map(|limit| limit.value);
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

        Ok(Page {
            items: items.into_iter().map(add_live_data).collect(),
            total,
            next,
        })
    }

    /// Collects a page of a list that exists only in the memory of the nodes, such as connections.
    async fn live(
        &self,
        list: LiveList,
        filter: Filter,
        page: PageRequest,
    ) -> StoreResult<Page<Json>> {
        let user = filter.user;
        // Request one extra row, to learn whether there is another page.
        let request = Request::List {
            list,
            filter: filter.into(),
            below: page.after,
            count: page.limit + 1,
        };

        let Part { total, mut rows } = self.survey(request).await?;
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
        let names = self.names(ids.collect(), user).await?;
        let items = rows.into_iter().map(|(_, row)| match row {
            LiveRow::Connection(mut connection) => {
                connection.name = connection
                    .name
                    .or_else(|| names.get(&connection.agent_id?)?.name.clone());
                Json::of(&connection)
            }
            LiveRow::Alert(mut alert) => {
                if let Some(agent) = &mut alert.agent {
                    self.fill_in(agent, &names);
                }
                Json::of(&alert)
            }
            LiveRow::Channel(channel) => Json::of(&channel),
            LiveRow::Node(node) => Json::of(&node),
            LiveRow::Pool(pool) => Json::of(&pool),
        });

        Ok(Page {
            items: items.collect(),
            total,
            next,
        })
    }

    async fn names(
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

    fn fill_in(&self, agent: &mut AgentRef, names: &HashMap<AgentId, AgentRef>) {
        if let Some(named) = names.get(&agent.id) {
            *agent = AgentRef {
                online: Some(self.core.online.contains(agent.id)),
                ..named.clone()
            };
        }
    }
}
