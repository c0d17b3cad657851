//! Tracks the *departed* clients of an instance: those that sent messages and disconnected while the
//! instance could not start. The agent's code still gets their messages once it has started.
//!
//! Such a client often reconnects with the same connection id. The host would replace the old
//! connection with the new one, and the old connection's messages would be dropped. The new
//! connection therefore waits until the old one is gone.

use smol_str::SmolStr;

#[derive(Debug)]
struct DepartedClient {
    client_id: u64,
    connection_id: SmolStr,
}

#[derive(Debug, Default)]
pub(super) struct DepartedClients {
    /// The clients, in the order in which they left.
    clients: Vec<DepartedClient>,
    /// The new clients that wait for a departed client.
    waiting: Vec<u64>,
    /// The new clients that have waited, and may try again to connect.
    released: Vec<u64>,
}

impl DepartedClients {
    pub fn insert(&mut self, client_id: u64, connection_id: SmolStr) {
        self.clients.push(DepartedClient {
            client_id,
            connection_id,
        });
    }

    pub fn remove(&mut self, client_id: u64) {
        let is_client = |departed: &DepartedClient| departed.client_id == client_id;
        if let Some(index) = self.clients.iter().position(is_client) {
            self.clients.remove(index);
            self.released.append(&mut self.waiting);
        }
    }

    /// Returns whether a new client must wait for a departed client that has its connection id. A
    /// new client that has itself departed waits only for those that left before it.
    pub fn hold_back(&mut self, newcomer: u64, connection_id: &SmolStr) -> bool {
        let must_wait = self
            .clients
            .iter()
            .take_while(|departed| departed.client_id != newcomer)
            .any(|departed| departed.connection_id == *connection_id);
        if must_wait {
            self.waiting.push(newcomer);
        }
        must_wait
    }

    pub fn take_released(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.released)
    }
}
