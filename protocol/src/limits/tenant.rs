//! Defines tenants. A *tenant* is a group of callers, such as one user and that user's agents. The
//! server divides its capacity fairly among tenants. Every request counts against one tenant, and
//! the kind of tenant decides which rate limits apply.

use std::net::IpAddr;

use super::rate_limiter::Rate;
use super::{Limit, Limits};
use crate::base::ids::{AgentId, CredentialId, UserId};
use crate::limit;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Tenant {
    /// A user, with all their agents and apps.
    User(UserId),
    /// One end user of an app. The `UserId` is the app's owner. The end user's usage also counts
    /// against that owner.
    EndUser(UserId, CredentialId),
    /// All agents without an owner at one IP address. They count as one tenant, because a caller
    /// could otherwise get more capacity by registering more agents.
    Ownerless(IpAddr),
    /// An agent without an owner, at an address that is exempt from per-address limits.
    Agent(AgentId),
    /// All callers from this address that have no valid credential.
    Anonymous(IpAddr),
}

impl Tenant {
    pub const OPERATOR: Self = Self::User(UserId::from_bytes([0; 16]));

    const fn select_limit<T: Copy>(self, ownerless: Limit<T>, owned: Limit<T>) -> Limit<T> {
        if matches!(self, Self::User(_) | Self::EndUser(..)) {
            owned
        } else {
            ownerless
        }
    }

    #[must_use]
    pub const fn request_rate(self, limits: &Limits) -> Limit<Rate> {
        self.select_limit(
            limit!(limits, requests_per_credential),
            limit!(limits, owned_requests_per_credential),
        )
    }

    #[must_use]
    pub const fn open_streams_limit(self, limits: &Limits) -> Limit {
        self.select_limit(
            limit!(limits, streams_per_credential_max),
            limit!(limits, owned_streams_per_credential_max),
        )
    }

    #[must_use]
    pub const fn socket_message_rate(self, limits: &Limits) -> Limit<Rate> {
        self.select_limit(
            limit!(limits, messages_per_socket),
            limit!(limits, owned_messages_per_socket),
        )
    }

    #[must_use]
    pub const fn stream_chunk_rate(self, limits: &Limits) -> Limit<Rate> {
        self.select_limit(
            limit!(limits, chunks_per_stream),
            limit!(limits, owned_chunks_per_stream),
        )
    }

    #[must_use]
    pub const fn agent_chunk_rate(self, limits: &Limits) -> Limit<Rate> {
        self.select_limit(
            limit!(limits, chunks_per_agent),
            limit!(limits, owned_chunks_per_agent),
        )
    }
}
