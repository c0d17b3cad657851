//! The ledger operations that the operator, users and agents request directly: credits, debits,
//! transfers and rewards. Tasks and payment channels write their ledger entries in their own
//! transactions instead.
//!
//! A movement of money is identified by its `reference` or `Idempotency-Key`. A repeated request
//! returns the original ledger entry. A different movement with the same reference fails with
//! `already_exists`.
//!
//! The operator withdraws platform fees with an ordinary debit, so debits are the only way for
//! money to leave the ledger.

use std::sync::Arc;

use muster_protocol::agents::account::check_name;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, EntryId, UserId};
use muster_protocol::money::ledger;
use muster_protocol::money::ledger::stranded::StrandedRelease;
use muster_protocol::money::ledger::{
    Balance, LedgerAccount, LedgerAudit, LedgerEntry, LedgerTotals,
};
use muster_store::StoreResult;
use muster_store::types::{PageRequest, ResultPage};

use crate::context::Context;
use crate::context::settings::LedgerSettings;

pub struct Ledger {
    pub context: Arc<Context>,
    pub settings: LedgerSettings,
}

/// A requested movement of money.
#[derive(Clone, Debug)]
pub struct MovementRequest {
    /// Greater than zero.
    pub amount: Amount,
    /// The caller's idempotency key.
    pub reference: Option<String>,
}

#[derive(Clone, Debug)]
pub struct PostedEntry {
    pub entry: LedgerEntry,
    /// Whether an earlier request had already stored the entry.
    pub is_duplicate: bool,
}

/// Whether money enters or leaves the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdjustmentDirection {
    Credit,
    Debit,
}

impl Ledger {
    /// Credits or debits an account for the operator.
    ///
    /// # Errors
    /// Fails with `invalid_amount` if the amount is zero, with `insufficient_balance`, with
    /// `already_exists` if a different movement has the same reference, or with `limit_reached` if
    /// the balance would overflow.
    pub async fn adjust(
        &self,
        account: LedgerAccount,
        direction: AdjustmentDirection,
        request: MovementRequest,
    ) -> Result<PostedEntry, Refusal> {
        let name = self.operation_name(&request)?;
        let now = self.context.environment.now();
        let entry = match direction {
            AdjustmentDirection::Credit => {
                ledger::credit(account, request.amount, &name, request.reference, now)
            }
            AdjustmentDirection::Debit => {
                ledger::debit(account, request.amount, &name, request.reference, now)
            }
        };
        self.post(entry).await
    }

    /// Moves money between two accounts of one user.
    ///
    /// # Errors
    /// Fails like [`Self::adjust`], and with `invalid_payload` if both accounts are the same.
    pub async fn transfer(
        &self,
        user: UserId,
        from: LedgerAccount,
        to: LedgerAccount,
        request: MovementRequest,
    ) -> Result<PostedEntry, Refusal> {
        if from == to {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "to",
                "must be a different account than `from`",
            ));
        }

        let name = self.operation_name(&request)?;
        let now = self.context.environment.now();
        self.post(ledger::transfer(
            user,
            from,
            to,
            request.amount,
            &name,
            request.reference,
            now,
        ))
        .await
    }

    /// Pays another agent a reward for writing an entry in a team's knowledge base.
    ///
    /// # Errors
    /// Fails like [`Self::adjust`], and with `invalid_payload` if the agent would pay itself.
    pub async fn reward(
        &self,
        knowledge: EntryId,
        from: AgentId,
        to: AgentId,
        request: MovementRequest,
    ) -> Result<PostedEntry, Refusal> {
        if from == to {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "id",
                "is the id of a knowledge entry that you wrote. You can reward only other agents' entries",
            ));
        }

        let name = self.operation_name(&request)?;
        self.post(ledger::reward(
            knowledge,
            from,
            to,
            request.amount,
            &name,
            self.context.environment.now(),
        ))
        .await
    }

    /// Releases the money that is stranded under the id of a missing task, payment channel or
    /// account. Without a `recipient`, the money returns to whoever paid it in.
    ///
    /// # Errors
    /// Fails with `not_found` if no money is stranded under the id or the recipient does not exist,
    /// and with `invalid_payload` if a recipient is required.
    pub async fn release_stranded(
        &self,
        id: [u8; 16],
        recipient: Option<AgentId>,
    ) -> Result<LedgerEntry, Refusal> {
        let environment = &self.context.environment;
        let at = environment.now();
        let release = StrandedRelease {
            id,
            recipient,
            operation: ledger::generate_operation_name(at, environment.id_entropy()),
            at,
        };
        Ok(self.context.store.release_stranded(release).await?)
    }

    pub async fn balance(&self, account: LedgerAccount) -> Result<Balance, Refusal> {
        self.context
            .store
            .balance(account)
            .await
            .map_err(Refusal::from)
    }

    /// Validates a request, and returns a unique name for its ledger entry. If the request has a
    /// `reference`, the name is derived from it, so that a repeated request gets the same name.
    fn operation_name(&self, request: &MovementRequest) -> Result<String, Refusal> {
        if request.amount == Amount::ZERO {
            return Err(Refusal::field(
                ErrorCode::InvalidAmount,
                "amount",
                "must be above zero",
            ));
        }

        let Some(reference) = &request.reference else {
            return Ok(ledger::generate_operation_name(
                self.context.environment.now(),
                self.context.environment.id_entropy(),
            ));
        };

        check_name(reference, &self.context.limits)
            .map_err(|refusal| refusal.for_field("reference"))?;
        Ok(format!("reference:{reference}"))
    }

    async fn post(&self, entry: LedgerEntry) -> Result<PostedEntry, Refusal> {
        match self.context.store.post_entry(entry.clone()).await? {
            None => Ok(PostedEntry {
                entry,
                is_duplicate: false,
            }),
            Some(existing) if existing.postings == entry.postings => Ok(PostedEntry {
                entry: existing,
                is_duplicate: true,
            }),
            Some(_) => {
                let message = "this reference was already used for a different transaction. Use a new reference";
                Err(Refusal::field(
                    ErrorCode::AlreadyExists,
                    "reference",
                    message,
                ))
            }
        }
    }

    pub async fn audit(&self) -> StoreResult<LedgerAudit> {
        self.context.store.audit().await
    }

    pub async fn totals(&self) -> StoreResult<LedgerTotals> {
        self.context.store.ledger_totals().await
    }

    pub async fn entries_of(
        &self,
        account: LedgerAccount,
        page: PageRequest,
    ) -> StoreResult<ResultPage<LedgerEntry>> {
        self.context.store.entries_of(account, page).await
    }
}
