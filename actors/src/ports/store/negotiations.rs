//! Storage of negotiations and agreements.
//!
//! In a *negotiation*, two agents exchange offers for a price, and the result is an *agreement*.
//! The transaction that changes a negotiation also starts or wakes the tasks that are involved.
//! `DealWrites` describes those extra writes.

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, AgreementId, NegotiationId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::money::negotiation::agreement::Agreement;
use muster_protocol::money::negotiation::agreement_status::AgreementUse;
use muster_protocol::money::negotiation::{Negotiation, NegotiationStatus};

use super::deals::DealWrites;
use super::{PageRequest, ResultPage, StoreResult};

#[derive(Clone, Copy, Debug, Default)]
pub struct NegotiationFilter {
    /// Matches either party.
    pub agent: Option<AgentId>,
    /// Matches the owner of either party.
    pub user: Option<UserId>,
    /// Matches the stored status.
    pub status: Option<NegotiationStatus>,
}

#[async_trait]
pub trait NegotiationStore: Send + Sync + 'static {
    /// Stores the seed of the server's signing key unless one exists. Returns the stored seed.
    async fn server_seed(&self, initial_seed: [u8; 32]) -> StoreResult<[u8; 32]>;
    /// Adds a negotiation. Fails with `AlreadyExists` if the id is taken, and with `LimitReached`
    /// if the initiator already has `open_max` open negotiations.
    async fn create_negotiation(
        &self,
        negotiation: Negotiation,
        open_max: usize,
        writes: DealWrites,
    ) -> StoreResult<()>;
    async fn negotiation(&self, id: NegotiationId) -> StoreResult<Negotiation>;
    /// Lists negotiations in the order of their start times.
    async fn negotiations(
        &self,
        filter: NegotiationFilter,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Negotiation>>;
    /// Atomically updates a negotiation and adds its agreement, if any. Fails with `Conflict` if
    /// `version` is outdated.
    async fn change_negotiation(
        &self,
        version: u64,
        updated: Negotiation,
        agreement: Option<Agreement>,
        writes: DealWrites,
    ) -> StoreResult<()>;
    /// Lists the negotiations that are still stored as open after their deadline, most overdue
    /// first.
    async fn negotiations_due(
        &self,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<NegotiationId>>;
    async fn agreement(&self, id: AgreementId) -> StoreResult<Agreement>;
    async fn agreement_use(&self, id: AgreementId) -> StoreResult<AgreementUse>;
    /// Withdraws an agreement if it is unused. Returns the agreement's state afterwards.
    async fn withdraw_agreement(
        &self,
        id: AgreementId,
        now: Timestamp,
    ) -> StoreResult<AgreementUse>;
}
