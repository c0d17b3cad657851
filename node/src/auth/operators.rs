//! Recognises the callers who see the whole server: the operator token, and the staff.
//!
//! A staff token is read from the store for every request, and is never cached. Its revocation
//! therefore applies to the next request on every node. The operator token needs no store.

use std::net::IpAddr;
use std::sync::Arc;

use muster_protocol::agents::account::{
    CredentialKind, OPERATOR_CREDENTIAL, Principal, Scope, Scopes, Secret,
};
use muster_protocol::agents::staff::{StaffMember, StaffRole, StaffToken, viewer_is_read_only};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::CredentialId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::Tenant;

use super::{Authenticator, unauthenticated};

const INVALID_STAFF_TOKEN_MESSAGE: &str = "the staff token is unknown, revoked or expired. Ask for a new one, which \
    `muster staff create` makes";

/// The holder of the operator token, or a staff member of either role.
#[derive(Clone, Debug)]
pub struct OperatorIdentity {
    /// `None` for the operator token.
    member: Option<Arc<StaffMember>>,
    credential: CredentialId,
    expires_at: Option<Timestamp>,
    revocations_seen: u64,
}

impl OperatorIdentity {
    /// Returns the identity of a staff member. The member's connections close when `credential` is
    /// revoked, or at `expires_at`. See also [`Principal::revocations_seen`].
    #[must_use]
    pub fn staff(
        member: StaffMember,
        credential: CredentialId,
        expires_at: Timestamp,
        revocations_seen: u64,
    ) -> Self {
        Self {
            member: Some(Arc::new(member)),
            credential,
            expires_at: Some(expires_at),
            revocations_seen,
        }
    }

    #[must_use]
    pub fn is_viewer(&self) -> bool {
        self.member
            .as_ref()
            .is_some_and(|member| member.role == StaffRole::Viewer)
    }

    /// Fails unless the role allows a request that needs this scope.
    pub fn require(&self, scope: Scope) -> Result<(), Refusal> {
        if scope == Scope::Write && self.is_viewer() {
            return Err(viewer_is_read_only());
        }
        Ok(())
    }

    /// Returns a principal that acts as no agent or user, and has the scopes of the role.
    #[must_use]
    pub fn principal(&self, client_ip: IpAddr) -> Principal {
        let scopes = if self.is_viewer() {
            Scopes::from_list(&[Scope::Connect, Scope::Read])
        } else {
            Scopes::ALL
        };

        Principal {
            credential: self.credential,
            kind: CredentialKind::UserToken,
            agent: None,
            user: None,
            scopes,
            expires_at: self.expires_at,
            revocations_seen: self.revocations_seen,
            revocation_id: None,
            address: Some(client_ip),
            tenant: Tenant::OPERATOR,
            staff: self.member.clone(),
        }
    }
}

impl Authenticator {
    /// Requires the operator token, or a staff token whose role allows `scope`.
    pub async fn require_operator(
        &self,
        secret: Option<&Secret>,
        client_ip: IpAddr,
        scope: Scope,
    ) -> Result<OperatorIdentity, Refusal> {
        if let Some(operator) = self.find_operator(secret, client_ip).await? {
            operator.require(scope)?;
            return Ok(operator);
        }

        self.identify(secret, client_ip, false).await?;
        Err(ErrorCode::Forbidden.into())
    }

    /// Identifies the operator token or a staff token. Returns `None` for any other kind of secret,
    /// without reading the store.
    ///
    /// # Errors
    /// Fails if the secret has the format of a staff token, but is not valid.
    pub async fn find_operator(
        &self,
        secret: Option<&Secret>,
        client_ip: IpAddr,
    ) -> Result<Option<OperatorIdentity>, Refusal> {
        if self.is_operator_token(secret, client_ip) {
            return Ok(Some(OperatorIdentity {
                member: None,
                credential: OPERATOR_CREDENTIAL,
                expires_at: None,
                revocations_seen: self.core.connections.revocation_count(),
            }));
        }

        match secret {
            Some(secret) if secret.has_staff_format() => {
                let staff = Box::pin(self.authenticate_staff(secret, client_ip)).await?;
                Ok(Some(staff))
            }
            _ => Ok(None),
        }
    }

    async fn authenticate_staff(
        &self,
        secret: &Secret,
        client_ip: IpAddr,
    ) -> Result<OperatorIdentity, Refusal> {
        // The count is read first, so that a revocation during the lookup closes new connections.
        let revocations_seen = self.core.connections.revocation_count();
        let Some(token) = self.look_up_staff_token(secret, client_ip).await? else {
            self.record_guess(client_ip, "unknown staff token")?;
            return Err(unauthenticated(INVALID_STAFF_TOKEN_MESSAGE));
        };

        let is_revoked = token.revoked_at.is_some();
        if is_revoked || token.expires_at <= self.core.environment.now() {
            let reason = if is_revoked { "revoked" } else { "expired" };
            self.log_rejection(client_ip, Some(token.id), reason);
            return Err(unauthenticated(INVALID_STAFF_TOKEN_MESSAGE));
        }

        let member = StaffMember {
            name: token.name,
            role: token.role,
        };
        Ok(OperatorIdentity::staff(
            member,
            token.id,
            token.expires_at,
            revocations_seen,
        ))
    }

    /// Reads a staff token. An address that is locked out has to wait for a permit first.
    async fn look_up_staff_token(
        &self,
        secret: &Secret,
        client_ip: IpAddr,
    ) -> Result<Option<StaffToken>, Refusal> {
        let _permit = match self.guesses.active_lockout(client_ip, self.now_ms()) {
            Some(lockout) => Some(lockout.acquire_lookup_permit().await?),
            None => None,
        };
        Ok(self
            .core
            .accounts
            .staff_token_by_hash(secret.hash())
            .await?)
    }

    /// Returns the error for a staff token on an endpoint that needs a user or an agent. Only a
    /// token that is unknown counts towards a lockout.
    pub(super) async fn reject_staff_token(&self, secret: &Secret, client_ip: IpAddr) -> Refusal {
        if let Err(refusal) = self.authenticate_staff(secret, client_ip).await {
            return refusal;
        }
        unauthenticated(
            "a staff token cannot be used here. Use an agent key, or a user token with the id of an agent",
        )
    }
}
