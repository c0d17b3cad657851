//! Keeps an anonymous client from closing another client's connection by using its connection id.
//!
//! A client keeps its connection id when it reconnects, and the host then replaces the connection
//! that holds the id. A client with a credential replaces only its own connections. For anonymous
//! clients, only a ping can tell a reconnect from a stranger. The *newcomer* therefore waits while
//! the *holder* of the id is pinged, and is turned away if the holder answers.
//!
//! A client's id, unlike its connection id, is a number that the server has chosen.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smol_str::SmolStr;

use crate::hosted::edge::ClientProfile;

/// How long a holder has to answer a ping.
const PING_TIMEOUT_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub(super) struct ConnectionIds {
    /// The connection id and the client id of each anonymous client.
    anonymous: BTreeSet<(SmolStr, u64)>,
    /// The time by which a holder must answer, by client id. A time in the past marks a dead socket.
    unanswered_pings: BTreeMap<u64, u64>,
    /// The connection ids whose newcomers are waiting, each with the time at which the wait ends.
    waits: VecDeque<(u64, SmolStr)>,
}

impl ConnectionIds {
    pub fn insert(&mut self, client_id: u64, profile: &ClientProfile) {
        if profile.caller.is_none() {
            self.anonymous.insert((profile.id.clone(), client_id));
        }
    }

    pub fn remove(&mut self, client_id: u64, profile: &ClientProfile) {
        self.anonymous.remove(&(profile.id.clone(), client_id));
        self.unanswered_pings.remove(&client_id);
    }

    /// Returns the anonymous clients that have this connection id.
    pub fn clients_with(&self, connection_id: &SmolStr) -> Vec<u64> {
        self.anonymous
            .range((connection_id.clone(), 0)..=(connection_id.clone(), u64::MAX))
            .map(|(_, client_id)| *client_id)
            .collect()
    }

    /// Starts the wait for a holder's answer. Returns `false` if the holder has been pinged already.
    pub fn begin_ping(&mut self, holder: u64, connection_id: &SmolStr, now_ms: u64) -> bool {
        if self.unanswered_pings.contains_key(&holder) {
            return false;
        }

        let due_ms = now_ms + PING_TIMEOUT_MS;
        self.unanswered_pings.insert(holder, due_ms);
        self.waits.push_back((due_ms, connection_id.clone()));
        true
    }

    pub fn record_pong(&mut self, holder: u64) {
        self.unanswered_pings.remove(&holder);
    }

    pub fn has_failed_ping(&self, holder: u64, now_ms: u64) -> bool {
        self.unanswered_pings
            .get(&holder)
            .is_some_and(|due_ms| now_ms >= *due_ms)
    }

    pub fn due_ms(&self) -> Option<u64> {
        self.waits.front().map(|(due_ms, _)| *due_ms)
    }

    /// Returns a connection id whose newcomers have waited long enough.
    pub fn pop_due(&mut self, now_ms: u64) -> Option<SmolStr> {
        let (_, connection_id) = self.waits.pop_front_if(|(due_ms, _)| now_ms >= *due_ms)?;
        Some(connection_id)
    }
}
