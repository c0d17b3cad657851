//! Storage of the revocations that a credential's own record cannot express.
//!
//! A console session and an end user's token are not stored, so their revocation needs a record of
//! its own. A key that is rotated with an *overlap* stays valid beside its successor for a time, so
//! its revocation lies in the future.

use async_trait::async_trait;
use muster_protocol::agents::account::{SecretHash, StoredCredential};
use muster_protocol::base::ids::CredentialId;
use muster_protocol::base::time::Timestamp;

use super::StoreResult;

#[async_trait]
pub trait RevocationStore: Send + Sync + 'static {
    async fn record_revocation(&self, id: CredentialId, at: Timestamp) -> StoreResult<()>;
    /// Returns the latest time that was recorded for this id.
    async fn revocation_time(&self, id: CredentialId) -> StoreResult<Option<Timestamp>>;
    /// Rotates a credential, but lets `old` and its sessions work until `overlap_ends_at`. Returns
    /// the new credential as stored. Fails with `LimitReached` if the owner would have more than
    /// `live_max` valid credentials.
    async fn rotate_with_overlap(
        &self,
        old: CredentialId,
        new: StoredCredential,
        hash: SecretHash,
        overlap_ends_at: Timestamp,
        live_max: usize,
    ) -> StoreResult<StoredCredential>;
}
