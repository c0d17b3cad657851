//! Turns a checked credential into a principal and its tenant.

use std::net::IpAddr;

use muster_protocol::agents::account::{Owner, Principal, Secret};
use muster_protocol::base::ids::AgentId;
use muster_protocol::limits::Tenant;

use super::Authenticator;
use super::cache::{CachedSecret, Checked};
use crate::addresses::limit_key;

impl Authenticator {
    /// The tenant of a secret as far as the cache knows it, without a read of the store. It grants
    /// nothing.
    #[must_use]
    pub fn tenant(&self, secret: Option<&Secret>, from: IpAddr) -> Tenant {
        let hash = secret.map(Secret::hash);
        match hash.as_ref().and_then(|hash| self.memory.recall(hash)) {
            Some(CachedSecret::Live(checked)) if checked.may_act => self.tenant_of(&checked, from),
            _ if hash == Some(self.operator.hash) && !self.operator.is_guessable => {
                Tenant::OPERATOR
            }
            _ => Tenant::Anonymous(limit_key(from)),
        }
    }

    fn tenant_of(&self, checked: &Checked, from: IpAddr) -> Tenant {
        match (checked.user, checked.credential.owner) {
            (Some(user), _) | (None, Owner::User(user)) => Tenant::User(user),
            (None, Owner::Agent(agent)) if self.exempt.contains(from.to_canonical()) => {
                Tenant::Agent(agent)
            }
            (None, Owner::Agent(_)) => Tenant::Ownerless(limit_key(from)),
        }
    }

    pub(super) fn principal_as(
        &self,
        checked: &Checked,
        agent: Option<AgentId>,
        from: IpAddr,
    ) -> Principal {
        let credential = &checked.credential;
        Principal {
            credential: credential.id,
            kind: credential.kind,
            agent,
            user: checked
                .user
                .filter(|_| matches!(credential.owner, Owner::User(_))),
            scopes: credential.scopes,
            expires_at: credential.expires_at,
            as_of: checked.as_of,
            address: Some(from),
            tenant: self.tenant_of(checked, from),
        }
    }
}
