//! Routes this node's clients to the owners of their instances. A [`Seat`] outlives its socket
//! until the agent's code has been notified of the close.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::BuildHasher;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::runtime;
use bytes::Bytes;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::client::is_large_state;
use muster_protocol::hosted::edge::{Edge, Profile, ToSocket};
use muster_protocol::hosted::event::{Body, Event};
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::{Relayed, ToEdge, Visit};
use muster_protocol::wire::websocket::{CloseCode, Opcode, encoder};
use parking_lot::{Mutex, RwLock};
use smol_str::SmolStr;

use super::client::Client;
use super::relay::Relay;
use super::tunnels::Tunnel;

/// Delay before trying the next owner. Nodes learn of a change at slightly different times, and
/// would bounce a client between them meanwhile.
pub(super) const REROUTE_PAUSE: Duration = Duration::from_millis(100);
const CLOSES_HANDLED_WITHIN: Duration = Duration::from_secs(3);

pub(super) struct Seats {
    pub relay: Arc<Relay>,
    table: RwLock<Table>,
}

#[derive(Default)]
struct Table {
    by_number: HashMap<u64, Arc<Seat>>,
    /// `(hash of the instance key, seat number)`; the hash takes less memory than the key.
    by_key: BTreeSet<(u64, u64)>,
    /// How many seats each class has.
    by_class: HashMap<SmolStr, usize>,
}

impl Table {
    fn hash(&self, key: &Key) -> u64 {
        self.by_number.hasher().hash_one(key)
    }

    fn of(&self, key: &Key) -> impl Iterator<Item = &Arc<Seat>> {
        let hash = self.hash(key);
        let seats = self
            .by_key
            .range((hash, 0)..=(hash, u64::MAX))
            .filter_map(|(_, number)| self.by_number.get(number));
        seats.filter(move |seat| seat.key == *key)
    }
}

/// What a seat's output is written to.
pub(super) enum Peer {
    Socket(Weak<Client>),
    Tunnel(Weak<Tunnel>),
}

pub(super) struct Seat {
    number: u64,
    pub key: Key,
    peer: Peer,
    /// Held while sending to the owner, which preserves order.
    route: Mutex<Route>,
}

struct Route {
    edge: Edge,
    /// `None` while rerouting.
    owner: Option<NodeKey>,
    /// Events that wait for room on the link to the owner; `Some` while the client is paused for
    /// that.
    unsent: Option<VecDeque<Visit>>,
}

fn frame(body: &Body) -> Bytes {
    encoder::frame(
        if matches!(body, Body::Text(_)) {
            Opcode::Text
        } else {
            Opcode::Binary
        },
        body.as_bytes(),
    )
}

impl Seat {
    pub fn new(number: u64, key: Key, profile: Profile, peer: Peer) -> Arc<Self> {
        let route = Mutex::new(Route {
            edge: Edge::new(number, profile),
            owner: None,
            unsent: None,
        });
        Arc::new(Self {
            number,
            key,
            peer,
            route,
        })
    }

    pub fn unfinished_bytes(&self) -> usize {
        self.route.lock().edge.unfinished_bytes()
    }

    fn socket(&self) -> Option<Arc<Client>> {
        match &self.peer {
            Peer::Socket(client) => client.upgrade(),
            Peer::Tunnel(_) => None,
        }
    }

    /// `encoded` keeps the WebSocket frame for the next recipient.
    fn write(&self, body: &Body, encoded: &mut Option<Bytes>) {
        if let Peer::Tunnel(tunnel) = &self.peer {
            return tunnel
                .upgrade()
                .iter()
                .for_each(|tunnel| tunnel.write(body));
        }

        let Some(client) = self.socket() else { return };
        let frame = encoded.get_or_insert_with(|| frame(body));
        if body.as_text().is_some_and(is_large_state) {
            client.write_state(frame)
        } else {
            client.write(frame)
        }
    }

    fn close(&self, code: u16, reason: &str) {
        match &self.peer {
            Peer::Socket(client) => client
                .upgrade()
                .iter()
                .for_each(|client| client.close_as(code, reason)),
            Peer::Tunnel(tunnel) => tunnel
                .upgrade()
                .iter()
                .for_each(|tunnel| tunnel.close(code, reason)),
        }
    }

    fn apply(&self, what: ToSocket) {
        match what {
            ToSocket::Write(body) => self.write(&body, &mut None),
            ToSocket::Close(code, reason) => self.close(code, &reason),
        }
    }
}

impl Seats {
    pub fn new(relay: Arc<Relay>) -> Self {
        Self {
            relay,
            table: RwLock::default(),
        }
    }

    fn get(&self, number: u64) -> Option<Arc<Seat>> {
        self.table.read().by_number.get(&number).cloned()
    }

    fn all(&self) -> Vec<Arc<Seat>> {
        self.table.read().by_number.values().cloned().collect()
    }

    pub fn has_any(&self, key: &Key) -> bool {
        self.table.read().of(key).next().is_some()
    }

    pub fn classes(&self) -> Vec<SmolStr> {
        self.table.read().by_class.keys().cloned().collect()
    }

    /// Closes the clients of a class. They reconnect, and so are checked again.
    pub fn close_class(&self, class: &str) {
        for seat in self
            .all()
            .into_iter()
            .filter(|seat| seat.key.class == class)
        {
            seat.close(
                CloseCode::Restart.number(),
                "the permissions for this hosted agent changed. Reconnect so that the server can check your \
                 access again",
            );
        }
    }

    pub fn have_owners(&self) -> bool {
        self.all()
            .iter()
            .all(|seat| seat.route.lock().owner.is_some())
    }

    /// Waits until all sockets are closed, then for the code to be notified, with a timeout as some
    /// may have no host.
    pub async fn emptied(&self) {
        let mut waited = Duration::ZERO;
        while !self.table.read().by_number.is_empty() && waited < CLOSES_HANDLED_WITHIN {
            tokio::time::sleep(REROUTE_PAUSE).await;
            if self.all().iter().all(|seat| seat.socket().is_none()) {
                waited += REROUTE_PAUSE;
            }
        }
    }

    fn remove(&self, seat: &Seat) {
        let mut table = self.table.write();
        if table.by_number.remove(&seat.number).is_some()
            && let Entry::Occupied(mut seats) = table.by_class.entry(seat.key.class.clone())
        {
            *seats.get_mut() -= 1;
            if *seats.get() == 0 {
                seats.remove();
            }
        }

        let hash = table.hash(&seat.key);
        table.by_key.remove(&(hash, seat.number));
    }

    /// Writes an owner's message to clients. Messages from a former owner are dropped.
    pub fn write(&self, from: &NodeKey, to: &[u64], body: &Body) {
        let mut encoded = None;
        for seat in to.iter().filter_map(|number| self.get(*number)) {
            let is_owner = seat.route.lock().owner.as_ref() == Some(from);
            if is_owner {
                seat.write(body, &mut encoded);
            }
        }
    }

    pub fn add(self: &Arc<Self>, seat: &Arc<Seat>, connect: Event) {
        self.forward(seat, connect);
        let mut table = self.table.write();
        table.by_number.insert(seat.number, seat.clone());
        *table.by_class.entry(seat.key.class.clone()).or_default() += 1;
        let hash = table.hash(&seat.key);
        table.by_key.insert((hash, seat.number));
        drop(table);
        self.route(seat);
    }

    pub fn forward(self: &Arc<Self>, seat: &Arc<Seat>, event: Event) {
        let route = &mut *seat.route.lock();
        let (Some(visit), Some(owner)) = (route.edge.push(event), &route.owner) else {
            return;
        };

        if let Some(unsent) = &mut route.unsent {
            unsent.push_back(visit);
        } else if self.relay.is_congested(owner) {
            // A few clients' largest messages would overflow the link.
            route.unsent = Some([visit].into());
            runtime::spawn(self.clone().send_when_clear(seat.clone()));
        } else {
            // A failed send is followed by a node-lost notification.
            self.relay
                .send(owner, Relayed::Visit(seat.key.clone(), visit));
        }
    }

    async fn send_when_clear(self: Arc<Self>, seat: Arc<Seat>) {
        while let Some(owner) = self.send_unsent(&seat) {
            self.relay.until_clear(&owner).await;
        }
        self.wake(&seat);
    }

    /// Returns the owner if some still have to wait for its link.
    fn send_unsent(&self, seat: &Seat) -> Option<NodeKey> {
        let route = &mut *seat.route.lock();
        let mut unsent = route.unsent.take()?;
        let owner = route.owner.as_ref()?;
        while !self.relay.is_congested(owner) {
            self.relay
                .send(owner, Relayed::Visit(seat.key.clone(), unsent.pop_front()?));
        }
        route.unsent = Some(unsent);
        Some(owner.clone())
    }

    pub fn may_read(&self, seat: &Seat) -> bool {
        let route = seat.route.lock();
        route.unsent.is_none() && route.edge.may_read(&self.relay.context.limits)
    }

    /// Lets a client that was paused go on, if it may.
    pub fn wake(&self, seat: &Seat) {
        match &seat.peer {
            Peer::Socket(client) => client
                .upgrade()
                .iter()
                .for_each(|client| client.sink.wake()),
            Peer::Tunnel(tunnel) if self.may_read(seat) => {
                tunnel.upgrade().iter().for_each(|tunnel| tunnel.resume())
            }
            Peer::Tunnel(_) => {}
        }
    }

    /// Attaches an unrouted client to the current owner, retrying until it succeeds.
    fn route(self: &Arc<Self>, seat: &Arc<Seat>) {
        if !self.try_route(seat) {
            self.route_soon(seat.clone());
        }
    }

    fn try_route(&self, seat: &Seat) -> bool {
        let mut route = seat.route.lock();
        if route.owner.is_some() {
            return true;
        }

        let owner = self.relay.owner(&seat.key);
        if self.relay.is_congested(&owner) {
            return false;
        }

        // The introduction has them.
        route.unsent.iter_mut().for_each(VecDeque::clear);
        let send = |visit| {
            self.relay
                .send(&owner, Relayed::Visit(seat.key.clone(), visit))
        };
        let sent = route
            .edge
            .introduction()
            .into_iter()
            .map(send)
            .take_while(|is_sent| *is_sent)
            .count();
        route.owner = (sent > 0).then_some(owner);
        sent > 0
    }

    fn route_soon(self: &Arc<Self>, seat: Arc<Seat>) {
        let seats = self.clone();
        runtime::spawn(async move {
            tokio::time::sleep(REROUTE_PAUSE).await;
            seats.route(&seat);
        });
    }

    /// Whether all local clients of an instance are attached to `node`. Routes unattached ones
    /// first.
    pub fn have_joined(&self, key: &Key, node: &NodeKey) -> bool {
        let seats: Vec<_> = self.table.read().of(key).cloned().collect();
        seats
            .iter()
            .all(|seat| self.try_route(seat) && seat.route.lock().owner.as_ref() == Some(node))
    }

    pub fn handle_message(self: &Arc<Self>, from: &NodeKey, number: u64, message: ToEdge) {
        let Some(seat) = self.get(number) else { return };
        let mut route = seat.route.lock();
        match message {
            // Accepted from a former owner too, whose code considers the client gone.
            ToEdge::Close(..) => {}
            _ if route.owner.as_ref() != Some(from) => return,
            ToEdge::Gone => self.remove(&seat),
            ToEdge::Moved(_) => {
                route.owner = None;
                self.route_soon(seat.clone());
            }
            _ => {}
        }

        let was_paused = !route.edge.may_read(&self.relay.context.limits);
        let what = route.edge.hear(message);
        drop(route);
        what.into_iter().for_each(|what| seat.apply(what));
        if was_paused {
            self.wake(&seat);
        }
    }

    pub fn owner_lost(self: &Arc<Self>, node: &NodeKey) {
        for seat in self.all() {
            let mut route = seat.route.lock();
            if route.owner.take_if(|owner| owner == node).is_some() {
                route
                    .edge
                    .owner_lost()
                    .into_iter()
                    .for_each(|what| seat.apply(what));
                drop(route);
                self.wake(&seat);
                self.route_soon(seat.clone());
            }
        }
    }
}
