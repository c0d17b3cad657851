//! Turns a checked credential into a principal and a tenant.
//!
//! Agents normally count as the user who owns them. Agents without an owner share one tenant per IP
//! address, unless the address is exempt from per-address limits.

use std::net::IpAddr;

use muster_protocol::agents::account::{CredentialOwner, Principal, Secret};
use muster_protocol::base::ids::AgentId;
use muster_protocol::limits::Tenant;

use super::Authenticator;
use super::cache::{CachedSecret, CheckedCredential};
use crate::addresses::limit_key;

impl Authenticator {
    /// Returns the tenant of a secret from the cache alone, without reading the store. The result
    /// is used only to share capacity fairly, and does not authenticate the caller.
    #[must_use]
    pub fn cached_tenant(&self, secret: Option<&Secret>, client_ip: IpAddr) -> Tenant {
        let hash = secret.map(Secret::hash);
        match hash.as_ref().and_then(|hash| self.cache.get(hash)) {
            Some(CachedSecret::Live(checked)) if checked.may_act => {
                self.tenant_of(&checked, client_ip)
            }
            _ if hash == Some(self.operator.hash) && !self.operator.is_guessable => {
                Tenant::OPERATOR
            }
            _ => Tenant::Anonymous(limit_key(client_ip)),
        }
    }

    fn tenant_of(&self, checked: &CheckedCredential, client_ip: IpAddr) -> Tenant {
        match (checked.user, checked.credential.owner) {
            (Some(user), _) | (None, CredentialOwner::User(user)) => Tenant::User(user),
            (None, CredentialOwner::Agent(agent))
                if self.exempt.contains(client_ip.to_canonical()) =>
            {
                Tenant::Agent(agent)
            }
            (None, CredentialOwner::Agent(_)) => Tenant::Ownerless(limit_key(client_ip)),
        }
    }

    pub(super) fn build_principal(
        &self,
        checked: &CheckedCredential,
        agent: Option<AgentId>,
        client_ip: IpAddr,
    ) -> Principal {
        let credential = &checked.credential;
        let user = match credential.owner {
            CredentialOwner::User(_) => checked.user,
            CredentialOwner::Agent(_) => None,
        };

        Principal {
            credential: credential.id,
            kind: credential.kind,
            agent,
            user,
            scopes: credential.scopes,
            expires_at: credential.expires_at,
            revocations_seen: checked.revocation_count,
            revocation_id: None,
            staff: None,
            address: Some(client_ip),
            tenant: self.tenant_of(checked, client_ip),
        }
    }
}
