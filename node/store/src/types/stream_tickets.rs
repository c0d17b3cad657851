//! Stream tickets. A ticket grants access to one task's event stream, and is meant for clients that
//! cannot send a credential.

use muster_protocol::agents::account::{CredentialOwner, SecretHash};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::end_user::EndUserIdentity;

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
