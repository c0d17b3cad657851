//! Tracks which connection holds each connection id.
//!
//! A client keeps its id when it reconnects, and its old connection may not have closed yet. The
//! new connection then replaces the old one. Clients choose their own ids, so two unrelated clients
//! could use the same id. A connection therefore replaces another only if both have the same caller
//! (the authenticated agent or user). Between anonymous clients, Muster itself turns the new
//! connection away if the old one answers a ping.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::connection::Connection;

/// The lock that orders the `on_connect` and `on_close` hooks for one connection id. It contains
/// the *announced* connection: the one for which `on_connect` has been called, but `on_close` has
/// not.
///
/// The lock is held for the whole of `on_close`. For `on_connect`, the lock is held only until the
/// hook first waits.
pub type AnnouncedConnection = Arc<tokio::sync::Mutex<Option<Connection>>>;

#[derive(PartialEq, Eq, Hash)]
struct IdKey {
    id: String,
    agent_id: Option<String>,
    user_id: Option<String>,
}

impl IdKey {
    fn of(connection: &Connection) -> Self {
        let caller = connection.caller();
        Self {
            id: connection.id().to_owned(),
            agent_id: caller.and_then(|caller| caller.agent_id.clone()),
            user_id: caller.and_then(|caller| caller.user_id.clone()),
        }
    }
}

struct IdHolder {
    connection: Connection,
    /// The number of the connection's `connect` event, or 0 if the connection was already open when
    /// the instance started.
    connect_event: u64,
    announced: AnnouncedConnection,
}

/// The result of `ConnectionIds::claim`, with which a new connection tries to take its id.
pub struct IdClaim {
    /// The connection that must close, if two connections have the same id. That is always the
    /// older one. It can be the connection that was passed to `claim`, because a newer connection
    /// may pass the `admit` hook first.
    pub replaced: Option<Connection>,
    pub announced: AnnouncedConnection,
}

#[derive(Default)]
pub struct ConnectionIds(Mutex<HashMap<IdKey, IdHolder>>);

impl ConnectionIds {
    /// Records a connection that was admitted before the instance started.
    pub fn restore(&self, connection: &Connection) {
        let holder = IdHolder {
            connection: connection.clone(),
            connect_event: 0,
            announced: Arc::new(Some(connection.clone()).into()),
        };
        self.0.lock().entry(IdKey::of(connection)).or_insert(holder);
    }

    /// Gives a newly admitted connection its id, unless a newer connection holds the id.
    pub fn claim(&self, connection: &Connection, connect_event: u64) -> IdClaim {
        let mut holders = self.0.lock();
        let holder = holders
            .entry(IdKey::of(connection))
            .or_insert_with(|| IdHolder {
                connection: connection.clone(),
                connect_event,
                announced: Arc::default(),
            });

        let replaced = if holder.connection == *connection {
            None
        } else if holder.connect_event > connect_event {
            Some(connection.clone())
        } else {
            holder.connect_event = connect_event;
            Some(std::mem::replace(
                &mut holder.connection,
                connection.clone(),
            ))
        };
        IdClaim {
            replaced,
            announced: holder.announced.clone(),
        }
    }

    /// Returns the lock that orders the hooks for this connection's id, or `None` if no connection
    /// holds the id.
    pub fn announced(&self, connection: &Connection) -> Option<AnnouncedConnection> {
        let holders = self.0.lock();
        Some(holders.get(&IdKey::of(connection))?.announced.clone())
    }

    /// Frees a connection's id, unless another connection holds the id.
    pub fn release(&self, connection: &Connection) {
        let key = IdKey::of(connection);
        let mut holders = self.0.lock();
        if holders
            .get(&key)
            .is_some_and(|holder| holder.connection == *connection)
        {
            holders.remove(&key);
        }
    }
}
