//! Builds this node's response to a cluster-wide admin query. The response covers the node's
//! connections, channels, alerts or load.
//!
//! Rows are listed in descending order of their keys, and `below` is the key at which the previous
//! page ended.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use muster_protocol::admin::live::{
    AlertRow, ConnectionRow, LiveRow, NodePage, NodeRow, RowKey, derive_key, highest_rows,
};
use muster_protocol::admin::{ListFilter, LiveList};
use muster_protocol::base::ids::{AgentId, ConnectionId, UserId};
use muster_protocol::reports::alerts::AlertSubject;
use muster_store::StoreResult;

use super::Admin;
use super::cluster_queries::ClusterQuery;
use crate::connections::{ConnectionDescription, ListedConnection};

/// The maximum number of topics that are listed for a connection. This keeps a page of connections
/// small enough for one message between nodes.
const TOPICS_MAX: usize = 10;

/// The ids that the caller may see. A user sees their own id and the ids of their agents and apps.
/// `None` means that the caller is the operator, who sees everything.
struct VisibleIds(Option<HashSet<[u8; 16]>>);

impl VisibleIds {
    fn includes(&self, id: Option<&[u8; 16]>) -> bool {
        self.0
            .as_ref()
            .is_none_or(|owned| id.is_some_and(|id| owned.contains(id)))
    }

    fn includes_either(&self, agent: Option<AgentId>, user: Option<UserId>) -> bool {
        self.includes(agent.as_ref().map(AgentId::as_bytes))
            || self.includes(user.as_ref().map(UserId::as_bytes))
    }
}

impl Admin {
    pub(super) async fn respond_locally(&self, request: &ClusterQuery) -> StoreResult<NodePage> {
        match request {
            ClusterQuery::List {
                list,
                filter,
                below,
                count,
            } => {
                let visible = self.visible_ids(filter.user).await?;
                let rows = match list {
                    LiveList::Connections => {
                        return Ok(self.connections(filter, &visible, *below, *count));
                    }
                    LiveList::Channels => self.channels(filter, &visible),
                    LiveList::Alerts => self.alerts(filter, &visible),
                    LiveList::Nodes => Vec::from_iter(self.node_row(filter)),
                    LiveList::Pools => {
                        let pools = self
                            .core
                            .queues
                            .stats
                            .pools(|agent| visible.includes_either(Some(agent), None));
                        pools
                            .into_iter()
                            .map(|(name, pool)| (derive_key(&name), LiveRow::Pool(pool)))
                            .collect()
                    }
                };

                Ok(NodePage {
                    total: rows.len() as u64,
                    rows: highest_rows(rows, *below, *count),
                })
            }
            ClusterQuery::AgentPools { capability, agents } => {
                let pools = self.core.queues.stats.pools_by_agent(capability, agents);
                Ok(NodePage {
                    total: pools.len() as u64,
                    rows: pools
                        .into_iter()
                        .map(|(agent, pool)| (*agent.as_bytes(), LiveRow::Pool(pool)))
                        .collect(),
                })
            }
            ClusterQuery::Disconnect { id, user } => {
                let visible = self.visible_ids(*user).await?;
                let connections = self
                    .core
                    .connections
                    .list(|agent, user| visible.includes_either(agent, user));

                let mut closed_count = 0;
                for listed in &connections {
                    let is_target = listed.id == *id || process_key(listed) == Some(*id.as_bytes());
                    if is_target && let Some(connection) = listed.connection.upgrade() {
                        connection.disconnect("disconnected by an administrator");
                        closed_count += 1;
                    }
                }
                Ok(NodePage {
                    total: closed_count,
                    rows: Vec::new(),
                })
            }
        }
    }

    async fn visible_ids(&self, user: Option<UserId>) -> StoreResult<VisibleIds> {
        let Some(user) = user else {
            return Ok(VisibleIds(None));
        };
        let _lock = self.lock_queries(Some(user)).await;
        let owned = self.core.store.owned_ids(user).await?;
        Ok(VisibleIds(Some(
            owned.into_iter().chain([*user.as_bytes()]).collect(),
        )))
    }

    fn connections(
        &self,
        filter: &ListFilter,
        visible: &VisibleIds,
        below: Option<RowKey>,
        count: usize,
    ) -> NodePage {
        let mut connections = self.core.connections.list(|agent, user| {
            visible.includes_either(agent, user)
                && (filter.agent.is_none() || filter.agent == agent)
        });

        // Calling `describe` is expensive, because it takes the connection's locks. A text search
        // needs the description of every connection. Without a text search, only the connections on
        // the requested page are described.
        if filter.text.is_some() {
            connections.retain(|listed| {
                self.describe(listed)
                    .is_some_and(|row| connection_matches(filter, &row))
            });
        }

        let mut keyed = Vec::new();
        let mut further_sockets: HashMap<RowKey, Vec<ListedConnection>> = HashMap::new();
        for listed in connections {
            if filter.combines_workers
                && let Some(key) = process_key(&listed)
            {
                match further_sockets.entry(key) {
                    Entry::Occupied(mut sockets) => sockets.get_mut().push(listed),
                    Entry::Vacant(sockets) => {
                        sockets.insert(Vec::new());
                        keyed.push((key, listed));
                    }
                }
            } else {
                keyed.push((*listed.id.as_bytes(), listed));
            }
        }
        let total = keyed.len() as u64;

        // Some connections may have closed by now, so take twice as many as the page needs.
        // Otherwise the page could come out short, and the client would mistake it for the last
        // page.
        let rows = highest_rows(keyed, below, 2 * count)
            .into_iter()
            .filter_map(|(key, listed)| {
                let mut row = self.describe(&listed)?;
                row.id = ConnectionId::from_bytes(key);
                row.topics.truncate(TOPICS_MAX);
                let sockets = further_sockets.get(&key).into_iter().flatten();
                for socket in sockets.filter_map(|socket| self.describe(socket)) {
                    row.combine(&socket);
                }
                Some((key, LiveRow::Connection(row)))
            });

        NodePage {
            total,
            rows: rows.take(count).collect(),
        }
    }

    fn describe(&self, listed: &ListedConnection) -> Option<ConnectionRow> {
        let connection = listed.connection.upgrade()?;
        let worker = connection.worker_process().map(Arc::unwrap_or_clone);
        let ConnectionDescription {
            protocol,
            app,
            peer,
            topics,
            queued_bytes,
        } = connection.describe();

        Some(ConnectionRow {
            id: listed.id,
            node: self.core.cluster.me().name.to_string(),
            protocol: protocol.into(),
            agent_id: listed.agent,
            user_id: listed.user,
            app_id: app,
            name: peer,
            address: listed.address.map(|address| address.to_string()),
            topic_count: topics.len(),
            topics,
            queued_bytes,
            connected_at: listed.connected_at,
            worker: worker.map(Box::new),
            further_sockets: 0,
        })
    }

    fn channels(&self, filter: &ListFilter, visible: &VisibleIds) -> Vec<(RowKey, LiveRow)> {
        let id = filter.searched_id();
        let channels = self
            .realtime
            .rooms
            .local_channels(|app| visible.includes(Some(app.as_bytes())))
            .into_iter()
            .filter(|row| {
                id == Some(*row.app_id.as_bytes()) || filter.matches([row.name.as_str()])
            });
        channels
            .map(|row| {
                (
                    derive_key(&format!("{} {}", row.app_id, row.name)),
                    LiveRow::Channel(row),
                )
            })
            .collect()
    }

    fn alerts(&self, filter: &ListFilter, visible: &VisibleIds) -> Vec<(RowKey, LiveRow)> {
        let mut rows = Vec::new();
        for ((subject, kind), severity) in self.core.alerts.active() {
            let agent = subject.agent();
            let queue = subject.queue();
            // The alert may have ended since the list was read.
            let Some((id, at)) = self.core.alerts.announcement(&subject, kind) else {
                continue;
            };
            let disputes = self.core.alerts.listed_disputes(&subject, kind);
            let row = AlertRow {
                id,
                at,
                r#type: kind.as_str().into(),
                severity: severity.as_str().into(),
                message: subject.message(kind),
                agent: agent.map(Into::into),
                user_id: subject.user(),
                capability: queue.map(|queue| queue.capability.clone()),
                version: queue.and_then(|queue| queue.version),
                channel_ids: disputes.newest_channels(),
                task_ids: self.core.alerts.listed_tasks(&subject, kind),
                node: (subject == AlertSubject::Node)
                    .then(|| self.core.cluster.me().name.to_string()),
            };

            if visible.includes_either(agent, row.user_id)
                && (filter.agent.is_none() || filter.agent == agent)
                && (!filter.only_global_alerts || row.is_global())
                && filter.matches([kind.as_str()])
            {
                rows.push((
                    derive_key(&format!("{subject:?} {:?} {}", row.node, row.r#type)),
                    LiveRow::Alert(row),
                ));
            }
        }

        rows
    }

    fn node_row(&self, filter: &ListFilter) -> Option<(RowKey, LiveRow)> {
        let core = &self.core;
        let name = self.core.cluster.me().name.as_str();
        (filter.user.is_none() && filter.matches([name])).then(|| {
            let row = NodeRow {
                name: name.into(),
                version: env!("CARGO_PKG_VERSION").into(),
                started_at: self.started_at,
                connections: core.connections.len(),
                agents_online: core.metrics.agents_online.get(),
                streams_owned: if core.cluster.is_alone() {
                    core.streams.loaded_count()
                } else {
                    core.streams.owned_count()
                },
                instances_awake: core.metrics.instances_awake.get(),
            };
            (derive_key(name), LiveRow::Node(row))
        })
    }
}

/// Returns the key of the row that stands for all sockets of a connection's worker process. The key
/// includes the account, so that nobody can join the row of another account by copying its id.
fn process_key(listed: &ListedConnection) -> Option<RowKey> {
    let process = listed.connection.upgrade()?.worker_process()?;
    let mut key = derive_key(&format!(
        "{:?} {:?} {}",
        listed.agent.map(|agent| agent.to_string()),
        listed.user.map(|user| user.to_string()),
        process.process_id
    ));

    // The keys of other connections begin with a time, so this byte lists all workers before them.
    key[0] = u8::MAX;
    Some(key)
}

fn connection_matches(filter: &ListFilter, row: &ConnectionRow) -> bool {
    let ids = [
        Some(*row.id.as_bytes()),
        row.agent_id.map(|id| *id.as_bytes()),
        row.user_id.map(|id| *id.as_bytes()),
        row.app_id.map(|id| *id.as_bytes()),
    ];

    let texts = [&row.node, &row.protocol]
        .into_iter()
        .chain(&row.name)
        .chain(row.worker.iter().flat_map(|worker| &worker.name))
        .chain(&row.address)
        .chain(&row.topics);
    filter
        .searched_id()
        .is_some_and(|id| ids.contains(&Some(id)))
        || filter.matches(texts.map(String::as_str))
}
