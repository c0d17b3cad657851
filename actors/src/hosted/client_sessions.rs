//! Routes each client of a hosted agent to the owner node of the agent's instance. Each client has
//! a session. The session keeps the client's events until the agent has finished handling them, so
//! that it can resend them if the owner changes. After the socket closes, the session remains until
//! the agent's code has been told of the close.
//!
//! `EdgeClient` is the state machine that holds a client's unfinished events.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::BuildHasher;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::edge::{ClientProfile, ClientSocketAction, EdgeClient};
use muster_protocol::hosted::event::{HostedBody, InstanceEvent};
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::relay::{EdgeMessage, HostedMessage, ToEdge};
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::{Mutex, RwLock};
use smol_str::SmolStr;

use super::relay::{HostedRelay, REROUTE_PAUSE};

/// How long a shutdown waits for the agents' code to handle the close events of their clients.
const CLOSE_EVENTS_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct HostedClientSessions {
    pub relay: Arc<HostedRelay>,
    table: RwLock<ClientSessionTable>,
}

#[derive(Default)]
struct ClientSessionTable {
    by_client_id: HashMap<u64, Arc<HostedClientSession>>,
    /// An index for finding the clients of an instance. Each entry is
    /// `(hash of the instance's key, client id)`. The hash is stored because it takes less memory
    /// than the key.
    by_key: BTreeSet<(u64, u64)>,
    /// The number of sessions of each class.
    by_class: HashMap<SmolStr, usize>,
}

impl ClientSessionTable {
    fn hash(&self, key: &InstanceKey) -> u64 {
        self.by_client_id.hasher().hash_one(key)
    }

    fn sessions_of(&self, key: &InstanceKey) -> impl Iterator<Item = &Arc<HostedClientSession>> {
        let hash = self.hash(key);
        let sessions = self
            .by_key
            .range((hash, 0)..=(hash, u64::MAX))
            .filter_map(|(_, client_id)| self.by_client_id.get(client_id));
        sessions.filter(move |session| session.key == *key)
    }
}

/// The connection that a session writes to: a WebSocket, or a tunnel through a host's connection.
pub(super) trait SessionOutput: Send + Sync {
    /// Writes a message to the client. `shared_frame` caches the encoded WebSocket frame, so that
    /// the other recipients of the message can reuse it.
    fn write_message(self: Arc<Self>, body: &HostedBody, shared_frame: &mut Option<Bytes>);
    fn close_with(&self, code: u16, reason: &str);
    /// Lets the client send again after backpressure.
    fn resume_reading(&self);
    /// Runs `callback` once the client has shown that it is still there.
    fn ping(&self, callback: Box<dyn FnOnce() + Send>);
    fn is_tunnel(&self) -> bool;
}

pub(super) struct HostedClientSession {
    client_id: u64,
    pub key: InstanceKey,
    output: Weak<dyn SessionOutput>,
    /// The lock is held while sending to the owner node, which keeps events in order.
    route: Mutex<ClientRoute>,
}

struct ClientRoute {
    edge: EdgeClient,
    /// The node that the session is attached to, or `None` while the session is being rerouted.
    owner: Option<NodeKey>,
    /// Events that are waiting because the link to the owner is congested. The client is paused
    /// while this is `Some`.
    unsent: Option<VecDeque<EdgeMessage>>,
}

impl HostedClientSession {
    pub fn new(
        client_id: u64,
        key: InstanceKey,
        profile: ClientProfile,
        output: Weak<dyn SessionOutput>,
    ) -> Arc<Self> {
        let route = Mutex::new(ClientRoute {
            edge: EdgeClient::new(client_id, profile),
            owner: None,
            unsent: None,
        });
        Arc::new(Self {
            client_id,
            key,
            output,
            route,
        })
    }

    pub fn unfinished_bytes(&self) -> usize {
        self.route.lock().edge.unfinished_bytes()
    }

    fn has_open_socket(&self) -> bool {
        self.output
            .upgrade()
            .is_some_and(|output| !output.is_tunnel())
    }

    fn write(&self, body: &HostedBody, shared_frame: &mut Option<Bytes>) {
        if let Some(output) = self.output.upgrade() {
            output.write_message(body, shared_frame);
        }
    }

    fn close(&self, code: u16, reason: &str) {
        if let Some(output) = self.output.upgrade() {
            output.close_with(code, reason);
        }
    }

    fn apply(&self, action: ClientSocketAction) {
        match action {
            ClientSocketAction::Write(body) => self.write(&body, &mut None),
            ClientSocketAction::Close(code, reason) => self.close(code, &reason),
        }
    }
}

impl HostedClientSessions {
    pub fn new(relay: Arc<HostedRelay>) -> Self {
        Self {
            relay,
            table: RwLock::default(),
        }
    }

    fn get(&self, client_id: u64) -> Option<Arc<HostedClientSession>> {
        self.table.read().by_client_id.get(&client_id).cloned()
    }

    fn all(&self) -> Vec<Arc<HostedClientSession>> {
        self.table.read().by_client_id.values().cloned().collect()
    }

    pub fn has_any(&self, key: &InstanceKey) -> bool {
        self.table.read().sessions_of(key).next().is_some()
    }

    pub fn classes(&self) -> Vec<SmolStr> {
        self.table.read().by_class.keys().cloned().collect()
    }

    /// Closes the clients of a class. They reconnect, and their access is then checked again.
    pub fn close_class(&self, class: &str) {
        for session in self
            .all()
            .into_iter()
            .filter(|session| session.key.class == class)
        {
            session.close(
                CloseCode::Restart.number(),
                "the permissions for this hosted agent changed. Reconnect so that the server can check your \
                 access again",
            );
        }
    }

    pub fn are_all_routed(&self) -> bool {
        self.all()
            .iter()
            .all(|session| session.route.lock().owner.is_some())
    }

    /// Waits until all sockets are closed, and then until the agents' code has handled the close
    /// events. The second wait has a timeout, because some instances may have no host.
    pub async fn wait_until_empty(&self) {
        let mut waited = Duration::ZERO;
        while !self.table.read().by_client_id.is_empty() && waited < CLOSE_EVENTS_TIMEOUT {
            tokio::time::sleep(REROUTE_PAUSE).await;
            if self.all().iter().all(|session| !session.has_open_socket()) {
                waited += REROUTE_PAUSE;
            }
        }
    }

    fn remove(&self, session: &HostedClientSession) {
        let mut table = self.table.write();
        if table.by_client_id.remove(&session.client_id).is_some()
            && let Entry::Occupied(mut sessions) = table.by_class.entry(session.key.class.clone())
        {
            *sessions.get_mut() -= 1;
            if *sessions.get() == 0 {
                sessions.remove();
            }
        }

        let hash = table.hash(&session.key);
        table.by_key.remove(&(hash, session.client_id));
    }

    /// Writes a message from an owner node to clients. Messages from a former owner are dropped.
    pub fn write(&self, from: &NodeKey, client_ids: &[u64], body: &HostedBody) {
        let mut shared_frame = None;
        for session in client_ids
            .iter()
            .filter_map(|client_id| self.get(*client_id))
        {
            let is_owner = session.route.lock().owner.as_ref() == Some(from);
            if is_owner {
                session.write(body, &mut shared_frame);
            }
        }
    }

    pub fn add(self: &Arc<Self>, session: &Arc<HostedClientSession>, connect: InstanceEvent) {
        self.forward(session, connect);
        let mut table = self.table.write();
        table
            .by_client_id
            .insert(session.client_id, session.clone());
        *table.by_class.entry(session.key.class.clone()).or_default() += 1;
        let hash = table.hash(&session.key);
        table.by_key.insert((hash, session.client_id));
        drop(table);
        self.route(session);
    }

    /// Records a client's event, and sends it to the owner node if the session has one.
    pub fn forward(self: &Arc<Self>, session: &Arc<HostedClientSession>, event: InstanceEvent) {
        let route = &mut *session.route.lock();
        let (Some(message), Some(owner)) = (route.edge.push(event), &route.owner) else {
            return;
        };

        if let Some(unsent) = &mut route.unsent {
            unsent.push_back(message);
        } else if self.relay.is_congested(owner) {
            // Pause the client until the link has room. Otherwise a few clients with large messages
            // could overflow the link.
            route.unsent = Some([message].into());
            muster_platform::spawn(self.clone().send_when_uncongested(session.clone()));
        } else {
            // If sending fails, the node is reported as lost, and the session is then rerouted.
            self.relay
                .send(owner, HostedMessage::FromEdge(session.key.clone(), message));
        }
    }

    async fn send_when_uncongested(self: Arc<Self>, session: Arc<HostedClientSession>) {
        while let Some(owner) = self.send_unsent(&session) {
            self.relay.wait_until_uncongested(&owner).await;
        }
        self.wake(&session);
    }

    /// Sends the events that were held back because the link to the owner node was congested. If
    /// the link becomes congested again, this stops and returns the owner node, so that the caller
    /// can wait for the link to clear.
    fn send_unsent(&self, session: &HostedClientSession) -> Option<NodeKey> {
        let route = &mut *session.route.lock();
        let mut unsent = route.unsent.take()?;
        let owner = route.owner.as_ref()?;
        while !self.relay.is_congested(owner) {
            self.relay.send(
                owner,
                HostedMessage::FromEdge(session.key.clone(), unsent.pop_front()?),
            );
        }
        route.unsent = Some(unsent);
        Some(owner.clone())
    }

    pub fn may_read(&self, session: &HostedClientSession) -> bool {
        let route = session.route.lock();
        route.unsent.is_none() && route.edge.may_read(&self.relay.context.limits)
    }

    /// Lets a paused client send again, if its session can accept more events.
    pub fn wake(&self, session: &HostedClientSession) {
        let Some(output) = session.output.upgrade() else {
            return;
        };

        // Only a tunnel needs the `may_read` check here. A WebSocket makes the same check itself
        // before each read.
        if !output.is_tunnel() || self.may_read(session) {
            output.resume_reading();
        }
    }

    /// Attaches a client to the node that now owns the client's instance. Retries until it
    /// succeeds.
    fn route(self: &Arc<Self>, session: &Arc<HostedClientSession>) {
        if !self.try_route(session) {
            self.route_soon(session.clone());
        }
    }

    fn try_route(&self, session: &HostedClientSession) -> bool {
        let mut route = session.route.lock();
        if route.owner.is_some() {
            return true;
        }

        let owner = self.relay.owner(&session.key);
        if self.relay.is_congested(&owner) {
            return false;
        }

        // The new owner node is about to receive all of this client's unfinished events, including
        // the events in `unsent`. Clear `unsent`, so that no event is sent twice.
        if let Some(unsent) = &mut route.unsent {
            unsent.clear();
        }

        let send = |message| {
            self.relay.send(
                &owner,
                HostedMessage::FromEdge(session.key.clone(), message),
            )
        };
        let sent_count = route
            .edge
            .introduction()
            .into_iter()
            .map(send)
            .take_while(|is_sent| *is_sent)
            .count();
        route.owner = (sent_count > 0).then_some(owner);
        sent_count > 0
    }

    fn route_soon(self: &Arc<Self>, session: Arc<HostedClientSession>) {
        let sessions = self.clone();
        muster_platform::spawn(async move {
            tokio::time::sleep(REROUTE_PAUSE).await;
            sessions.route(&session);
        });
    }

    /// Checks the instance's clients on this node, and returns whether all of them are routed to
    /// `node`. A client that has no route yet is first routed to the instance's owner.
    pub fn are_attached_to(&self, key: &InstanceKey, node: &NodeKey) -> bool {
        let sessions: Vec<_> = self.table.read().sessions_of(key).cloned().collect();
        sessions.iter().all(|session| {
            self.try_route(session) && session.route.lock().owner.as_ref() == Some(node)
        })
    }

    pub fn handle_message(self: &Arc<Self>, from: &NodeKey, client_id: u64, message: ToEdge) {
        let Some(session) = self.get(client_id) else {
            return;
        };
        let mut route = session.route.lock();
        match message {
            // Other messages are accepted only from the instance's current owner node. A close is
            // accepted from any node, because the agent's code already treats the client as
            // disconnected.
            ToEdge::Close(..) => {}
            _ if route.owner.as_ref() != Some(from) => return,
            ToEdge::Ping => {
                drop(route);
                return self.ping(&session, from.clone());
            }
            ToEdge::Removed => self.remove(&session),
            ToEdge::Moved(_) => {
                route.owner = None;
                self.route_soon(session.clone());
            }
            _ => {}
        }

        let was_paused = !route.edge.may_read(&self.relay.context.limits);
        let action = route.edge.handle_owner_message(message);
        drop(route);

        if let Some(action) = action {
            session.apply(action);
        }
        if was_paused {
            self.wake(&session);
        }
    }

    /// Pings a client, and tells the owner node if the client answers.
    fn ping(&self, session: &HostedClientSession, owner: NodeKey) {
        let Some(output) = session.output.upgrade() else {
            return;
        };

        let relay = self.relay.clone();
        let pong = EdgeMessage::Pong(session.client_id);
        let message = HostedMessage::FromEdge(session.key.clone(), pong);
        output.ping(Box::new(move || {
            relay.send(&owner, message);
        }));
    }

    pub fn owner_lost(self: &Arc<Self>, node: &NodeKey) {
        for session in self.all() {
            let mut route = session.route.lock();
            if route.owner.take_if(|owner| owner == node).is_some() {
                for action in route.edge.owner_lost() {
                    session.apply(action);
                }
                drop(route);
                self.wake(&session);
                self.route_soon(session.clone());
            }
        }
    }
}
