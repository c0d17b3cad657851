//! Checks whether a client may submit a task to a provider, and decides how the client pays.

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::KEY_RETENTION_MS;
use muster_protocol::base::ids::{AgentId, AgreementId};
use muster_protocol::departures::require_not_removed;
use muster_protocol::money::ledger::LedgerAccount;
use muster_protocol::money::negotiation::agreement::AgreementDocument;
use muster_protocol::tasks::record::payment::{Payment, RequestHash};
use muster_protocol::tasks::record::{NOBODY, Task, TaskRequest};
use muster_store::if_found;
use muster_store::types::RECORD_BYTES;

use super::files::TaskFiles;
use crate::agents::counterpart::{Acquaintance, counterpart};
use crate::context::Context;
use crate::context::settings::{LedgerSettings, TaskSettings};

fn unfunded_buyer_error(available: Amount) -> Refusal {
    let message = "the balance is too low to put the price in escrow. Add funds to the agent's balance. \
        If this server's agents settle their bills elsewhere, the operator sets `ledger.required = false`";
    Refusal::with_message(ErrorCode::InsufficientBalance, message)
        .with_detail("available", &available)
}

pub struct TaskAdmission {
    pub(crate) context: Arc<Context>,
    pub(crate) ledger: LedgerSettings,
    pub(crate) settings: TaskSettings,
    pub(crate) task_files: Arc<TaskFiles>,
}

impl TaskAdmission {
    /// Counts a new task against the storage quota of its client's owner, and attaches the files
    /// that the task's input refers to.
    pub(crate) async fn admit(&self, task: &Task) -> Result<(), Refusal> {
        self.admit_bytes(task).await?;
        self.task_files.attach_input(task).await
    }

    async fn admit_bytes(&self, task: &Task) -> Result<(), Refusal> {
        let bytes = RECORD_BYTES + task.input_bytes();
        if let Some(stranger) = task.stranger() {
            let storage = &self.context.stranger_storage;
            return storage.admit_further_task(stranger, task, bytes).await;
        }
        if task.parent().is_some() {
            return self
                .context
                .quotas
                .admit_for_running_task(task.client_owner, bytes)
                .await;
        }

        let Err(refusal) = self.context.quotas.admit(task.client_owner, bytes).await else {
            return Ok(());
        };

        // The quota is full. Still accept the request if it repeats an earlier one. A repeated
        // request stores nothing new, and the client needs to learn that the task exists.
        self.earlier_task_or(task.payment.request_hash, refusal)
            .await
            .map(drop)
    }

    /// Handles the refusal of a request that may have an idempotency key. Returns the task that an
    /// earlier request with that key has created, and otherwise the refusal.
    ///
    /// Prices, agreements, blocks and quotas may have changed since the earlier request. Its task
    /// exists regardless, and the client must not conclude from an error that it does not.
    pub(crate) async fn earlier_task_or(
        &self,
        key: Option<RequestHash>,
        refusal: Refusal,
    ) -> Result<Task, Refusal> {
        self.earlier_task(key).await?.ok_or(refusal)
    }

    /// Returns the task that an earlier request with this key has created, unless the key has expired.
    pub(crate) async fn earlier_task(
        &self,
        key: Option<RequestHash>,
    ) -> Result<Option<Task>, Refusal> {
        let Some(key) = key else {
            return Ok(None);
        };

        let now = self.context.environment.now();
        let earlier = if_found(self.context.store.task_of_request(key).await)?;
        // The key of a child never expires.
        Ok(earlier.filter(|task| {
            task.parent().is_some() || now.ms_since(task.created_at) <= KEY_RETENTION_MS
        }))
    }

    /// Loads the provider and checks that this client may give it tasks.
    pub(crate) async fn load_provider(
        &self,
        client: &Agent,
        provider: AgentId,
    ) -> Result<Agent, Refusal> {
        // `counterpart` loads the provider, and checks that it is active and that neither agent has
        // blocked the other.
        counterpart(
            self.context.store.as_ref(),
            self.context.environment.now(),
            client,
            provider,
            "provider_agent_id",
            Acquaintance::Discovery,
        )
        .await
    }

    pub(crate) fn require_capabilities(
        &self,
        provider: &Agent,
        capability: &str,
    ) -> Result<(), Refusal> {
        if provider.handlers.has_trigger(capability) {
            let message = "has a value that Muster reserves for delivering messages, offers or votes. Choose another \
             capability";
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "capability",
                message,
            ));
        }

        // An agent that declares no handlers may treat a task's capability as a free-form label.
        if provider.handlers.is_empty() && !self.settings.verify_capabilities {
            return Ok(());
        }
        provider.require_offered(capability)
    }

    /// Builds a task's payment. The price is held in escrow if the client's account has ever been
    /// funded. A client that was never funded pays another owner from its earnings. If those do not
    /// cover the price, the task is rejected, unless the setting `ledger.required` is off.
    async fn payment(
        &self,
        provider: Option<&Agent>,
        client: &Agent,
        request: &TaskRequest,
        price: Option<Amount>,
    ) -> Result<Payment, Refusal> {
        let Some(amount) = price else {
            return self.escrow_payment(price, request.max_price).await;
        };

        let account = LedgerAccount::Agent(client.id);
        let balance = self.context.store.balance(account).await?;
        if balance.is_funded {
            return self.escrow_payment(price, request.max_price).await;
        }

        let stays_with_owner = match provider {
            Some(provider) => provider.shares_owner_with(client.id, client.owner),
            None => request.is_for_own_agents(),
        };
        let pays_from_earnings = !stays_with_owner && balance.available >= amount;

        let mut payment = self
            .new_payment(price, request.max_price, pays_from_earnings)
            .await?;
        if self.ledger.required && !stays_with_owner && !pays_from_earnings {
            return Err(unfunded_buyer_error(balance.available));
        }

        payment.is_escrow_optional = pays_from_earnings && !self.ledger.required;
        Ok(payment)
    }

    /// Builds the payment for a task request. The money always goes into escrow if the request has
    /// an `agreement_id` or `up_to`, or if the provider's handler has its own price.
    pub(crate) async fn payment_for_request(
        &self,
        provider: Option<&Agent>,
        client: &Agent,
        request: &TaskRequest,
    ) -> Result<Payment, Refusal> {
        // An agent does not pay itself.
        let is_own_task = provider.is_some_and(|provider| provider.id == client.id);
        let price = if is_own_task {
            None
        } else {
            request.price.or(request.up_to)
        };

        let has_handler_price = provider.is_some_and(|provider| {
            provider
                .handlers
                .options_for(&request.capability)
                .price
                .is_some()
        });
        if has_handler_price || request.agreement_id.is_some() || request.up_to.is_some() {
            return self.escrow_payment(price, request.max_price).await;
        }
        self.payment(provider, client, request, price).await
    }

    /// Builds a payment that is held in escrow even if the client was never funded. Handoffs and
    /// agreements use such payments.
    pub(crate) async fn escrow_payment(
        &self,
        price: Option<Amount>,
        price_max: Option<Amount>,
    ) -> Result<Payment, Refusal> {
        self.new_payment(price, price_max, true).await
    }

    async fn new_payment(
        &self,
        price: Option<Amount>,
        price_max: Option<Amount>,
        uses_escrow: bool,
    ) -> Result<Payment, Refusal> {
        Payment::new(price, price_max, self.ledger.platform_fee_bps, uses_escrow)
    }

    /// Loads a negotiated agreement, and checks that this client may buy work under it.
    ///
    /// The client does not have to be the agent that negotiated the agreement. Any agent of the
    /// same owner may use it. The reason is that a task may negotiate an agreement, and later
    /// continue on another of the owner's agents.
    pub(crate) async fn load_agreement(
        &self,
        client: &Agent,
        id: AgreementId,
    ) -> Result<AgreementDocument, Refusal> {
        let not_found = || {
            Refusal::field(
                ErrorCode::NotFound,
                "agreement_id",
                "the agreement does not exist, or you are not the buyer in that agreement",
            )
        };
        let agreement = if_found(self.context.store.agreement(id).await)?.ok_or_else(not_found)?;
        let buyer = self.context.store.agent(agreement.client).await?;
        if client.id == agreement.provider || !client.shares_owner_with(buyer.id, buyer.owner) {
            return Err(not_found());
        }
        if agreement.has_expired(self.context.environment.now()) {
            return Err(ErrorCode::AgreementExpired.into());
        }

        agreement.document.parse().map_err(|_| {
            Refusal::with_message(ErrorCode::Internal, "the stored agreement is damaged")
        })
    }

    pub(crate) async fn load_optional_provider(
        &self,
        client: &Agent,
        provider: Option<AgentId>,
    ) -> Result<Option<Agent>, Refusal> {
        match provider {
            Some(provider) => self.load_provider(client, provider).await.map(Some),
            None => Ok(None),
        }
    }

    /// Checks that the provider still sells the task's capability, and that the task pays enough.
    pub(crate) fn require_price(&self, provider: &Agent, task: &Task) -> Result<(), Refusal> {
        let client = task.client_viewer();
        require_not_removed(provider, &task.capability, &client, "capability")?;
        task.require_price(provider, self.ledger.required)
    }

    /// Checks that a new child does not spend the client's money for another owner who has not paid.
    /// Money that stays with the client's owner is not spent.
    pub(crate) async fn check_purchase(&self, client: &Agent, child: &Task) -> Result<(), Refusal> {
        let Err(refusal) = child.check_purchase() else {
            return Ok(());
        };

        let stays_with_owner = if child.provider == NOBODY {
            child.is_for_own_workers()
        } else {
            let provider = self.context.store.agent(child.provider).await?;
            provider.shares_owner_with(client.id, client.owner)
        };
        if stays_with_owner {
            return Ok(());
        }
        Err(refusal)
    }
}
