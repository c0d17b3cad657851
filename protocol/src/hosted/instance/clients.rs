//! The clients that are connected to an instance. This module sends them messages, and makes sure
//! that each of them ends up with the instance's current state.
//!
//! A client's socket is on its edge node, which may differ from the node that runs this code.
//!
//! `effects` collects the messages that the caller must send.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smol_str::SmolStr;

use super::connection_ids::ConnectionIds;
use super::departed::DepartedClients;
use super::effects::InstanceEffects;
use crate::base::idempotency::{self, Hash};
use crate::base::json::Json;
use crate::base::node_key::NodeKey;
use crate::hosted::client;
use crate::hosted::edge::ClientProfile;
use crate::hosted::event::HostedBody;
use crate::hosted::frame::{Access, ClassDeclaration};
use crate::hosted::relay::{HostedMessage, ToEdge};
use crate::wire::websocket::CloseCode;

/// A client may write a new state while an older state from the server is still on its way to that
/// client. When the older state arrives, it overwrites the client's copy, so the server must send
/// the current state again. The server cannot see whether this happened. It assumes so if it sent
/// the client a state less than this long before the client's write arrived, or at any later time.
const CROSSING_WINDOW_MS: u64 = 5_000;
/// The state is sent to a client again only after the client has made no write for this long.
const RESEND_DELAY_MS: u64 = 500;
/// How long the clients of a lost node are kept. The node may still be running, with only its link
/// to this node broken. The delay gives the instance time to move to a node that can reach the
/// clients.
const LOST_NODE_GRACE_MS: u64 = 3_000;

#[derive(Debug)]
pub(super) struct InstanceClient {
    /// The node that holds the client's socket.
    pub node: NodeKey,
    pub profile: ClientProfile,
    /// Whether the client's `connect` event has been sent to a host.
    pub is_announced: bool,
    /// Whether the server has closed the client. Its remaining messages are then discarded.
    pub is_closed: bool,
    pub has_left: bool,
    state_sent_at_ms: Option<u64>,
    wrote_at_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct ClientDeadline {
    at_ms: u64,
    client_id: u64,
}

#[derive(Debug, Default)]
pub(super) struct InstanceClients {
    /// The clients, by id. They are boxed to save memory: a B-tree node always has space for eleven
    /// values, but most instances have only one client.
    by_id: BTreeMap<u64, Box<InstanceClient>>,
    pub connection_ids: ConnectionIds,
    pub departed: DepartedClients,
    /// The clients whose sockets are not being read, because the event queue is full.
    paused: BTreeSet<u64>,
    /// The clients that need to be sent the current state.
    stale: BTreeSet<u64>,
    /// The clients that must be sent the current state again, each with the time to send it. A
    /// client is listed if an older state from the server may have overwritten the state that the
    /// client wrote.
    state_resends: VecDeque<ClientDeadline>,
    /// The clients whose node was lost, each with the time at which it counts as disconnected.
    unreachable: VecDeque<ClientDeadline>,
    /// The hash of the state that the clients had when the instance last stopped.
    state_hash: Option<Hash>,
}

/// The part of [`InstanceClients`] that a sleeping instance needs.
#[derive(Debug, Default)]
pub(super) struct CompactClients {
    clients: Box<[(u64, Box<InstanceClient>)]>,
    state_hash: Option<Hash>,
}

impl CompactClients {
    pub fn expand(self) -> InstanceClients {
        let mut connection_ids = ConnectionIds::default();
        for (client_id, client) in &self.clients {
            connection_ids.insert(*client_id, &client.profile);
        }

        InstanceClients {
            by_id: self.clients.into_iter().collect(),
            connection_ids,
            state_hash: self.state_hash,
            ..InstanceClients::default()
        }
    }
}

fn hash_state(state: Option<&Json>) -> Option<Hash> {
    state.map(|state| idempotency::hash(&[state.as_bytes()]))
}

impl InstanceClients {
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub fn contains(&self, client_id: u64) -> bool {
        self.by_id.contains_key(&client_id)
    }

    pub fn get(&self, client_id: u64) -> Option<&InstanceClient> {
        self.by_id.get(&client_id).map(|client| &**client)
    }

    pub fn get_mut(&mut self, client_id: u64) -> Option<&mut InstanceClient> {
        self.by_id.get_mut(&client_id).map(|client| &mut **client)
    }

    /// Returns whether the client's frames are passed to the agent's code without being parsed.
    pub fn is_raw(&self, client_id: u64) -> bool {
        self.get(client_id).is_some_and(|client| client.profile.raw)
    }

    /// Returns the clients whose `connect` event has finished.
    pub fn connected_profiles(&self) -> Vec<(u64, &ClientProfile)> {
        self.by_id
            .iter()
            .filter(|(_, client)| client.profile.is_connect_finished)
            .map(|(client_id, client)| (*client_id, &client.profile))
            .collect()
    }

    fn ids_where(&self, predicate: impl Fn(u64, &InstanceClient) -> bool) -> Vec<u64> {
        let mut client_ids = Vec::new();
        for (client_id, client) in &self.by_id {
            if predicate(*client_id, client) {
                client_ids.push(*client_id);
            }
        }
        client_ids
    }

    /// Adds a client. `is_returning` means that the client was connected to this instance while
    /// another node owned it.
    pub fn insert(
        &mut self,
        client_id: u64,
        node: NodeKey,
        profile: ClientProfile,
        is_returning: bool,
    ) {
        if is_returning {
            // The previous owner may have stored a new state without broadcasting it, so this
            // client gets the state again.
            self.stale.insert(client_id);
        }

        self.connection_ids.insert(client_id, &profile);
        let client = InstanceClient {
            node,
            profile,
            is_announced: is_returning,
            is_closed: false,
            has_left: false,
            state_sent_at_ms: None,
            wrote_at_ms: 0,
        };
        self.by_id.insert(client_id, Box::new(client));
    }

    pub fn remove(&mut self, client_id: u64, effects: &mut InstanceEffects) {
        self.notify_edge(client_id, ToEdge::Removed, effects);
        if let Some(client) = self.by_id.remove(&client_id) {
            self.connection_ids.remove(client_id, &client.profile);
        }
        self.departed.remove(client_id);
        self.paused.remove(&client_id);
    }

    /// Returns whether a new client must wait until the agent's code has got the messages of a
    /// departed client with the same connection id.
    pub fn wait_for_departed(&mut self, newcomer: u64) -> bool {
        match self.by_id.get(&newcomer) {
            Some(client) if !client.is_announced => {
                self.departed.hold_back(newcomer, &client.profile.id)
            }
            _ => false,
        }
    }

    /// Pings the anonymous clients that a new client would replace, because they have its connection
    /// id. Returns whether the new client must wait for their answers.
    pub fn ping_id_holders(
        &mut self,
        newcomer: u64,
        now_ms: u64,
        effects: &mut InstanceEffects,
    ) -> bool {
        let connection_id = match self.get(newcomer) {
            Some(client) if !client.is_announced && client.profile.caller.is_none() => {
                client.profile.id.clone()
            }
            _ => return false,
        };

        let mut must_wait = false;
        for holder in self.connection_ids.clients_with(&connection_id) {
            let is_open = self
                .get(holder)
                .is_some_and(|client| client.is_announced && !client.is_closed && !client.has_left);
            if !is_open || self.connection_ids.has_failed_ping(holder, now_ms) {
                continue;
            }

            must_wait = true;
            if self
                .connection_ids
                .begin_ping(holder, &connection_id, now_ms)
            {
                self.notify_edge(holder, ToEdge::Ping, effects);
            }
        }
        must_wait
    }

    /// Returns the anonymous clients with this connection id that no host has seen yet.
    pub fn newcomers_with(&self, connection_id: &SmolStr) -> Vec<u64> {
        let mut client_ids = self.connection_ids.clients_with(connection_id);
        client_ids.retain(|client_id| {
            self.get(*client_id)
                .is_some_and(|client| !client.is_announced)
        });
        client_ids
    }

    /// Closes a client's socket. The client is not removed until the agent's code has handled its
    /// close event.
    pub fn close(
        &mut self,
        client_id: u64,
        code: u16,
        reason: &str,
        effects: &mut InstanceEffects,
    ) {
        if let Some(client) = self.get_mut(client_id) {
            client.is_closed = true;
        }
        self.notify_edge(client_id, ToEdge::Close(code, reason.into()), effects);
    }

    /// Closes the clients that the agent's code has accepted, so that they reconnect.
    pub fn force_reconnect(&mut self, effects: &mut InstanceEffects) {
        for client_id in self.ids_where(|_, client| client.profile.is_accepted && !client.is_closed)
        {
            self.close(client_id, 1012, client::MESSAGE_LOST, effects);
        }
    }

    /// Closes and removes a client without notifying the agent's code.
    pub fn dismiss(
        &mut self,
        client_id: u64,
        code: u16,
        reason: &str,
        effects: &mut InstanceEffects,
    ) {
        self.close(client_id, code, reason, effects);
        self.remove(client_id, effects);
    }

    pub fn dismiss_all(&mut self, code: u16, reason: &str, effects: &mut InstanceEffects) {
        while let Some(client_id) = self.by_id.keys().next().copied() {
            self.dismiss(client_id, code, reason, effects);
        }
    }

    pub fn pause(&mut self, client_id: u64, effects: &mut InstanceEffects) {
        if self.paused.insert(client_id) {
            self.notify_edge(client_id, ToEdge::Pause(true), effects);
        }
    }

    pub fn resume_all(&mut self, effects: &mut InstanceEffects) {
        for client_id in std::mem::take(&mut self.paused) {
            self.notify_edge(client_id, ToEdge::Pause(false), effects);
        }
    }

    pub fn notify_edge(&self, client_id: u64, message: ToEdge, effects: &mut InstanceEffects) {
        if let Some(client) = self.get(client_id) {
            effects.send(
                client.node.clone(),
                HostedMessage::Client(client_id, message),
            );
        }
    }

    /// Sends a client's updated profile to its edge node, which keeps it for the next owner.
    pub fn send_profile(&self, client_id: u64, effects: &mut InstanceEffects) {
        if let Some(client) = self.get(client_id) {
            let profile = Box::new(client.profile.clone());
            self.notify_edge(client_id, ToEdge::Profile(profile), effects);
        }
    }

    /// Updates the connected clients with the class settings that a new host has declared. Clients
    /// stay connected during a deployment, so the settings may have changed since they connected.
    pub fn apply_class(&mut self, class: &ClassDeclaration, effects: &mut InstanceEffects) {
        for client_id in self.ids_where(|_, _| true) {
            let Some(InstanceClient { profile, .. }) = self.get_mut(client_id) else {
                continue;
            };

            if class.access == Some(Access::Credential) && profile.caller.is_none() {
                // The class now requires a credential, but this client connected before it did. The
                // client may well have a credential that was never checked. So close the socket
                // with a code that makes the client reconnect, and its credential is checked then.
                self.close(
                    client_id,
                    CloseCode::Restart.number(),
                    client::NEEDS_CREDENTIAL,
                    effects,
                );
            } else if profile.redelivers_messages != class.redelivers_messages
                || profile.raw != class.raw
            {
                profile.redelivers_messages = class.redelivers_messages;
                profile.raw = class.raw;
                self.send_profile(client_id, effects);
            }
        }
    }

    /// Sends a message to clients. Each node receives a single copy for all of its clients.
    pub fn write(&self, client_ids: &[u64], body: &HostedBody, effects: &mut InstanceEffects) {
        let mut by_node: Vec<(&NodeKey, Vec<u64>)> = Vec::new();
        for &client_id in client_ids {
            let Some(client) = self.get(client_id) else {
                continue;
            };
            match by_node.iter_mut().find(|(node, _)| **node == client.node) {
                Some((_, recipients)) => recipients.push(client_id),
                None => by_node.push((&client.node, vec![client_id])),
            }
        }

        for (node, recipients) in by_node {
            effects.send(node.clone(), HostedMessage::Write(recipients, body.clone()));
        }
    }

    /// Sends a message to all clients that the agent's code has accepted, apart from `except`.
    pub fn broadcast(
        &self,
        except: &BTreeSet<u64>,
        body: &HostedBody,
        effects: &mut InstanceEffects,
    ) {
        let recipients = self.ids_where(|client_id, client| {
            client.profile.is_accepted && !except.contains(&client_id)
        });
        self.write(&recipients, body, effects);
    }

    /// Sends the state to the given clients, in the format that each expects. Clients that receive
    /// no state frames are skipped.
    pub fn send_state(
        &mut self,
        client_ids: impl IntoIterator<Item = u64>,
        state: Option<&Json>,
        now_ms: u64,
        effects: &mut InstanceEffects,
    ) {
        let Some(state) = state else { return };

        let mut json_clients = Vec::new();
        let mut prefixed_clients = Vec::new();
        for client_id in client_ids {
            let Some(client) = self.get_mut(client_id) else {
                continue;
            };

            if client.profile.is_accepted
                && client.profile.receives_sdk_frames
                && !client.profile.raw
            {
                client.state_sent_at_ms = Some(now_ms);
                if client.profile.uses_prefixed_state {
                    prefixed_clients.push(client_id);
                } else {
                    json_clients.push(client_id);
                }
            }
        }

        if !json_clients.is_empty() {
            self.write(&json_clients, &client::state_frame(state).into(), effects);
        }
        if !prefixed_clients.is_empty() {
            let body = HostedBody::Text(client::prefixed_state_frame(state).into());
            self.write(&prefixed_clients, &body, effects);
        }
    }

    /// Sends a new state to all clients, apart from the client that wrote it.
    pub fn broadcast_state(
        &mut self,
        state: &Json,
        writer: Option<u64>,
        now_ms: u64,
        effects: &mut InstanceEffects,
    ) {
        let recipients = self.ids_where(|client_id, _| Some(client_id) != writer);
        self.send_state(recipients, Some(state), now_ms, effects);
    }

    pub fn has_stale(&self) -> bool {
        !self.stale.is_empty()
    }

    pub fn send_state_to_stale(
        &mut self,
        state: Option<&Json>,
        now_ms: u64,
        effects: &mut InstanceEffects,
    ) {
        let stale = std::mem::take(&mut self.stale);
        self.send_state(stale, state, now_ms, effects);
    }

    /// Records the state that the clients have at the moment when the instance stops.
    pub fn record_final_state(&mut self, state: Option<&Json>) {
        self.state_hash = hash_state(state);
    }

    /// Sends a state that was just read from the store. If the state differs from the one that the
    /// clients last had, all clients get it. Otherwise, only the clients in `stale` get it.
    pub fn send_stored_state(
        &mut self,
        state: Option<&Json>,
        now_ms: u64,
        effects: &mut InstanceEffects,
    ) {
        let stored_hash = hash_state(state);
        if self.state_hash != stored_hash {
            self.state_hash = stored_hash;
            self.stale.extend(self.by_id.keys());
        }
        self.send_state_to_stale(state, now_ms, effects);
    }

    /// Records that the agent's code has accepted a state that a client wrote.
    pub fn record_write(&mut self, client_id: u64, received_at_ms: u64, now_ms: u64) {
        let Some(client) = self.get_mut(client_id) else {
            return;
        };

        client.wrote_at_ms = now_ms;
        let may_have_crossed = client
            .state_sent_at_ms
            .is_some_and(|sent_at_ms| received_at_ms < sent_at_ms + CROSSING_WINDOW_MS);
        if may_have_crossed {
            let at_ms = now_ms + RESEND_DELAY_MS;
            self.state_resends
                .push_back(ClientDeadline { at_ms, client_id });
        }
    }

    /// Marks the clients that are due to be sent the state again, by adding them to `stale`. A
    /// client that is still writing is not marked yet.
    pub fn mark_due_resends(&mut self, now_ms: u64) {
        while let Some(ClientDeadline { client_id, .. }) = self
            .state_resends
            .pop_front_if(|deadline| now_ms >= deadline.at_ms)
        {
            let has_stopped_writing = self
                .get(client_id)
                .is_some_and(|client| now_ms >= client.wrote_at_ms + RESEND_DELAY_MS);
            if has_stopped_writing {
                self.stale.insert(client_id);
            }
        }
    }

    /// Starts the grace period of a lost node's clients.
    pub fn mark_node_lost(&mut self, node: &NodeKey, now_ms: u64) {
        let at_ms = now_ms + LOST_NODE_GRACE_MS;
        for client_id in self.ids_where(|_, client| client.node == *node) {
            self.unreachable
                .push_back(ClientDeadline { at_ms, client_id });
        }
    }

    /// Returns a client's node, if that node was lost.
    pub fn lost_node_of(&self, client_id: u64) -> Option<NodeKey> {
        let client = self.get(client_id)?;
        let is_lost = self
            .unreachable
            .iter()
            .any(|deadline| deadline.client_id == client_id);
        is_lost.then(|| client.node.clone())
    }

    /// Returns a client that now counts as disconnected, because its node was lost and the grace
    /// period has ended.
    pub fn pop_unreachable(&mut self, now_ms: u64) -> Option<u64> {
        let deadline = self
            .unreachable
            .pop_front_if(|deadline| now_ms >= deadline.at_ms)?;
        Some(deadline.client_id)
    }

    pub fn resend_due_ms(&self) -> Option<u64> {
        self.state_resends.front().map(|deadline| deadline.at_ms)
    }

    pub fn unreachable_due_ms(&self) -> Option<u64> {
        self.unreachable.front().map(|deadline| deadline.at_ms)
    }

    /// Removes all clients, because the instance is moving to another node. The node that holds
    /// each client's socket is told to attach the client to the new node. `interrupted_seqs` lists,
    /// for each client, the events whose handlers may already have run.
    pub fn hand_over(
        &mut self,
        mut interrupted_seqs: BTreeMap<u64, Vec<u64>>,
        effects: &mut InstanceEffects,
    ) {
        for (client_id, client) in std::mem::take(&mut self.by_id) {
            let moved = ToEdge::Moved(interrupted_seqs.remove(&client_id).unwrap_or_default());
            effects.send(client.node, HostedMessage::Client(client_id, moved));
        }

        self.connection_ids = ConnectionIds::default();
        self.departed = DepartedClients::default();
        self.stale.clear();
        self.unreachable.clear();
        self.state_resends.clear();
    }

    /// Moves the clients into their compact form.
    pub fn take_compact(&mut self) -> CompactClients {
        CompactClients {
            clients: std::mem::take(&mut self.by_id).into_iter().collect(),
            state_hash: self.state_hash,
        }
    }
}
