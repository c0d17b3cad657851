//! Storage of staff tokens, the named credentials of the people who run the server.

use async_trait::async_trait;
use muster_protocol::agents::account::{SecretHash, StoredCredential};
use muster_protocol::agents::staff::StaffToken;
use muster_protocol::base::ids::{CredentialId, WebhookId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::app::AppKey;

use super::{PageRequest, ResultPage, StoreResult};

/// The keys that one issuer has created, directly or indirectly, and that still work.
pub struct IssuedKeys {
    pub credentials: Vec<StoredCredential>,
    pub app_keys: Vec<AppKey>,
    /// The webhooks that have outlived the credential with which they were created.
    pub webhooks: Vec<WebhookId>,
}

#[async_trait]
pub trait StaffTokenStore: Send + Sync + 'static {
    async fn create_staff_token(&self, token: StaffToken, hash: SecretHash) -> StoreResult<()>;
    /// Returns the token with this secret, even if it has expired or was revoked.
    async fn staff_token_by_hash(&self, hash: SecretHash) -> StoreResult<Option<StaffToken>>;
    /// Returns a page of all tokens, newest first.
    async fn staff_tokens(&self, page: PageRequest) -> StoreResult<ResultPage<StaffToken>>;
    /// Revokes a token, and returns its holder's name. A token that is already revoked keeps its
    /// time of revocation.
    async fn revoke_staff_token(&self, id: CredentialId, now: Timestamp) -> StoreResult<String>;
    async fn issued_keys(&self, issuer: CredentialId, now: Timestamp) -> StoreResult<IssuedKeys>;
}
