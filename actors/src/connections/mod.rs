//! The registry of all authenticated connections on this node: sockets, event streams and MCP
//! sessions. The node uses the registry to close connections when a credential is revoked, an agent
//! is stopped or the node shuts down.
//!
//! A credential is checked only once for each connection, so a revocation must also reach
//! connections that are still opening. Registration therefore checks for revocations that happened
//! after `Principal::as_of`. A socket reserves its slot when its credential is checked, so
//! concurrent handshakes cannot exceed the socket limit.
//!
//! The sweep for idle connections visits every connection once a second. As a node approaches a
//! million sockets, the first bottlenecks are expected to be this sweep, file descriptors and the
//! kernel's socket memory.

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

    /// Closes the connection on request, without revoking its credential.
    fn disconnect(&self, reason: &str) {
        self.end(CloseCode::Disconnected, reason);
    }

    fn describe(&self) -> Description;

    /// Closes the connection if its idle timeout has passed.
    fn end_if_idle(&self, _now_ms: u64) {}

    /// Returns whether this is a socket. A draining node closes sockets gradually, so that their
    /// clients do not all reconnect at once.
    fn is_socket(&self) -> bool {
        false
    }
}

pub struct Connections {
    environment: Environment,
    /// A random value that distinguishes this process's connection ids from those of other nodes.
    tag: [u8; 4],
    table: Mutex<Table>,
    next: AtomicU64,
}

#[derive(Default)]
struct Table {
    entries: Slab<Entry>,
    by_credential: HashMap<CredentialId, Counts>,
    /// The socket counts that other nodes have reported.
    elsewhere: PeerCounts<CredentialId>,
    /// The credentials whose socket counts are always reported to other nodes, even below the
    /// reporting threshold.
    exact: HashSet<CredentialId>,
    /// The total number of revocations so far. Stopping an agent also counts as a revocation.
    ends: u64,
    /// The most recent revocations, with the newest at the back.
    ended: VecDeque<Ended>,
}

/// A credential's open connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub sockets: usize,
    /// All other connections, such as event streams, MCP sessions and requests that upload chunks.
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

/// The number of revocations that are remembered for connections that are still opening. A
/// connection that authenticated before the oldest remembered revocation is closed, and
/// authenticates again when it reconnects.
const ENDS_REMEMBERED: usize = 1_024;

/// The idle sweep visits this many connections at a time. Building a list of all connections every
/// second would leave that much memory resident in each thread's heap.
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

    fn note(&mut self, revocation: Ended) {
        self.ends += 1;
        if self.ended.len() == ENDS_REMEMBERED {
            self.ended.pop_front();
        }
        self.ended.push_back(revocation);
    }

    /// Whether the principal's credential or agent may have been revoked since authentication.
    fn has_ended(&self, principal: &Principal) -> bool {
        let missed_count = usize::try_from(self.ends - principal.as_of).unwrap_or(usize::MAX);
        let mut missed = self.ended.iter().rev().take(missed_count);
        missed_count > self.ended.len()
            || missed.any(|revocation| match revocation {
                Ended::Credential(credential) => *credential == principal.credential,
                Ended::Agent(agent) => Some(*agent) == principal.agent,
            })
    }
}

struct Entry {
    /// A serial number. Unlike the slab's key, it is never reused.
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

/// A slot that is reserved for a socket during its handshake. Dropping the reservation releases the
/// slot, unless a socket has been registered with it.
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

    /// Returns the number of revocations so far. Callers read this before authenticating, and store
    /// it in [`Principal::as_of`].
    #[must_use]
    pub fn ends(&self) -> u64 {
        self.table.lock().ends
    }

    /// Returns whether the credential or agent has been revoked since authentication. Also returns
    /// `true` if the list of recent revocations does not reach back that far.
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
        reservation: Option<Place>,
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

        // A reservation that does not match must be dropped before the table is locked, because its
        // `Drop` also locks the table.
        let reservation = reservation
            .filter(|reservation| reservation.credential == entry.credential && entry.is_socket);
        let mut table = self.table.lock();
        let revoked_connection = if table.has_ended(principal) {
            entry.connection.upgrade()
        } else {
            None
        };

        match reservation {
            Some(mut reservation) => reservation.is_taken = true,
            None => table.count(entry.credential, entry.is_socket),
        }

        let key = table.entries.insert(entry);
        drop(table);
        if let Some(connection) = revoked_connection {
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
            entry.expires_at.is_some_and(|expires_at| expires_at <= now)
        });

        let slab_capacity = self.table.lock().entries.capacity();
        for first_key in (0..slab_capacity).step_by(SWEPT_AT_ONCE) {
            let table = self.table.lock();
            let entries =
                (first_key..first_key + SWEPT_AT_ONCE).filter_map(|key| table.entries.get(key));
            let connections: Vec<_> = entries
                .filter_map(|entry| entry.connection.upgrade())
                .collect();
            drop(table);
            for connection in &connections {
                connection.end_if_idle(now_ms);
            }
        }
    }

    /// Closes all connections except sockets, and returns the sockets so that the caller can close
    /// them gradually.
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

    /// Reserves a slot for a socket. Returns `None` if the credential already has `sockets_max`
    /// sockets in the cluster.
    #[must_use]
    pub fn place(self: &Arc<Self>, credential: CredentialId, sockets_max: usize) -> Option<Place> {
        let mut table = self.table.lock();
        let local_sockets = table
            .by_credential
            .get(&credential)
            .map_or(0, |counts| counts.sockets);
        if local_sockets + table.elsewhere.sum(&credential) >= sockets_max {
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

    /// Like [`Self::place`], but for small limits. The credential's socket count is reported to all
    /// nodes within a second, however low the count is.
    #[must_use]
    pub fn place_among_all(
        self: &Arc<Self>,
        credential: CredentialId,
        sockets_max: usize,
    ) -> Option<Place> {
        let reservation = self.place(credential, sockets_max)?;
        self.table.lock().exact.insert(credential);
        Some(reservation)
    }

    /// Returns the number of a credential's sockets on this node plus the number that other nodes
    /// have reported.
    #[must_use]
    pub fn count_everywhere(&self, credential: CredentialId) -> usize {
        let table = self.table.lock();
        let local_sockets = table
            .by_credential
            .get(&credential)
            .map_or(0, |counts| counts.sockets);
        local_sockets + table.elsewhere.sum(&credential)
    }

    /// Returns the local socket counts to report to other nodes. A count is included if it is at
    /// least `threshold`, or if its credential is always reported.
    #[must_use]
    pub fn sockets_from(&self, threshold: usize) -> Vec<(CredentialId, u32)> {
        let table = self.table.lock();
        let mut reported = Vec::new();
        for (credential, counts) in &table.by_credential {
            let should_report = counts.sockets >= threshold.max(1)
                || (counts.sockets > 0 && table.exact.contains(credential));
            if should_report {
                reported.push((
                    *credential,
                    u32::try_from(counts.sockets).unwrap_or(u32::MAX),
                ));
            }
        }
        reported
    }

    /// Records the socket counts that another node has reported.
    pub fn note_elsewhere(
        &self,
        node: &NodeKey,
        is_complete: bool,
        sockets: Vec<(CredentialId, u32)>,
    ) {
        self.table.lock().elsewhere.note(node, is_complete, sockets);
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

    fn end_where(
        &self,
        code: CloseCode,
        reason: &str,
        predicate: impl Fn(&Entry) -> bool,
    ) -> usize {
        let found = self.matching(predicate);
        for connection in &found {
            connection.end(code, reason);
        }
        found.len()
    }

    fn matching(&self, predicate: impl Fn(&Entry) -> bool) -> Vec<Arc<dyn Connection>> {
        let table = self.table.lock();
        table
            .entries
            .iter()
            .filter(|(_, entry)| predicate(entry))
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
