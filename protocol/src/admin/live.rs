//! The admin lists that are collected from the memory of all nodes, such as the list of
//! connections. This module defines their rows, and merges the nodes' rows into one page.
//!
//! Every row has a 16-byte key, which is the same on all nodes. Rows are listed from the highest
//! key to the lowest, and the cursor is the last key of the previous page. To build a page, each
//! node sends its first rows after the cursor. Those rows are then merged and cut to the page size.
//!
//! In these lists, a *pool* is the set of connected workers for one capability. Each worker has one
//! *slot* for each task that it can run at the same time.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use utoipa::ToSchema;

use super::AgentRef;
use crate::base::amount::Amount;
use crate::base::ids::{AgentId, AppId, ConnectionId, MessageId, PaymentChannelId, TaskId, UserId};
use crate::base::json::is_default;
use crate::base::time::Timestamp;
use crate::queues::request::WorkerProcess;

pub type RowKey = [u8; 16];

/// Derives a key for a row that has no id.
#[must_use]
pub fn derive_key(identity: &str) -> RowKey {
    let hash = Sha256::digest(identity);
    std::array::from_fn(|index| hash[index])
}

/// Returns one page of rows, sorted from the highest key to the lowest. The page has at most
/// `count` rows, and only keys that are lower than the cursor `below`.
#[must_use]
pub fn highest_rows<T>(
    mut rows: Vec<(RowKey, T)>,
    below: Option<RowKey>,
    count: usize,
) -> Vec<(RowKey, T)> {
    rows.retain(|(key, _)| below.is_none_or(|below| *key < below));
    if rows.len() > count {
        rows.select_nth_unstable_by_key(count, |(key, _)| Reverse(*key));
        rows.truncate(count);
    }
    rows.sort_unstable_by_key(|(key, _)| Reverse(*key));
    rows
}

/// The rows that one node contributes to a page of an admin list.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct NodePage {
    /// The number of matching rows on all pages.
    pub total: u64,
    pub rows: Vec<(RowKey, LiveRow)>,
}

impl NodePage {
    /// Merges the pages of several nodes, and combines rows that have the same key.
    ///
    /// The merged `total` may be too high. Each node counts its matching rows on all pages, but
    /// sends only the rows of this page. If two nodes have the same row on another page, this
    /// function cannot see the duplicate, and the row is counted twice.
    #[must_use]
    pub fn merge(pages: Vec<Self>) -> Self {
        let mut total: u64 = pages.iter().map(|page| page.total).sum();
        let mut rows = highest_rows(
            pages.into_iter().flat_map(|page| page.rows).collect(),
            None,
            usize::MAX,
        );
        rows.dedup_by(|(key, row), (merged_key, merged)| {
            if key != merged_key {
                return false;
            }

            match (row, merged) {
                (LiveRow::Connection(row), LiveRow::Connection(merged)) => merged.combine(row),
                (LiveRow::Channel(row), LiveRow::Channel(merged)) => {
                    merged.subscribers += row.subscribers
                }
                (LiveRow::Pool(row), LiveRow::Pool(merged)) => {
                    merged.workers += row.workers;
                    merged.free_slots += row.free_slots;
                    merged.versions.extend(&row.versions);
                    merged.min_price = merged.min_price.min(row.min_price);
                    for name in &row.names {
                        merged.add_name(name);
                    }
                }
                _ => {}
            }

            total = total.saturating_sub(1);
            true
        });
        Self { total, rows }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum LiveRow {
    Connection(ConnectionRow),
    Channel(ChannelRow),
    Alert(AlertRow),
    Node(NodeRow),
    Pool(WorkerPoolRow),
}

/// The connected workers for one capability.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WorkerPoolRow {
    pub capability: String,
    pub workers: usize,
    pub free_slots: usize,
    /// The handler versions that the workers run or can resume. A version is listed once for each
    /// worker that supports it.
    #[serde(default)]
    pub versions: Vec<u32>,
    /// The lowest `min_price` of the workers.
    #[serde(default)]
    pub min_price: Amount,
    /// The workers' names, sorted and truncated to `NAMES_MAX`.
    #[serde(default)]
    pub names: Vec<String>,
}

impl WorkerPoolRow {
    const NAMES_MAX: usize = 20;

    /// Adds a worker's name, unless the name is already listed. A worker process with several
    /// sockets therefore appears only once.
    pub fn add_name(&mut self, name: &str) {
        if let Err(index) = self
            .names
            .binary_search_by(|known| known.as_str().cmp(name))
        {
            self.names.insert(index, name.to_owned());
            self.names.truncate(Self::NAMES_MAX);
        }
    }
}

/// A socket, event stream, MCP session or waiting claim.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ConnectionRow {
    pub id: ConnectionId,
    pub node: String,
    /// `phoenix`, `v1`, `hosted`, `host`, `events`, `chunks`, `mcp`, `claim` or `console`.
    pub protocol: String,
    pub agent_id: Option<AgentId>,
    /// The user whose token or app the connection uses.
    pub user_id: Option<UserId>,
    pub app_id: Option<AppId>,
    /// The agent's name. For a connection to the realtime API at `/v1`, this is the peer id.
    pub name: Option<String>,
    /// The client's IP address.
    pub address: Option<String>,
    /// Up to ten of the joined topics.
    pub topics: Vec<String>,
    pub topic_count: usize,
    /// The number of bytes that the server has queued for the client and that the client has not
    /// read yet.
    pub queued_bytes: usize,
    pub connected_at: Timestamp,
    /// The worker process that the socket belongs to. Absent unless the worker has sent a `process_id`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worker: Option<Box<WorkerProcess>>,
    /// How many further sockets of the same process the row stands for. Only the console combines sockets.
    #[serde(default, skip_serializing_if = "is_default")]
    pub further_sockets: usize,
}

impl ConnectionRow {
    /// Adds other sockets of the same worker process to this row.
    pub fn combine(&mut self, other: &Self) {
        self.further_sockets += 1 + other.further_sockets;
        self.queued_bytes += other.queued_bytes;
        self.connected_at = self.connected_at.min(other.connected_at);
        if let (Some(worker), Some(other_worker)) = (&mut self.worker, &other.worker) {
            worker.add_handlers(other_worker.handlers.iter().cloned());
        }

        // A load balancer can spread the sockets of one process over several nodes.
        let mut nodes: BTreeSet<&str> = self.node.split(", ").collect();
        nodes.extend(other.node.split(", "));
        self.node = Vec::from_iter(nodes).join(", ");
    }
}

/// A channel at `/v1` that has subscribers.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ChannelRow {
    pub app_id: AppId,
    pub name: String,
    pub subscribers: usize,
}

/// An alert that has not cleared.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct AlertRow {
    /// The id of the alert's latest `alert` event.
    pub id: MessageId,
    /// When the alert began or last became worse.
    pub at: Timestamp,
    pub r#type: String,
    pub severity: String,
    pub message: String,
    pub agent: Option<AgentRef>,
    /// The user whose quota or queue caused the alert. Null for agents without an owner.
    pub user_id: Option<UserId>,
    /// The capability of the affected queue.
    pub capability: Option<String>,
    /// The handler version that a worker must support to take tasks from the affected queue.
    pub version: Option<u32>,
    /// The affected node.
    pub node: Option<String>,
    /// For `payment_dispute`, up to 20 of the disputed payment channels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub channel_ids: Option<Vec<PaymentChannelId>>,
    /// For `payment_dispute`, up to 20 of the disputed tasks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task_ids: Option<Vec<TaskId>>,
}

impl AlertRow {
    /// Whether the alert is published on `analytics:global`, where any agent may see it.
    #[must_use]
    pub const fn is_global(&self) -> bool {
        self.agent.is_none() && self.user_id.is_none() && self.capability.is_none()
    }
}

/// A node and its load.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeRow {
    pub name: String,
    pub version: String,
    pub started_at: Timestamp,
    pub connections: usize,
    pub agents_online: i64,
    pub streams_owned: usize,
    /// The number of hosted agents running through this node.
    pub instances_awake: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paging_over_several_nodes_gives_each_row_once_with_all_its_subscribers() {
        let channel = ChannelRow {
            app_id: AppId::from_bytes([1; 16]),
            name: String::new(),
            subscribers: 1,
        };
        let mut below = None;
        let mut seen = Vec::new();

        for _ in 0..4 {
            let part = |keys: &[u8]| {
                let rows = keys
                    .iter()
                    .map(|key| ([*key; 16], LiveRow::Channel(channel.clone())))
                    .collect();
                NodePage {
                    total: keys.len() as u64,
                    rows: highest_rows(rows, below, 2),
                }
            };

            let merged = NodePage::merge(vec![part(&[1, 5, 3, 4]), part(&[3, 2]), part(&[5, 3])]);
            for (key, row) in merged.rows.into_iter().take(2) {
                let LiveRow::Channel(row) = row else {
                    unreachable!()
                };
                seen.push((key[0], row.subscribers));
                below = Some(key);
            }
        }

        assert_eq!(seen, [(5, 2), (4, 1), (3, 3), (2, 1), (1, 1)]);
    }
}
