//! Replicates presence between nodes. Each node sends its own changes to the other nodes (its
//! *peers*), and applies theirs. Once a second, it also sends a *digest*, which is a checksum that
//! lets a peer detect that it has missed a change.
//!
//! A *draining* node is shutting down, and a *suspect* node may have failed.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster;
use muster_protocol::cluster::presence::{
    EntryChange, PresenceEntryId, PresenceMessage, ReplicationCounters, ReplicationEffects,
};

use super::remote_agents::RemoteAgents;
use super::{Presence, PresenceActorState, PresenceCommand};

/// A cluster event.
pub(super) enum ReplicationEvent {
    Up(NodeKey),
    Down(NodeKey),
    Reset(NodeKey),
    Message(NodeKey, PresenceMessage),
}

/// Handlers for [`crate::ports::cluster::Event`]. They only add a command to the inbox, so they
/// never block.
impl Presence {
    pub fn node_up(&self, node: NodeKey) {
        self.enqueue_cluster_event(ReplicationEvent::Up(node));
    }

    /// Removes a node's presence entries immediately, without a grace period.
    pub fn node_down(&self, node: NodeKey) {
        self.enqueue_cluster_event(ReplicationEvent::Down(node));
    }

    /// Handles a reset of the link to a node, after which messages in both directions may have been
    /// lost.
    pub fn node_reset(&self, node: NodeKey) {
        self.enqueue_cluster_event(ReplicationEvent::Reset(node));
    }

    /// Queues a message from another node, or drops it if the inbox is over its byte limit.
    /// Dropping is safe, because the sender's next checksum (digest) reveals the missed change
    /// within a second.
    pub fn receive_from_node(&self, node: NodeKey, message: PresenceMessage) {
        let bytes = message.bytes();
        let queued_bytes = self.peer_message_bytes.fetch_add(bytes, Ordering::Relaxed);
        if queued_bytes + bytes > self.peer_message_bytes_max {
            self.peer_message_bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.dropped_peer_messages.fetch_add(1, Ordering::Relaxed);
            self.metrics
                .presence_refused
                .get_or_create(&[("what", "inbox")])
                .inc();
            return;
        }

        self.enqueue_cluster_event(ReplicationEvent::Message(node, message));
    }

    /// Returns the agents that are online on other nodes.
    pub(crate) fn remote_agents(&self) -> &RemoteAgents {
        &self.remote_agents
    }

    /// Returns whether this node runs the periodic jobs that only one node in the cluster needs to
    /// run. The healthy node with the lowest key runs them. Nodes that are shutting down are
    /// skipped, unless all healthy nodes are shutting down. The nodes may temporarily disagree
    /// about who is in the cluster. During that time, the jobs may run on two nodes, or on none. A
    /// node that cannot work never runs them.
    pub fn runs_singleton_jobs(&self) -> bool {
        let members = self.cluster.members();
        let members = members.borrow();
        let lowest_key = |draining: bool| {
            let candidates = members.nodes.iter().filter(move |member| {
                member.can_work && !member.suspect && member.draining == draining
            });
            candidates.map(|member| &member.key).min()
        };
        lowest_key(false)
            .or_else(|| lowest_key(true))
            .map_or(members.nodes.is_empty(), |first| first == self.cluster.me())
    }

    fn enqueue_cluster_event(&self, event: ReplicationEvent) {
        let _ = self.inbox.push_always(PresenceCommand::Cluster(event));
    }
}

impl PresenceActorState {
    pub(super) fn handle_cluster_event(
        &mut self,
        event: ReplicationEvent,
        service: &Arc<Presence>,
    ) {
        let mut outcome = ReplicationEffects::default();
        // When a client leaves normally, its node reports that in a `Message`. So if any other
        // event removes presence entries, the reason is that their node has restarted or failed.
        let is_node_lost = !matches!(event, ReplicationEvent::Message(..));
        match event {
            ReplicationEvent::Up(peer) => {
                if !self.replicas.is_recording() {
                    // A node without peers does not record its entries for replication. This is the
                    // first peer, so start recording now. All existing entries are local.
                    let entries = self.topics.iter().flat_map(|(topic, entry)| {
                        let metas = entry.presence.metas();
                        metas.map(|(key, meta)| {
                            (PresenceEntryId::new(topic, key, meta.id), meta.clone())
                        })
                    });
                    self.replicas.start_recording(entries);

                    for (name, _) in self
                        .topics
                        .iter()
                        .filter(|(_, topic)| !topic.observers.is_empty())
                    {
                        self.replicas.watch(name, true);
                    }
                }

                self.replicas.add_peer(&peer, &mut outcome);
            }
            ReplicationEvent::Down(peer) => self.replicas.remove_peer(&peer, &mut outcome),
            ReplicationEvent::Reset(peer) => self.replicas.reset(&peer, &mut outcome),
            ReplicationEvent::Message(peer, message) => {
                service
                    .peer_message_bytes
                    .fetch_sub(message.bytes(), Ordering::Relaxed);
                self.replicas.receive(&peer, message, &mut outcome);
            }
        }

        service.remote_agents.apply_changes(
            &outcome.changes,
            is_node_lost,
            service.environment.monotonic_ms(),
        );
        self.apply_outcome(outcome, service);
    }

    /// Sends this node's pending changes to all other nodes. If the previous send was too recent,
    /// the changes stay pending. The exception is when a callback is waiting for them to be sent.
    /// In that case, they are sent right away.
    pub(super) fn replicate_local_changes(&mut self, service: &Arc<Presence>) {
        let now_ms = service.environment.monotonic_ms();
        if now_ms < self.next_push_ms && self.flush_callbacks.is_empty() {
            return;
        }

        // In a larger cluster, changes are sent less often. Flushes are already `COALESCE_MS`
        // apart, so an extra delay is needed only if the interval is longer than that.
        let interval_ms = self.replicas.push_interval_ms();
        if self.replicas.has_unsent_changes() && interval_ms > super::COALESCE_MS {
            self.next_push_ms = now_ms + interval_ms;
        }

        let mut outcome = ReplicationEffects::default();
        self.replicas.push(&mut outcome);
        self.apply_outcome(outcome, service);
    }

    /// Sends digests to the peers and logs rejected updates. This runs once a second.
    pub(super) fn send_digests(&mut self, service: &Arc<Presence>) {
        let mut outcome = ReplicationEffects::default();
        self.replicas.send_digests(&mut outcome);
        self.apply_outcome(outcome, service);
        let refused = std::mem::take(&mut self.rejected_updates)
            + service.dropped_peer_messages.swap(0, Ordering::Relaxed);
        if refused > 0 {
            tracing::warn!(
                refused,
                entries = self.replicas.remote_entries(),
                "some presence updates between nodes were dropped, so the list of online agents may \
                 be incomplete. See the metric `muster_presence_refused_total` for the reason"
            );
        }
    }

    /// Delivers the events from other nodes. Call it after the flush has published the presence
    /// changes, so that an event never overtakes an earlier change.
    pub(super) fn deliver_remote_events(&mut self, service: &Arc<Presence>) {
        self.remote_events_bytes = 0;
        for event in std::mem::take(&mut self.remote_events) {
            if let Some(topic) = self.topics.get_mut(&event.topic) {
                topic.send_event(
                    &event.topic,
                    &event.key,
                    &event.event,
                    event.payload,
                    service,
                );
            }
        }
    }

    /// Carries out the result of a replication step: applies remote changes, queues remote events
    /// and sends messages to peers.
    fn apply_outcome(&mut self, mut outcome: ReplicationEffects, service: &Arc<Presence>) {
        if !outcome.changes.is_empty() {
            for EntryChange { id, meta } in outcome.changes {
                if !self.topics.contains_key(&id.topic)
                    && self.compact_topics.apply_change(&id, meta.as_ref())
                {
                    continue;
                }

                let topic = self.topic(&id.topic);
                match meta {
                    Some(meta) => topic.presence.put(&id.key, meta),
                    None => {
                        topic.presence.untrack(&id.key, id.track);
                    }
                }

                if !self.dirty_topics.contains(&id.topic) {
                    self.dirty_topics.insert(id.topic);
                }
            }

            let entries = i64::try_from(self.replicas.remote_entries()).unwrap_or(i64::MAX);
            service.metrics.presence_remote_entries.set(entries);
        }

        for event in outcome.events {
            if self.remote_events_bytes + event.bytes() > service.remote_events_bytes_max {
                outcome.counts.events_dropped += 1;
            } else {
                self.remote_events_bytes += event.bytes();
                self.remote_events.push(event);
            }
        }

        for (peer, message) in outcome.messages {
            // A failed send can be ignored, because the loss is always repaired. If the link was
            // reset or the peer is down, the cluster reports that. Otherwise, the peer detects the
            // missed change from the next checksum (digest).
            let _ = service
                .cluster
                .send(&peer, cluster::NodeMessage::Presence(message));
        }
        self.record_metrics(&outcome.counts, service);
    }

    fn record_metrics(&mut self, counts: &ReplicationCounters, service: &Arc<Presence>) {
        let refused = [
            ("entries", counts.entries_refused),
            ("malformed", counts.malformed),
            ("events", counts.events_dropped),
            ("too_large", counts.too_large),
        ];

        for (reason, count) in refused.into_iter().filter(|(_, count)| *count > 0) {
            service
                .metrics
                .presence_refused
                .get_or_create(&[("what", reason)])
                .inc_by(count);
            self.rejected_updates += count;
        }

        if counts.diverged > 0 {
            tracing::warn!(
                "presence data is out of sync with another node; requesting a full copy from that node"
            );
        }

        let repairs = [
            ("changes", counts.change_requests),
            ("whole", counts.snapshot_requests),
            ("diverged", counts.diverged),
        ];

        for (method, count) in repairs.into_iter().filter(|(_, count)| *count > 0) {
            service
                .metrics
                .presence_repairs
                .get_or_create(&[("how", method)])
                .inc_by(count);
        }
    }
}
