//! Builds this node's response to a cluster-wide admin query. The response covers the node's
//! connections, channels, alerts or load.

use std::collections::HashSet;

use muster_protocol::admin::live::{
    AlertRow, ConnectionRow, Key, LiveRow, NodeRow, Part, highest, key_of,
};
use muster_protocol::admin::{Filter, LiveList};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::reports::alerts::Subject;

use super::Admin;
use super::survey::Request;
use crate::connections::{Description, Listed};
use crate::ports::store::StoreResult;

/// The maximum number of topics that are listed for a connection. This keeps a page of connections
/// small enough for one message between nodes.
const TOPICS_SHOWN: usize = 10;

/// The ids that the caller may see, which are those of the user and of the user's agents and apps.
/// `None` means that the caller is the operator, who sees everything.
struct Visible(Option<HashSet<[u8; 16]>>);

impl Visible {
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
    pub(super) async fn answer(&self, request: &Request) -> StoreResult<Part> {
        match request {
            Request::List {
                list,
                filter,
                below,
                count,
            } => {
                let visible = self.visible(filter.user).await?;
                let rows = match list {
                    LiveList::Connections => {
                        return Ok(self.connections(filter, &visible, *below, *count));
                    }
                    LiveList::Channels => self.channels(filter, &visible),
                    LiveList::Alerts => self.alerts(filter, &visible),
                    LiveList::Nodes => Vec::from_iter(self.node(filter)),
                    LiveList::Pools => {
                        let pools = self
                            .core
                            .queues
                            .stats
                            .pools(|agent| visible.includes_either(Some(agent), None));
                        pools
                            .into_iter()
                            .map(|(name, pool)| (key_of(&name), LiveRow::Pool(pool)))
                            .collect()
                    }
                };

                Ok(Part {
                    total: rows.len() as u64,
                    rows: highest(rows, *below, *count),
                })
            }
            Request::Disconnect { id, user } => {
                let visible = self.visible(*user).await?;
                let connections = self
                    .core
                    .connections
                    .list(|agent, user| visible.includes_either(agent, user));
                let found = connections
                    .iter()
                    .find(|listed| listed.id == *id)
                    .and_then(|listed| listed.connection.upgrade());
                let closed = found
                    .map(|connection| connection.disconnect("disconnected by an administrator"));
                Ok(Part {
                    total: closed.is_some().into(),
                    rows: Vec::new(),
                })
            }
        }
    }

    async fn visible(&self, user: Option<UserId>) -> StoreResult<Visible> {
        let Some(user) = user else {
            return Ok(Visible(None));
        };
        let _lock = self.lock_queries(Some(user)).await;
        let owned = self.core.store.owned_ids(user).await?;
        Ok(Visible(Some(
            owned.into_iter().chain([*user.as_bytes()]).collect(),
        )))
    }

    fn connections(
        &self,
        filter: &Filter,
        visible: &Visible,
        below: Option<Key>,
        count: usize,
    ) -> Part {
        let mut connections = self.core.connections.list(|agent, user| {
            visible.includes_either(agent, user)
                && (filter.agent.is_none() || filter.agent == agent)
        });

        // Describing a connection takes that connection's locks. Without a search text, only the
        // connections on the page are described.
        if filter.text.is_some() {
            connections.retain(|listed| {
                self.describe(listed)
                    .is_some_and(|row| matches(filter, &row))
            });
        }

        let total = connections.len() as u64;
        let keyed = connections
            .into_iter()
            .map(|listed| (*listed.id.as_bytes(), listed))
            .collect();

        // Take extra candidates, because some connections may have closed by now. A short page
        // would look like the last page.
        let rows = highest(keyed, below, 2 * count)
            .into_iter()
            .filter_map(|(key, listed)| {
                let mut row = self.describe(&listed)?;
                row.topics.truncate(TOPICS_SHOWN);
                Some((key, LiveRow::Connection(row)))
            });

        Part {
            total,
            rows: rows.take(count).collect(),
        }
    }

    fn describe(&self, listed: &Listed) -> Option<ConnectionRow> {
        let Description {
            protocol,
            app,
            peer,
            topics,
            queued_bytes,
        } = listed.connection.upgrade()?.describe();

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
        })
    }

    fn channels(&self, filter: &Filter, visible: &Visible) -> Vec<(Key, LiveRow)> {
        let id = filter.id();
        let channels = self
            .realtime
            .rooms
            .channels_here(|app| visible.includes(Some(app.as_bytes())))
            .into_iter()
            .filter(|row| {
                id == Some(*row.app_id.as_bytes()) || filter.matches([row.name.as_str()])
            });
        channels
            .map(|row| {
                (
                    key_of(&format!("{} {}", row.app_id, row.name)),
                    LiveRow::Channel(row),
                )
            })
            .collect()
    }

    fn alerts(&self, filter: &Filter, visible: &Visible) -> Vec<(Key, LiveRow)> {
        let mut rows = Vec::new();
        for ((subject, kind), severity) in self.core.alerts.active() {
            let agent = subject.agent();
            let queue = subject.queue();
            let row = AlertRow {
                r#type: kind.as_str().into(),
                severity: severity.as_str().into(),
                message: kind.message().into(),
                agent: agent.map(Into::into),
                user_id: subject.user(),
                capability: queue.map(|queue| queue.capability.clone()),
                version: queue.and_then(|queue| queue.version),
                channel_ids: self.core.alerts.channels_of(&subject, kind),
                node: (subject == Subject::Node).then(|| self.core.cluster.me().name.to_string()),
            };

            if visible.includes_either(agent, row.user_id)
                && (filter.agent.is_none() || filter.agent == agent)
                && filter.matches([kind.as_str()])
            {
                rows.push((
                    key_of(&format!("{subject:?} {:?} {}", row.node, row.r#type)),
                    LiveRow::Alert(row),
                ));
            }
        }

        rows
    }

    fn node(&self, filter: &Filter) -> Option<(Key, LiveRow)> {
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
                    core.streams.live()
                } else {
                    core.streams.held()
                },
                instances_awake: core.metrics.instances_awake.get(),
            };
            (key_of(name), LiveRow::Node(row))
        })
    }
}

fn matches(filter: &Filter, row: &ConnectionRow) -> bool {
    let ids = [
        Some(*row.id.as_bytes()),
        row.agent_id.map(|id| *id.as_bytes()),
        row.user_id.map(|id| *id.as_bytes()),
        row.app_id.map(|id| *id.as_bytes()),
    ];

    let texts = [&row.node, &row.protocol]
        .into_iter()
        .chain(&row.name)
        .chain(&row.address)
        .chain(&row.topics);
    filter.id().is_some_and(|id| ids.contains(&Some(id)))
        || filter.matches(texts.map(String::as_str))
}
