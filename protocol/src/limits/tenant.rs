//! Tenants: whose share a request counts against, and which rates apply to it.

use std::net::IpAddr;

use super::rate_limiter::Rate;
use super::{Limit, Limits};
use crate::base::ids::{AgentId, CredentialId, UserId};
use crate::limit;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Tenant {
    /// A user, with all their agents and apps.
    User(UserId),
    /// One end user of an app of this user. What they hold counts against that user too.
    EndUser(UserId, CredentialId),
    /// The ownerless agents at one address: anybody may be able to register more of them.
    Ownerless(IpAddr),
    /// An ownerless agent at an address that has no limits of its own.
    Agent(AgentId),
    /// All callers from this address that show no valid credential.
    Anonymous(IpAddr),
}

impl Tenant {
    pub const OPERATOR: Self = Self::User(UserId::from_bytes([0; 16]));

    const fn pick<T: Copy>(self, ownerless: Limit<T>, owned: Limit<T>) -> Limit<T> {
        if matches!(self, Self::User(_) | Self::EndUser(..)) {
            owned
        } else {
            ownerless
        }
    }

    #[must_use]
    pub const fn requests(self, limits: &Limits) -> Limit<Rate> {
        self.pick(
            limit!(limits, requests_per_credential),
            limit!(limits, owned_requests_per_credential),
        )
    }

    #[must_use]
    pub const fn streams(self, limits: &Limits) -> Limit {
        self.pick(
            limit!(limits, streams_per_credential_max),
            limit!(limits, owned_streams_per_credential_max),
        )
    }

    #[must_use]
    pub const fn socket_messages(self, limits: &Limits) -> Limit<Rate> {
        self.pick(
            limit!(limits, messages_per_socket),
            limit!(limits, owned_messages_per_socket),
        )
    }

    #[must_use]
    pub const fn stream_chunks(self, limits: &Limits) -> Limit<Rate> {
        self.pick(
            limit!(limits, chunks_per_stream),
            limit!(limits, owned_chunks_per_stream),
        )
    }

    #[must_use]
    pub const fn agent_chunks(self, limits: &Limits) -> Limit<Rate> {
        self.pick(
            limit!(limits, chunks_per_agent),
            limit!(limits, owned_chunks_per_agent),
        )
    }
}
