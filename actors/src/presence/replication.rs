//! Replicates presence between nodes: applies remote changes and sends local ones.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster;
use muster_protocol::cluster::presence::{Change, Counts, EntryId, Message, Outcome};

use super::remote_agents::RemoteAgents;
use super::{Command, Presence, State};

/// A cluster event.
pub(super) enum FromNode {
    Up(NodeKey),
    Down(NodeKey),
    Reset(NodeKey),
    Said(NodeKey, Message),
}

/// Handlers for [`crate::ports::cluster::Event`]. They only enqueue, and never block.
impl Presence {
    pub fn node_up(&self, node: NodeKey) {
        self.note(FromNode::Up(node));
    }

    /// Removes a node's entries, with no grace period.
    pub fn node_down(&self, node: NodeKey) {
        self.note(FromNode::Down(node));
    }

    /// Messages to and from a node may have been lost.
    pub fn node_reset(&self, node: NodeKey) {
        self.note(FromNode::Reset(node));
    }

    /// Queues a peer's message, or drops it if the inbox is over its byte limit. The gap is
    /// detected within a second.
    pub fn node_said(&self, node: NodeKey, message: Message) {
        let bytes = message.bytes();
        let waiting = self.said_bytes.fetch_add(bytes, Ordering::Relaxed);
        if waiting + bytes > self.said_bytes_max {
            self.said_bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.said_dropped.fetch_add(1, Ordering::Relaxed);
            self.metrics
                .presence_refused
                .get_or_create(&[("what", "inbox")])
                .inc();
            return;
        }

        self.note(FromNode::Said(node, message));
    }

    /// The agents that are online at other nodes.
    pub(crate) fn elsewhere(&self) -> &RemoteAgents {
        &self.elsewhere
    }

    /// Whether this node runs the cluster's singleton jobs. While nodes disagree on membership, two
    /// or none may.
    pub fn is_first_of_nodes(&self) -> bool {
        let members = self.cluster.members();
        let members = members.borrow();
        let stays = |draining: bool| {
            let stays = members
                .nodes
                .iter()
                .filter(move |member| !member.suspect && member.draining == draining);
            stays.map(|member| &member.key).min()
        };
        stays(false)
            .or_else(|| stays(true))
            .is_none_or(|first| first == self.cluster.me())
    }

    fn note(&self, from: FromNode) {
        let _closed = self.inbox.push_always(Command::Node(from));
    }
}

impl State {
    pub(super) fn across(&mut self, from: FromNode, node: &Arc<Presence>) {
        let mut out = Outcome::default();
        // Removals that the peer did not send itself mean that it restarted or failed.
        let is_lost = !matches!(from, FromNode::Said(..));
        match from {
            FromNode::Up(peer) => {
                if !self.replicas.is_recording() {
                    // All entries so far are local.
                    let entries = self.topics.iter().flat_map(|(topic, entry)| {
                        let metas = entry.presence.metas();
                        metas.map(|(key, meta)| (EntryId::new(topic, key, meta.id), meta.clone()))
                    });
                    self.replicas.record(entries);

                    for (name, _) in self
                        .topics
                        .iter()
                        .filter(|(_, topic)| !topic.observers.is_empty())
                    {
                        self.replicas.watch(name, true);
                    }
                }

                self.replicas.up(&peer, &mut out);
            }
            FromNode::Down(peer) => self.replicas.down(&peer, &mut out),
            FromNode::Reset(peer) => self.replicas.reset(&peer, &mut out),
            FromNode::Said(peer, message) => {
                node.said_bytes
                    .fetch_sub(message.bytes(), Ordering::Relaxed);
                self.replicas.receive(&peer, message, &mut out);
            }
        }

        node.elsewhere
            .note(&out.changes, is_lost, node.environment.monotonic_ms());
        self.absorb(out, node);
    }

    /// Sends pending local changes to all peers, unless the last went only just now and nobody
    /// waits.
    pub(super) fn push_across(&mut self, node: &Arc<Presence>) {
        let now_ms = node.environment.monotonic_ms();
        if now_ms < self.next_push_ms && self.told.is_empty() {
            return;
        }

        // Flushes are far enough apart for a small cluster.
        let interval_ms = self.replicas.push_interval_ms();
        if self.replicas.has_news() && interval_ms > super::COALESCE_MS {
            self.next_push_ms = now_ms + interval_ms;
        }

        let mut out = Outcome::default();
        self.replicas.push(&mut out);
        self.absorb(out, node);
    }

    /// Runs once a second: sends digests and logs rejected updates.
    pub(super) fn second_across(&mut self, node: &Arc<Presence>) {
        let mut out = Outcome::default();
        self.replicas.digest(&mut out);
        self.absorb(out, node);
        let refused =
            std::mem::take(&mut self.refused) + node.said_dropped.swap(0, Ordering::Relaxed);
        if refused > 0 {
            tracing::warn!(
                refused,
                entries = self.replicas.remote_entries(),
                "some presence updates between nodes were dropped, so the list of online agents may \
                 be incomplete. See the metric `muster_presence_refused_total` for the reason"
            );
        }
    }

    /// Delivers events from other nodes. Call after publishing the changes that precede them.
    pub(super) fn tell_from_across(&mut self, node: &Arc<Presence>) {
        self.tells_bytes = 0;
        for tell in std::mem::take(&mut self.tells) {
            if let Some(topic) = self.topics.get_mut(&tell.topic) {
                topic.tell_about(&tell.topic, &tell.key, &tell.event, tell.payload, node);
            }
        }
    }

    fn absorb(&mut self, mut out: Outcome, node: &Arc<Presence>) {
        if !out.changes.is_empty() {
            for Change { id, meta } in out.changes {
                if !self.topics.contains_key(&id.topic) && self.asleep.note(&id, meta.as_ref()) {
                    continue;
                }

                let entry = self.topic(&id.topic);
                match meta {
                    Some(meta) => entry.presence.put(&id.key, meta),
                    None => {
                        entry.presence.untrack(&id.key, id.track);
                    }
                }

                if !self.dirty.contains(&id.topic) {
                    self.dirty.insert(id.topic);
                }
            }

            let entries = i64::try_from(self.replicas.remote_entries()).unwrap_or(i64::MAX);
            node.metrics.presence_remote_entries.set(entries);
        }

        for tell in out.tells {
            if self.tells_bytes + tell.bytes() > node.tells_bytes_max {
                out.counts.tells_refused += 1;
            } else {
                self.tells_bytes += tell.bytes();
                self.tells.push(tell);
            }
        }

        for (to, message) in out.messages {
            // A failed send is followed by a reset or node-down event, or is detected by the next
            // digest.
            let _sent = node.cluster.send(&to, cluster::Message::Presence(message));
        }
        self.count(&out.counts, node);
    }

    fn count(&mut self, counts: &Counts, node: &Arc<Presence>) {
        let refused = [
            ("entries", counts.entries_refused),
            ("malformed", counts.malformed),
            ("events", counts.tells_refused),
            ("too_large", counts.too_large),
        ];

        for (what, count) in refused.into_iter().filter(|(_, count)| *count > 0) {
            node.metrics
                .presence_refused
                .get_or_create(&[("what", what)])
                .inc_by(count);
            self.refused += count;
        }

        if counts.diverged > 0 {
            tracing::warn!(
                "presence data is out of sync with another node; requesting a full copy from that node"
            );
        }

        let repairs = [
            ("changes", counts.asked_for_changes),
            ("whole", counts.asked_for_all),
            ("diverged", counts.diverged),
        ];

        for (how, count) in repairs.into_iter().filter(|(_, count)| *count > 0) {
            node.metrics
                .presence_repairs
                .get_or_create(&[("how", how)])
                .inc_by(count);
        }
    }
}
