//! The registry of all authenticated connections on this node: sockets, event streams and MCP
//! sessions. The node uses the registry to close connections when a credential is revoked, an agent
//! is stopped or the node shuts down.
//!
//! A connection's credential is checked only once, before the connection is registered. The
//! credential could be revoked between those two steps. To catch this, registration looks at the
//! revocations that have happened since the check (see `Principal::revocations_seen`).
//!
//! Each credential may have only a limited number of sockets. A socket counts against that limit as
//! soon as its credential is checked, so concurrent handshakes cannot exceed the limit.
//!
//! The sweep for idle connections visits every connection once a second. As a node approaches a
//! million sockets, the first bottlenecks are expected to be this sweep, file descriptors and the
//! kernel's socket memory.
//!
//! A node *drains* before it shuts down: it stops accepting work and closes its connections.

pub mod handler;
mod listing;
pub mod rejoins;
mod requests;

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use muster_platform::environment::Environment;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::ids::{AgentId, CredentialId, UserId};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::usage::PeerCounts;
use muster_protocol::queues::request::WorkerProcess;
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::Mutex;
use slab::Slab;

pub use self::listing::{ConnectionDescription, ListedConnection};
pub use self::requests::RequestRegistration;

/// A connection that the registry can close.
pub trait ClientConnection: Send + Sync + 'static {
    fn end(&self, code: CloseCode, reason: &str);

    /// Closes the connection on request, without revoking its credential.
    fn disconnect(&self, reason: &str) {
        self.end(CloseCode::Disconnected, reason);
    }

    fn describe(&self) -> ConnectionDescription;

    /// Returns the worker process that the client says it belongs to.
    fn worker_process(&self) -> Option<Arc<WorkerProcess>> {
        None
    }

    /// Closes the connection if its idle timeout has passed.
    fn end_if_idle(&self, _now_ms: u64) {}

    /// Returns whether this is a socket. A draining node closes sockets gradually, so that their
    /// clients do not all reconnect at once.
    fn is_socket(&self) -> bool {
        false
    }
}

pub struct ConnectionRegistry {
    environment: Environment,
    /// A random value that distinguishes this process's connection ids from those of other nodes.
    process_tag: [u8; 4],
    table: Mutex<ConnectionTable>,
    next_number: AtomicU64,
}

#[derive(Default)]
struct ConnectionTable {
    entries: Slab<RegisteredConnection>,
    by_credential: HashMap<CredentialId, ConnectionCounts>,
    /// The socket counts that other nodes have reported.
    remote_sockets: PeerCounts<CredentialId>,
    /// Nodes normally tell each other a credential's socket count only if the count is high. For
    /// the credentials in this set, even low counts are reported.
    always_reported: HashSet<CredentialId>,
    /// The total number of revocations so far. Stopping an agent also counts as a revocation.
    revocation_count: u64,
    /// The most recent revocations, with the newest at the back.
    recent_revocations: VecDeque<Revocation>,
}

/// A credential's open connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionCounts {
    pub sockets: usize,
    /// All other connections, such as event streams, MCP sessions and requests that upload chunks.
    pub streams: usize,
}

impl ConnectionCounts {
    fn counter_mut(&mut self, is_socket: bool) -> &mut usize {
        if is_socket {
            &mut self.sockets
        } else {
            &mut self.streams
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Revocation {
    Credential(CredentialId),
    Agent(AgentId),
}

/// The number of recent revocations that the registry remembers. If more revocations than this
/// happen while a connection is opening, the registry cannot tell whether the connection is
/// affected, and closes it. The client then reconnects and authenticates again.
const RECENT_REVOCATIONS_MAX: usize = 1_024;

/// The sweep for idle connections visits this many connections at a time. Listing all connections
/// at once would need a large allocation every second, and the allocator would keep that memory in
/// every thread.
const SWEEP_CHUNK_SIZE: usize = 512;

impl ConnectionTable {
    fn increment_count(&mut self, credential: CredentialId, is_socket: bool) {
        *self
            .by_credential
            .entry(credential)
            .or_default()
            .counter_mut(is_socket) += 1;
    }

    fn decrement_count(&mut self, credential: CredentialId, is_socket: bool) {
        if let Some(counts) = self.by_credential.get_mut(&credential) {
            *counts.counter_mut(is_socket) -= 1;
            if *counts == ConnectionCounts::default() {
                self.by_credential.remove(&credential);
                self.always_reported.remove(&credential);
            }
        }
    }

    fn record_revocation(&mut self, revocation: Revocation) {
        self.revocation_count += 1;
        if self.recent_revocations.len() == RECENT_REVOCATIONS_MAX {
            self.recent_revocations.pop_front();
        }
        self.recent_revocations.push_back(revocation);
    }

    /// Whether the principal's credential or agent may have been revoked since authentication.
    fn may_be_revoked(&self, principal: &Principal) -> bool {
        let missed_count = usize::try_from(self.revocation_count - principal.revocations_seen)
            .unwrap_or(usize::MAX);
        let mut missed = self.recent_revocations.iter().rev().take(missed_count);
        missed_count > self.recent_revocations.len()
            || missed.any(|revocation| match revocation {
                Revocation::Credential(id) => {
                    *id == principal.credential || Some(*id) == principal.revocation_id
                }
                Revocation::Agent(agent) => Some(*agent) == principal.agent,
            })
    }
}

struct RegisteredConnection {
    /// A serial number. Unlike the slab's key, it is never reused.
    number: u64,
    credential: CredentialId,
    revocation_id: Option<CredentialId>,
    is_operator: bool,
    agent: Option<AgentId>,
    user: Option<UserId>,
    address: Option<IpAddr>,
    connected_at: Timestamp,
    expires_at: Option<Timestamp>,
    is_socket: bool,
    connection: Weak<dyn ClientConnection>,
}

/// A connection's registration, removed on drop.
pub struct ConnectionRegistration {
    connections: Arc<ConnectionRegistry>,
    key: usize,
}

impl Drop for ConnectionRegistration {
    fn drop(&mut self) {
        let mut table = self.connections.table.lock();
        let Some(entry) = table.entries.try_remove(self.key) else {
            return;
        };
        table.decrement_count(entry.credential, entry.is_socket);
    }
}

/// Counts a socket against its credential's limit while the handshake is still in progress. If the
/// reservation is dropped before the socket is registered, the socket no longer counts.
pub struct SocketReservation {
    connections: Arc<ConnectionRegistry>,
    credential: CredentialId,
    is_used: bool,
}

impl Drop for SocketReservation {
    fn drop(&mut self) {
        if !self.is_used {
            self.connections
                .table
                .lock()
                .decrement_count(self.credential, true);
        }
    }
}

impl ConnectionRegistry {
    #[must_use]
    pub fn new(environment: Environment) -> Self {
        Self {
            process_tag: environment.random(),
            environment,
            table: Mutex::default(),
            next_number: AtomicU64::new(0),
        }
    }

    /// Returns the number of revocations so far. Callers read this before authenticating, and store
    /// it in [`Principal::revocations_seen`].
    #[must_use]
    pub fn revocation_count(&self) -> u64 {
        self.table.lock().revocation_count
    }

    /// Returns whether the principal's credential or agent has been revoked since the principal was
    /// authenticated. The registry remembers only recent revocations. If it has forgotten some that
    /// happened since the authentication, it cannot be sure, and returns `true`.
    #[must_use]
    pub fn may_be_revoked(&self, principal: &Principal) -> bool {
        self.table.lock().may_be_revoked(principal)
    }

    /// Adds a connection, and closes it at once if its credential or agent was revoked since
    /// authentication.
    #[must_use]
    pub fn register(
        self: &Arc<Self>,
        principal: &Principal,
        connection: Weak<dyn ClientConnection>,
    ) -> ConnectionRegistration {
        self.register_with_reservation(None, principal, connection)
    }

    /// Like [`Self::register`], but can use a slot that was reserved with [`Self::reserve_socket`].
    #[must_use]
    pub fn register_with_reservation(
        self: &Arc<Self>,
        reservation: Option<SocketReservation>,
        principal: &Principal,
        connection: Weak<dyn ClientConnection>,
    ) -> ConnectionRegistration {
        let entry = RegisteredConnection {
            number: self.next_number.fetch_add(1, Ordering::Relaxed),
            credential: principal.credential,
            revocation_id: principal.revocation_id,
            is_operator: principal.is_operator(),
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

        // Discard the reservation unless this connection is a socket with the same credential. Do
        // this before locking the table, because dropping a reservation also locks the table and
        // would deadlock.
        let reservation = reservation
            .filter(|reservation| reservation.credential == entry.credential && entry.is_socket);
        let mut table = self.table.lock();
        let revoked_connection = if table.may_be_revoked(principal) {
            entry.connection.upgrade()
        } else {
            None
        };

        match reservation {
            Some(mut reservation) => reservation.is_used = true,
            None => table.increment_count(entry.credential, entry.is_socket),
        }

        let key = table.entries.insert(entry);
        drop(table);
        if let Some(connection) = revoked_connection {
            connection.end(CloseCode::Disconnected, "credential ended");
        }

        ConnectionRegistration {
            connections: self.clone(),
            key,
        }
    }

    /// Closes all connections of a credential or of a [`Principal::revocation_id`]. Returns their
    /// number.
    pub fn end_credential(&self, credential: CredentialId, reason: &str) -> usize {
        self.table
            .lock()
            .record_revocation(Revocation::Credential(credential));
        self.end_where(CloseCode::Disconnected, reason, |entry| {
            entry.credential == credential || entry.revocation_id == Some(credential)
        })
    }

    /// Makes the connections of each credential expire at its time, unless they expire earlier.
    pub fn limit_expiry(&self, end_times: &HashMap<CredentialId, Timestamp>) {
        if end_times.is_empty() {
            return;
        }

        let mut table = self.table.lock();
        for (_, entry) in &mut table.entries {
            if let Some(&ends_at) = end_times.get(&entry.credential) {
                entry.expires_at = Some(entry.expires_at.map_or(ends_at, |at| at.min(ends_at)));
            }
        }
    }

    /// Closes all connections of an agent. Returns their number.
    pub fn end_agent(&self, agent: AgentId, reason: &str) -> usize {
        self.table
            .lock()
            .record_revocation(Revocation::Agent(agent));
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
        for first_key in (0..slab_capacity).step_by(SWEEP_CHUNK_SIZE) {
            let table = self.table.lock();
            let entries =
                (first_key..first_key + SWEEP_CHUNK_SIZE).filter_map(|key| table.entries.get(key));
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
    pub fn drain(&self, reason: &str) -> Vec<Arc<dyn ClientConnection>> {
        let (sockets, others): (Vec<_>, Vec<_>) = self
            .matching(|_| true)
            .into_iter()
            .partition(|connection| connection.is_socket());
        for connection in others {
            connection.end(CloseCode::Restart, reason);
        }
        sockets
    }

    /// Reserves room for one more socket within the credential's limit. Returns `None` if the
    /// credential already has `sockets_max` sockets in the cluster.
    #[must_use]
    pub fn reserve_socket(
        self: &Arc<Self>,
        credential: CredentialId,
        sockets_max: usize,
    ) -> Option<SocketReservation> {
        let mut table = self.table.lock();
        let local_sockets = table
            .by_credential
            .get(&credential)
            .map_or(0, |counts| counts.sockets);
        if local_sockets + table.remote_sockets.sum(&credential) >= sockets_max {
            return None;
        }

        table.increment_count(credential, true);
        drop(table);
        Some(SocketReservation {
            connections: self.clone(),
            credential,
            is_used: false,
        })
    }

    /// Like [`Self::reserve_socket`], but precise enough for small limits. Nodes normally do not
    /// report low socket counts to each other. After this call, the node reports the credential's
    /// count within a second, even if the count is low.
    #[must_use]
    pub fn reserve_socket_exactly(
        self: &Arc<Self>,
        credential: CredentialId,
        sockets_max: usize,
    ) -> Option<SocketReservation> {
        let reservation = self.reserve_socket(credential, sockets_max)?;
        self.table.lock().always_reported.insert(credential);
        Some(reservation)
    }

    /// Returns the number of a credential's sockets on this node plus the number that other nodes
    /// have reported.
    #[must_use]
    pub fn cluster_socket_count(&self, credential: CredentialId) -> usize {
        let table = self.table.lock();
        let local_sockets = table
            .by_credential
            .get(&credential)
            .map_or(0, |counts| counts.sockets);
        local_sockets + table.remote_sockets.sum(&credential)
    }

    /// Returns the local socket counts to report to other nodes. A count is included if it is at
    /// least `threshold`, or if its credential is always reported.
    #[must_use]
    pub fn socket_counts_to_report(&self, threshold: usize) -> Vec<(CredentialId, u32)> {
        let table = self.table.lock();
        let mut reported = Vec::new();
        for (credential, counts) in &table.by_credential {
            let should_report = counts.sockets >= threshold.max(1)
                || (counts.sockets > 0 && table.always_reported.contains(credential));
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
    pub fn record_remote_counts(
        &self,
        node: &NodeKey,
        is_complete: bool,
        sockets: Vec<(CredentialId, u32)>,
    ) {
        self.table
            .lock()
            .remote_sockets
            .record_report(node, is_complete, sockets);
    }

    /// Discards the counts of a node that is down.
    pub fn remove_remote_counts(&self, node: &NodeKey) {
        self.table.lock().remote_sockets.forget(node);
    }

    /// A credential's connections on this node.
    #[must_use]
    pub fn count(&self, credential: CredentialId) -> ConnectionCounts {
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
        predicate: impl Fn(&RegisteredConnection) -> bool,
    ) -> usize {
        let found = self.matching(predicate);
        for connection in &found {
            connection.end(code, reason);
        }
        found.len()
    }

    fn matching(
        &self,
        predicate: impl Fn(&RegisteredConnection) -> bool,
    ) -> Vec<Arc<dyn ClientConnection>> {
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
        let connections = Arc::new(ConnectionRegistry::new(
            crate::runtime::frozen::environment(),
        ));
        let credential = CredentialId::from_bytes([1; 16]);
        let node = NodeKey {
            name: "b".into(),
            incarnation: 1,
        };
        connections.record_remote_counts(&node, false, vec![(credential, 3)]);

        let (send, places) = std::sync::mpsc::sync_channel(64);
        std::thread::scope(|scope| {
            for _ in 0..8 {
                let send = send.clone();
                let connections = connections.clone();
                scope.spawn(move || {
                    (0..8)
                        .filter_map(|_| connections.reserve_socket(credential, 10))
                        .for_each(|place| send.send(place).unwrap());
                });
            }
        });

        drop(send);
        let places: Vec<SocketReservation> = places.into_iter().collect();
        assert_eq!(
            (places.len(), connections.count(credential).sockets),
            (7, 7)
        );

        drop(places);
        assert_eq!(connections.count(credential), ConnectionCounts::default());
        let kept: Vec<Option<SocketReservation>> = (0..7)
            .map(|_| connections.reserve_socket(credential, 10))
            .collect();
        assert!(
            kept.iter().all(Option::is_some)
                && connections.reserve_socket(credential, 10).is_none()
        );
        connections.remove_remote_counts(&node);
        assert!(connections.reserve_socket(credential, 10).is_some());
    }
}
