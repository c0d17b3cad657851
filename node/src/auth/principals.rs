//! Turns a checked credential into a principal (the caller's identity and permissions) and a tenant
//! (the unit by which the node divides its capacity fairly, usually one user).

use std::net::IpAddr;

use muster_protocol::agents::account::{Owner, Principal, Secret};
use muster_protocol::base::ids::AgentId;
use muster_protocol::limits::Tenant;

use super::Authenticator;
use super::cache::{CachedSecret, Checked};
use crate::addresses::limit_key;

impl Authenticator {
    /// Returns the tenant of a secret from the cache alone, without reading the store. The result
    /// is used only to share capacity fairly, and does not authenticate the caller.
    #[must_use]
    pub fn tenant(&self, secret: Option<&Secret>, client_ip: IpAddr) -> Tenant {
        let hash = secret.map(Secret::hash);
        match hash.as_ref().and_then(|hash| self.memory.recall(hash)) {
            Some(CachedSecret::Live(checked)) if checked.may_act => {
                self.tenant_of(&checked, client_ip)
            }
            _ if hash == Some(self.operator.hash) && !self.operator.is_guessable => {
                Tenant::OPERATOR
            }
            _ => Tenant::Anonymous(limit_key(client_ip)),
        }
    }

    fn tenant_of(&self, checked: &Checked, client_ip: IpAddr) -> Tenant {
        match (checked.user, checked.credential.owner) {
            (Some(user), _) | (None, Owner::User(user)) => Tenant::User(user),
            (None, Owner::Agent(agent)) if self.exempt.contains(client_ip.to_canonical()) => {
                Tenant::Agent(agent)
            }
            (None, Owner::Agent(_)) => Tenant::Ownerless(limit_key(client_ip)),
        }
    }

    pub(super) fn principal_as(
        &self,
        checked: &Checked,
        agent: Option<AgentId>,
        client_ip: IpAddr,
    ) -> Principal {
        let credential = &checked.credential;
        let user = match credential.owner {
            Owner::User(_) => checked.user,
            Owner::Agent(_) => None,
        };

        Principal {
            credential: credential.id,
            kind: credential.kind,
            agent,
            user,
            scopes: credential.scopes,
            expires_at: credential.expires_at,
            as_of: checked.as_of,
            address: Some(client_ip),
            tenant: self.tenant_of(checked, client_ip),
        }
    }
}
