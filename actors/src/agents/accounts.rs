//! Manages users, credentials, staff tokens and stream tickets. Revoking a credential here also
//! closes its connections on every node.
//!
//! A *stream ticket* lets a client that cannot send a credential read the output of one task.
//! A *session* is a credential that an agent obtains by authenticating with its key.

use std::sync::Arc;

use muster_protocol::agents::account::{CredentialOwner, SecretHash, StoredCredential, User};
use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::staff::{NewStaffToken, StaffToken, staff_issuer_id};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{CredentialId, TaskId, UserId, WebhookId};
use muster_protocol::base::time::Timestamp;
use muster_store::StoreResult;
use muster_store::types::{IssuedKeys, PageRequest, ResultPage, StreamTicket, WebhookScope};

use super::notifications::AgentNotifications;
use crate::context::Context;

pub struct AccountService {
    context: Arc<Context>,
    notifications: Arc<AgentNotifications>,
}

impl AccountService {
    pub(crate) fn new(context: &Arc<Context>, notifications: Arc<AgentNotifications>) -> Self {
        Self {
            context: context.clone(),
            notifications,
        }
    }

    pub async fn create_user(&self, name: String) -> StoreResult<User> {
        let environment = &self.context.environment;
        let now = environment.now();
        let user = User {
            id: UserId::new(now, environment.id_entropy()),
            name,
            created_at: now,
            suspended_at: None,
        };
        self.context.store.create_user(user.clone()).await?;
        Ok(user)
    }

    /// Suspends a user together with the user's tokens, agents and app keys, or lifts the
    /// suspension.
    pub async fn suspend_user(&self, id: UserId, is_suspended: bool) -> StoreResult<User> {
        let now = self.context.environment.now();
        let change = self
            .context
            .store
            .suspend_user(id, is_suspended, now)
            .await?;
        self.notifications
            .credentials_revoked(&change.credentials, "user suspended");
        for agent in change.agents {
            self.notifications.status_changed(&Arc::new(agent));
        }
        Ok(change.user)
    }

    /// Stores a credential. If the credential is a session and its owner now has too many sessions,
    /// the oldest sessions are revoked.
    pub async fn add_credential(
        &self,
        credential: StoredCredential,
        hash: SecretHash,
    ) -> StoreResult<()> {
        let live_max = self.context.limits.credentials_per_owner_max;
        let evicted = self
            .context
            .store
            .create_credential(credential, hash, live_max)
            .await?;
        self.notifications
            .credentials_revoked(&evicted, "too many sessions");
        Ok(())
    }

    /// Revokes a credential. With `include_derived`, also revokes every credential that was created
    /// using this one. Returns the ids of all revoked credentials, and the number of connections
    /// that were closed on this node.
    pub async fn revoke(
        &self,
        owner: CredentialOwner,
        id: CredentialId,
        include_derived: bool,
        reason: &str,
    ) -> StoreResult<(Vec<CredentialId>, usize)> {
        let now = self.context.environment.now();
        let revoked = self
            .context
            .store
            .revoke_credential(owner, id, now, include_derived)
            .await?;
        let closed_count = self.notifications.credentials_revoked(&revoked, reason);
        Ok((revoked, closed_count))
    }

    /// Returns the webhooks that revoking one of the owner's credentials can concern, each with the
    /// credential that created it. A failure is only logged, because it must not prevent a revocation.
    /// The result then has the webhooks that were read before the failure.
    pub async fn webhook_makers_or_none(
        &self,
        owner: CredentialOwner,
    ) -> Vec<(WebhookId, Option<CredentialId>)> {
        let mut makers = Vec::new();
        if let Err(error) = self.read_webhook_makers(owner, &mut makers).await {
            tracing::warn!(%error, "cannot list all webhooks that a revocation removes");
        }
        makers
    }

    /// Returns the webhooks that the owner's credentials can have created, each with its creator.
    pub async fn webhook_makers(
        &self,
        owner: CredentialOwner,
    ) -> StoreResult<Vec<(WebhookId, Option<CredentialId>)>> {
        let mut makers = Vec::new();
        self.read_webhook_makers(owner, &mut makers).await?;
        Ok(makers)
    }

    async fn read_webhook_makers(
        &self,
        owner: CredentialOwner,
        makers: &mut Vec<(WebhookId, Option<CredentialId>)>,
    ) -> StoreResult<()> {
        let scope = match owner {
            CredentialOwner::User(user) => WebhookScope::UserAndAgents(user),
            CredentialOwner::Agent(_) => WebhookScope::OwnedBy(owner),
        };

        let mut request = PageRequest {
            limit: 1_000,
            after: None,
        };
        loop {
            let page = self.context.store.webhooks(scope, request).await?;
            for webhook in page.items {
                makers.push((webhook.id, webhook.creator_credential));
            }
            if page.next.is_none() {
                return Ok(());
            }
            request.after = page.next;
        }
    }

    pub async fn live_keys_made_by(&self, id: CredentialId) -> StoreResult<Vec<CredentialId>> {
        let now = self.context.environment.now();
        self.context.store.live_keys_made_by(id, now).await
    }

    pub async fn rotate(
        &self,
        old: CredentialId,
        new: StoredCredential,
        hash: SecretHash,
    ) -> StoreResult<StoredCredential> {
        let (new, revoked) = self.context.store.rotate_credential(old, new, hash).await?;
        self.notifications
            .credentials_revoked(&revoked, "credential rotated");
        Ok(new)
    }

    /// Like [`Self::rotate`], but the old credential and its connections work until `overlap_ends_at`.
    pub async fn rotate_with_overlap(
        &self,
        old: CredentialId,
        new: StoredCredential,
        hash: SecretHash,
        overlap_ends_at: Timestamp,
    ) -> StoreResult<StoredCredential> {
        let live_max = self.context.limits.credentials_per_owner_max;
        let successor = self
            .context
            .store
            .rotate_with_overlap(old, new, hash, overlap_ends_at, live_max)
            .await?;

        // This tells open connections when to end. Only the nodes of a cluster poll by themselves.
        // The caller must get its new key in any case.
        if let Err(error) = self.notifications.poll_revocations().await {
            tracing::warn!(%error, "cannot limit the connections of a rotated key");
        }
        Ok(successor)
    }

    /// Ends a console session, and closes its connections on every node.
    pub async fn sign_out(&self, session: CredentialId) -> StoreResult<()> {
        let now = self.context.environment.now();
        self.context.store.record_revocation(session, now).await?;
        self.notifications
            .credentials_revoked(&[session], "signed out");
        Ok(())
    }

    pub async fn is_signed_out(&self, session: CredentialId) -> StoreResult<bool> {
        Ok(self.context.store.revocation_time(session).await?.is_some())
    }

    pub async fn user(&self, id: UserId) -> StoreResult<User> {
        self.context.store.user(id).await
    }

    pub async fn users(&self, page: PageRequest) -> StoreResult<ResultPage<User>> {
        self.context.store.users(page).await
    }

    pub async fn credentials_of(
        &self,
        owner: CredentialOwner,
    ) -> StoreResult<Vec<StoredCredential>> {
        self.context.store.credentials_of(owner).await
    }

    pub async fn caller_by_hash(
        &self,
        hash: SecretHash,
    ) -> StoreResult<(StoredCredential, Option<Agent>)> {
        self.context.store.caller_by_hash(hash).await
    }

    /// Creates a staff token whose secret has this hash.
    pub async fn create_staff_token(
        &self,
        request: NewStaffToken,
        hash: SecretHash,
    ) -> Result<StaffToken, Refusal> {
        let environment = &self.context.environment;
        let now = environment.now();
        let token = request.into_token(CredentialId::new(now, environment.id_entropy()), now)?;

        self.context
            .store
            .create_staff_token(token.clone(), hash)
            .await?;
        Ok(token)
    }

    pub async fn staff_token_by_hash(&self, hash: SecretHash) -> StoreResult<Option<StaffToken>> {
        self.context.store.staff_token_by_hash(hash).await
    }

    pub async fn staff_tokens(&self, page: PageRequest) -> StoreResult<ResultPage<StaffToken>> {
        self.context.store.staff_tokens(page).await
    }

    /// Revokes a staff token. Returns its holder's name, and the number of connections that were
    /// closed on this node.
    pub async fn revoke_staff_token(&self, id: CredentialId) -> StoreResult<(String, usize)> {
        let now = self.context.environment.now();
        let holder = self.context.store.revoke_staff_token(id, now).await?;
        let closed_count = self
            .notifications
            .credentials_revoked(&[id], "credential revoked");
        Ok((holder, closed_count))
    }

    pub async fn keys_made_by_staff(&self, name: &str) -> StoreResult<IssuedKeys> {
        let now = self.context.environment.now();
        let issuer = staff_issuer_id(name);
        self.context.store.issued_keys(issuer, now).await
    }

    pub async fn create_stream_ticket(
        &self,
        ticket: StreamTicket,
        now: Timestamp,
    ) -> StoreResult<()> {
        self.context
            .store
            .create_stream_ticket(
                ticket,
                self.context.limits.stream_tickets_per_owner_max,
                now,
            )
            .await
    }

    pub async fn use_stream_ticket(
        &self,
        hash: SecretHash,
        task: TaskId,
        now: Timestamp,
        until: Timestamp,
    ) -> StoreResult<StreamTicket> {
        self.context
            .store
            .use_stream_ticket(hash, task, now, until)
            .await
    }
}
