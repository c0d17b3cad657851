//! Storage of stream tickets. A ticket grants access to one task's event stream, and is meant for
//! clients that cannot send a credential.

use async_trait::async_trait;
use muster_protocol::agents::account::{CredentialOwner, SecretHash};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::end_user::EndUserIdentity;

use super::StoreResult;

/// A ticket for the event stream of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamTicket {
    /// Hash of the ticket's secret.
    pub hash: SecretHash,
    pub task: TaskId,
    /// Identifies the credential that issued the ticket, by the hash of its secret. The ticket
    /// becomes invalid when that credential does.
    pub issuer_hash: SecretHash,
    /// Owner of the issuing credential.
    pub owner: CredentialOwner,
    /// The agent that the issuer acted as.
    pub agent: Option<AgentId>,
    pub is_used: bool,
    /// When the ticket expires. Each use extends this time.
    pub expires_at: Timestamp,
    /// Set if an end user created the ticket. In that case, `issuer_hash` is not used. `owner` then
    /// stands for the end user, and is used only to count that end user's tickets against the
    /// limit.
    pub end_user: Option<EndUserIdentity>,
}

#[async_trait]
pub trait StreamTicketStore: Send + Sync + 'static {
    /// Adds a ticket, and deletes some expired tickets. If the owner already has `tickets_max`
    /// tickets, evicts the least recently used one. If none has been used, evicts the oldest.
    async fn create_stream_ticket(
        &self,
        ticket: StreamTicket,
        tickets_max: usize,
        now: Timestamp,
    ) -> StoreResult<()>;
    /// Uses a ticket that has not expired, and extends its expiry to `until`. If the task has
    /// ended, the ticket expires soon after that end instead. Returns the ticket as it was before
    /// the update.
    async fn use_stream_ticket(
        &self,
        hash: SecretHash,
        task: TaskId,
        now: Timestamp,
        until: Timestamp,
    ) -> StoreResult<StreamTicket>;
}
