//! The registry of everything connected under a credential: sockets, event streams and MCP
//! sessions. Revoking a credential, stopping an agent and draining the node find their connections
//! here.
//!
//! A credential is checked once per connection, so a revocation must also reach connections that
//! are still opening: registration compares `Principal::as_of` with the recent revocations. A
//! socket's slot is reserved at the check, so concurrent handshakes cannot exceed the limit.
//!
//! The idle sweep visits every connection each second. Toward a million sockets on a node, expect
//! it, file descriptors and the kernel's socket memory to be the first limits.

pub mod handler;
mod lifetime;
mod listing;
pub mod rejoins;

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use muster_protocol::agents::account::Principal;
use muster_protocol::base::ids::{AgentId, CredentialId, UserId};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::usage::PeerCounts;
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::Mutex;
use slab::Slab;

pub use self::lifetime::Lifetime;
pub use self::listing::{Description, Listed};
use crate::ports::environment::Environment;

/// A connection that the registry can close.
pub trait Connection: Send + Sync + 'static {
    fn end(&self, code: CloseCode, reason: &str);

    /// Closes the connection on request; its credential stays valid.
    fn disconnect(&self, reason: &str) {
        self.end(CloseCode::Disconnected, reason);
    }

    fn describe(&self) -> Description;

    /// Closes the connection if its idle timeout has passed.
    fn end_if_idle(&self, _now_ms: u64) {}

    /// A drain closes sockets gradually, because their clients all reconnect.
    fn is_socket(&self) -> bool {
        false
    }
}

pub struct Connections {
    environment: Environment,
    /// Sets the ids of this process's connections apart from those of other nodes.
    tag: [u8; 4],
    table: Mutex<Table>,
    next: AtomicU64,
}

#[derive(Default)]
struct Table {
    entries: Slab<Entry>,
    by_credential: HashMap<CredentialId, Counts>,
    /// Sockets at other nodes.
    elsewhere: PeerCounts<CredentialId>,
    /// Credentials whose socket counts are reported to peers even below the threshold.
    exact: HashSet<CredentialId>,
    /// Total credential revocations and agent stops so far.
    ends: u64,
    /// The most recent of them, newest at the back.
    ended: VecDeque<Ended>,
}

/// A credential's open connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub sockets: usize,
    /// Everything else: event streams, MCP sessions, requests with lines of chunks.
    pub streams: usize,
}

impl Counts {
    fn of(&mut self, is_socket: bool) -> &mut usize {
        if is_socket {
            &mut self.sockets
        } else {
            &mut self.streams
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Ended {
    Credential(CredentialId),
    Agent(AgentId),
}

/// Recent revocations kept for connections that are still opening. A connection authenticated
/// before the oldest of them is closed, and authenticated again when it reconnects.
const ENDS_REMEMBERED: usize = 1_024;

/// A list of all connections, made every second, would stay resident in each thread's heap.
const SWEPT_AT_ONCE: usize = 512;

impl Table {
    fn count(&mut self, credential: CredentialId, is_socket: bool) {
        *self
            .by_credential
            .entry(credential)
            .or_default()
            .of(is_socket) += 1;
    }

    fn discount(&mut self, credential: CredentialId, is_socket: bool) {
        if let Some(counts) = self.by_credential.get_mut(&credential) {
            *counts.of(is_socket) -= 1;
            if *counts == Counts::default() {
                self.by_credential.remove(&credential);
                self.exact.remove(&credential);
            }
        }
    }

    fn note(&mut self, ended: Ended) {
        self.ends += 1;
        if self.ended.len() == ENDS_REMEMBERED {
            self.ended.pop_front();
        }
        self.ended.push_back(ended);
    }

    /// Whether the principal's credential or agent may have been revoked since authentication.
    fn has_ended(&self, principal: &Principal) -> bool {
        let since = usize::try_from(self.ends - principal.as_of).unwrap_or(usize::MAX);
        let mut unseen = self.ended.iter().rev().take(since);
        since > self.ended.len()
            || unseen.any(|ended| match ended {
                Ended::Credential(credential) => *credential == principal.credential,
                Ended::Agent(agent) => Some(*agent) == principal.agent,
            })
    }
}

struct Entry {
    /// Unlike the slab's key, this is never reused.
    number: u64,
    credential: CredentialId,
    agent: Option<AgentId>,
    user: Option<UserId>,
    address: Option<IpAddr>,
    connected_at: Timestamp,
    expires_at: Option<Timestamp>,
    is_socket: bool,
    connection: Weak<dyn Connection>,
}

/// A connection's registration, removed on drop.
pub struct Registered {
    connections: Arc<Connections>,
    key: usize,
}

impl Drop for Registered {
    fn drop(&mut self) {
        let mut table = self.connections.table.lock();
        let Some(entry) = table.entries.try_remove(self.key) else {
            return;
        };
        table.discount(entry.credential, entry.is_socket);
    }
}

/// A slot reserved for a socket that is opening. Released on drop, unless the socket has taken it.
pub struct Place {
    connections: Arc<Connections>,
    credential: CredentialId,
    is_taken: bool,
}

impl Drop for Place {
    fn drop(&mut self) {
        if !self.is_taken {
            self.connections
                .table
                .lock()
                .discount(self.credential, true);
        }
    }
}

impl Connections {
    #[must_use]
    pub fn new(environment: Environment) -> Self {
        Self {
            tag: environment.random(),
            environment,
            table: Mutex::default(),
            next: AtomicU64::new(0),
        }
    }

    /// The revocation counter. Read it before authenticating, for [`Principal::as_of`].
    #[must_use]
    pub fn ends(&self) -> u64 {
        self.table.lock().ends
    }

    /// Whether the credential or agent was revoked since authentication, or the history is too
    /// short to tell.
    #[must_use]
    pub fn has_ended(&self, principal: &Principal) -> bool {
        self.table.lock().has_ended(principal)
    }

    /// Adds a connection, and closes it at once if its credential or agent was revoked since
    /// authentication.
    #[must_use]
    pub fn register(
        self: &Arc<Self>,
        principal: &Principal,
        connection: Weak<dyn Connection>,
    ) -> Registered {
        self.register_in(None, principal, connection)
    }

    /// Like [`Self::register`], using a reserved slot.
    #[must_use]
    pub fn register_in(
        self: &Arc<Self>,
        place: Option<Place>,
        principal: &Principal,
        connection: Weak<dyn Connection>,
    ) -> Registered {
        let entry = Entry {
            number: self.next.fetch_add(1, Ordering::Relaxed),
            credential: principal.credential,
            agent: principal.agent,
            user: principal.user,
            address: principal.address,
            connected_at: self.environment.now(),
            expires_at: principal.expires_at,
            is_socket: connection
                .upgrade()
                .is_some_and(|connection| connection.is_socket()),
            connection,
        };

        // Drop a mismatched slot first: its `Drop` locks the table.
        let place = place.filter(|place| place.credential == entry.credential && entry.is_socket);
        let mut table = self.table.lock();
        let ended = table
            .has_ended(principal)
            .then(|| entry.connection.upgrade())
            .flatten();

        match place {
            Some(mut place) => place.is_taken = true,
            None => table.count(entry.credential, entry.is_socket),
        }

        let key = table.entries.insert(entry);
        drop(table);
        if let Some(connection) = ended {
            connection.end(CloseCode::Disconnected, "credential ended");
        }

        Registered {
            connections: self.clone(),
            key,
        }
    }

    /// Closes all connections of a credential. Returns their number.
    pub fn end_credential(&self, credential: CredentialId, reason: &str) -> usize {
        self.table.lock().note(Ended::Credential(credential));
        self.end_where(CloseCode::Disconnected, reason, |entry| {
            entry.credential == credential
        })
    }

    /// Closes all connections of an agent. Returns their number.
    pub fn end_agent(&self, agent: AgentId, reason: &str) -> usize {
        self.table.lock().note(Ended::Agent(agent));
        self.end_where(CloseCode::Disconnected, reason, |entry| {
            entry.agent == Some(agent)
        })
    }

    /// Closes idle connections and those with an expired credential.
    pub fn sweep(&self, now: Timestamp, now_ms: u64) {
        self.end_where(CloseCode::Disconnected, "credential expired", |entry| {
            entry.expires_at.is_some_and(|end| end <= now)
        });
        let keys = self.table.lock().entries.capacity();
        for first in (0..keys).step_by(SWEPT_AT_ONCE) {
            let table = self.table.lock();
            let entries = (first..first + SWEPT_AT_ONCE).filter_map(|key| table.entries.get(key));
            let connections: Vec<_> = entries
                .filter_map(|entry| entry.connection.upgrade())
                .collect();
            drop(table);
            connections
                .iter()
                .for_each(|connection| connection.end_if_idle(now_ms));
        }
    }

    /// Closes everything but sockets, and returns the sockets to be closed gradually.
    #[must_use]
    pub fn drain(&self, reason: &str) -> Vec<Arc<dyn Connection>> {
        let (sockets, others): (Vec<_>, Vec<_>) = self
            .matching(|_| true)
            .into_iter()
            .partition(|connection| connection.is_socket());
        for connection in others {
            connection.end(CloseCode::Restart, reason);
        }
        sockets
    }

    /// Reserves a socket slot, unless the credential has `sockets_max` across the cluster.
    #[must_use]
    pub fn place(self: &Arc<Self>, credential: CredentialId, sockets_max: usize) -> Option<Place> {
        let mut table = self.table.lock();
        let here = table
            .by_credential
            .get(&credential)
            .map_or(0, |counts| counts.sockets);
        if here + table.elsewhere.sum(&credential) >= sockets_max {
            return None;
        }

        table.count(credential, true);
        drop(table);
        Some(Place {
            connections: self.clone(),
            credential,
            is_taken: false,
        })
    }

    /// Like [`Self::place`], for small limits: the count reaches all nodes within a second, however
    /// low it is.
    #[must_use]
    pub fn place_among_all(
        self: &Arc<Self>,
        credential: CredentialId,
        sockets_max: usize,
    ) -> Option<Place> {
        let place = self.place(credential, sockets_max)?;
        self.table.lock().exact.insert(credential);
        Some(place)
    }

    /// A credential's local sockets plus those reported by peers.
    #[must_use]
    pub fn count_everywhere(&self, credential: CredentialId) -> usize {
        let table = self.table.lock();
        let here = table
            .by_credential
            .get(&credential)
            .map_or(0, |counts| counts.sockets);
        here + table.elsewhere.sum(&credential)
    }

    /// Local socket counts to report: those of at least `least`, and those tracked exactly.
    #[must_use]
    pub fn sockets_from(&self, least: usize) -> Vec<(CredentialId, u32)> {
        let table = self.table.lock();
        let many = table.by_credential.iter().filter(|(credential, counts)| {
            counts.sockets >= least.max(1) || counts.sockets > 0 && table.exact.contains(credential)
        });
        many.map(|(credential, counts)| {
            (
                *credential,
                u32::try_from(counts.sockets).unwrap_or(u32::MAX),
            )
        })
        .collect()
    }

    /// Records a peer's socket counts.
    pub fn note_elsewhere(&self, node: &NodeKey, whole: bool, sockets: Vec<(CredentialId, u32)>) {
        self.table.lock().elsewhere.note(node, whole, sockets);
    }

    /// Discards the counts of a node that is down.
    pub fn forget_elsewhere(&self, node: &NodeKey) {
        self.table.lock().elsewhere.forget(node);
    }

    /// A credential's connections on this node.
    #[must_use]
    pub fn count(&self, credential: CredentialId) -> Counts {
        self.table
            .lock()
            .by_credential
            .get(&credential)
            .copied()
            .unwrap_or_default()
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.table.lock().entries.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn end_where(&self, code: CloseCode, reason: &str, wanted: impl Fn(&Entry) -> bool) -> usize {
        let found = self.matching(wanted);
        for connection in &found {
            connection.end(code, reason);
        }
        found.len()
    }

    fn matching(&self, wanted: impl Fn(&Entry) -> bool) -> Vec<Arc<dyn Connection>> {
        let table = self.table.lock();
        table
            .entries
            .iter()
            .filter(|(_, entry)| wanted(entry))
            .filter_map(|(_, entry)| entry.connection.upgrade())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_never_more_than_may_be_and_none_is_lost() {
        let connections = Arc::new(Connections::new(Environment::frozen()));
        let credential = CredentialId::from_bytes([1; 16]);
        let node = NodeKey {
            name: "b".into(),
            incarnation: 1,
        };
        connections.note_elsewhere(&node, false, vec![(credential, 3)]);

        let (send, places) = std::sync::mpsc::sync_channel(64);
        std::thread::scope(|scope| {
            for _ in 0..8 {
                let send = send.clone();
                let connections = connections.clone();
                scope.spawn(move || {
                    (0..8)
                        .filter_map(|_| connections.place(credential, 10))
                        .for_each(|place| send.send(place).unwrap());
                });
            }
        });

        drop(send);
        let places: Vec<Place> = places.into_iter().collect();
        assert_eq!(
            (places.len(), connections.count(credential).sockets),
            (7, 7)
        );

        drop(places);
        assert_eq!(connections.count(credential), Counts::default());
        let kept: Vec<Option<Place>> = (0..7).map(|_| connections.place(credential, 10)).collect();
        assert!(kept.iter().all(Option::is_some) && connections.place(credential, 10).is_none());
        connections.forget_elsewhere(&node);
        assert!(connections.place(credential, 10).is_some());
    }
}
