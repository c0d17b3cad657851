//! Sends a direct message to its recipient's connections, unless its idempotency key shows that the
//! message is a repeat.

use muster_protocol::base::idempotency::Hash;
use muster_protocol::base::ids::{AppId, MessageId};
use muster_protocol::base::json::Json;
use muster_protocol::realtime::log::{KeyedMessage, MessageStamp, StoredPublication};
use muster_protocol::realtime::problem::Problem;

use super::directory::PeerDirectory;
use super::usage::AppMeter;
use crate::services::Core;

/// A direct message has no sequence number. Its stored key has this one if the recipient was connected.
const SEQ_IF_CONNECTED: u64 = 1;

/// A direct message that the recipient's connections have yet to get.
pub(super) struct HeldBackMessage {
    pub app: AppId,
    pub to: String,
    pub encoded: Json,
    pub key: Option<Hash>,
    pub data_fingerprint: u64,
}

impl HeldBackMessage {
    /// Returns whether the message has reached a connection. The result for a repeat is that of the
    /// first message, so that a message never reaches both a connection and an offline mailbox.
    pub async fn send_once(
        &self,
        core: &Core,
        directory: &PeerDirectory,
        meter: &AppMeter,
    ) -> Result<bool, Problem> {
        let send = || {
            let is_connected = directory.send_direct_message(self.app, &self.to, &self.encoded);
            if is_connected {
                meter.count_message();
            }
            is_connected
        };
        let Some(key) = self.key else {
            return Ok(send());
        };

        let now = core.environment.now();
        let id = MessageId::new(now, core.environment.id_entropy());
        let data_fingerprint = Some(self.data_fingerprint);
        let is_reachable = directory.is_reachable(self.app, &self.to);
        let stamp = MessageStamp {
            id,
            seq: if is_reachable { SEQ_IF_CONNECTED } else { 0 },
            ts: now.unix_ms(),
        };
        let message = KeyedMessage {
            stamp,
            data_fingerprint,
        };

        let first = core.store.remember_direct_message(self.app, key, message);
        let first = first.await.or(Err(Problem::BackendError))?;
        match first.outcome_of(id, data_fingerprint) {
            StoredPublication::New(_) => Ok(is_reachable && send()),
            StoredPublication::Mismatch(first) if first.seq == SEQ_IF_CONNECTED => {
                Err(Problem::KeyMismatch)
            }
            // The first message may not have been stored. Storing it again finds out, and is safe.
            repeat => Ok(repeat.stamp().seq == SEQ_IF_CONNECTED),
        }
    }

    /// Lets the sender try the same key again, when the recipient has connected.
    pub async fn forget_key(&self, core: &Core) -> Result<(), Problem> {
        let Some(key) = self.key else { return Ok(()) };
        let forgotten = core.store.forget_direct_message(self.app, key).await;
        forgotten.or(Err(Problem::BackendError))
    }
}
