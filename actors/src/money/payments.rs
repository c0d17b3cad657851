//! The service for payment channels, in which two agents deposit money and move it with signed
//! transfers. It runs the state machine in `muster_protocol::money::payment_channel`, stores the
//! changes and notifies both agents. Each channel that is in use on this node has one actor.
//!
//! Each agent subscribes only to its own subtopic of the channel's topic, and an event for both
//! agents is published on both subtopics. An agent therefore receives private and shared events in
//! the order in which they were published.
//!
//! An unfinished channel occupies a row and two ledger accounts. An agent may therefore have at
//! most `limits.payment_channels_per_agent_max` unfinished channels. Only the channels that the
//! agent itself has opened are counted. Otherwise, a stranger could use up the agent's limit by
//! opening channels to the agent.
//!
//! A transfer takes two actions: one agent *proposes* it, and the other *acknowledges* it. A
//! *receipt* is the stored record of an executed transfer.

use std::sync::Arc;

use async_trait::async_trait;
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::{KEY_RETENTION_MS, short_hash};
use muster_protocol::base::ids::{AgentId, PaymentChannelId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::limit;
use muster_protocol::limits::check_document;
use muster_protocol::messages::message::check_dedup_key;
use muster_protocol::money::ledger::{ChannelSide, LedgerEntry};
use muster_protocol::money::payment_channel::machine::{
    NotifiedSides, PaymentChannelAction, PaymentChannelChange, PaymentChannelCommand,
    PaymentChannelTimeouts, channel_payload,
};
use muster_protocol::money::payment_channel::receipt::{
    ReceiptQuery, TransferReceipt, check_same_amount, fingerprint,
};
use muster_protocol::money::payment_channel::request::{
    DisputeResolution, OpenPaymentChannelRequest, SignedTransfer,
};
use muster_protocol::money::payment_channel::{ChannelStatus, PaymentChannelRecord};
use muster_protocol::reports::analytics::AnalyticsEvent;
use muster_protocol::tasks::record::payment::RequestHash;
use muster_protocol::wire::topic::{agent_topic, payment_topic, subtopic};
use muster_store::types::{PageRequest, RECORD_BYTES, ResultPage};
use muster_store::{Store, StoreError, StoreResult, if_found};

use crate::agents::counterpart::{Acquaintance, counterpart};
use crate::context::Context;
use crate::reports::analytics::Analytics;
use crate::runtime::rate_limits::RateLimitBuckets;
use crate::runtime::session::{SessionDecision, SessionRouter, SessionRules};
use crate::runtime::supervisor::ChildSpec;

pub struct Payments {
    context: Arc<Context>,
    sessions: SessionRouter<PaymentRules>,
    event_rate_limits: RateLimitBuckets<AgentId>,
}

/// Loads, updates and publishes payment channels.
pub struct PaymentRules {
    context: Arc<Context>,
    analytics: Arc<Analytics>,
    periods: PaymentChannelTimeouts,
}

/// The capability name under which analytics records earnings from payment channels. These earnings
/// do not come from a task, so they have no real capability.
pub(crate) const PAYMENT_CAPABILITY: &str = "payment";

#[async_trait]
impl SessionRules for PaymentRules {
    type Id = PaymentChannelId;
    type Record = PaymentChannelRecord;
    type Command = PaymentChannelCommand;
    type Change = PaymentChannelChange;
    type Answer = Json;

    const NAME: &'static str = "payment";

    async fn load(&self, id: PaymentChannelId) -> StoreResult<PaymentChannelRecord> {
        self.context.store.payment_channel(id).await
    }

    fn decide(
        &self,
        record: &PaymentChannelRecord,
        command: &PaymentChannelCommand,
        now: Timestamp,
    ) -> SessionDecision<Self> {
        let (change, answer) = record.decide(command, now, self.periods);
        SessionDecision {
            change,
            response: answer,
        }
    }

    async fn save(
        &self,
        before: &PaymentChannelRecord,
        change: &PaymentChannelChange,
    ) -> StoreResult<PaymentChannelRecord> {
        let after = change.after.clone();
        self.context
            .store
            .save_payment_channel(
                before.version,
                after.clone(),
                change.entry.clone(),
                change.receipt,
            )
            .await?;
        Ok(after)
    }

    fn notify_parties(&self, after: &PaymentChannelRecord, change: &PaymentChannelChange) {
        if let Some(payment) = change.entry.as_ref().and_then(LedgerEntry::payment) {
            let agent = payment.to;
            let amount = payment.earned();
            self.analytics.record(AnalyticsEvent::Earned {
                agent,
                capability: PAYMENT_CAPABILITY,
                amount,
            });
        }

        notify_awaited_agent(&self.context, after);
        let topic = payment_topic(after.id);
        for notification in &change.notifications {
            // Each side has its own subtopic, so private and shared events reach it in order.
            for side in [ChannelSide::A, ChannelSide::B] {
                if notification.to == NotifiedSides::Both
                    || notification.to == NotifiedSides::Only(side)
                {
                    let side_topic = subtopic(&topic, &after.agent(side).to_string());
                    self.context.pubsub.publish(
                        &side_topic,
                        notification.event,
                        notification.payload.clone(),
                    );
                }
            }
        }
    }

    async fn overdue_ids(
        &self,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<PaymentChannelId>> {
        self.context.store.payment_channels_due(now, limit).await
    }

    fn deadline_command(&self) -> PaymentChannelCommand {
        PaymentChannelCommand::ApplyTimeouts
    }
}

/// If the payment channel is waiting for an agent's decision, notifies that agent. The notification
/// goes to the agent's own topic, because the agent may not have joined the channel's topic.
fn notify_awaited_agent(context: &Context, channel: &PaymentChannelRecord) {
    if let Some((agent, event)) = channel.awaited_agent() {
        context
            .pubsub
            .publish(&agent_topic(agent), event, channel_payload(channel));
    }
}

fn to_signed_ms(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}

impl Payments {
    #[must_use]
    pub fn new(context: &Arc<Context>, analytics: Arc<Analytics>) -> Self {
        let periods = PaymentChannelTimeouts {
            proposal_ms: to_signed_ms(context.limits.payment_proposal_ms),
            notice_ms: to_signed_ms(context.limits.payment_close_notice_ms),
        };
        let rules = PaymentRules {
            context: context.clone(),
            analytics,
            periods,
        };

        let live_max = limit!(context.limits, payment_channels_live_max);
        let sessions = SessionRouter::new(
            rules,
            live_max,
            context.environment.clone(),
            context.metrics.clone(),
        );

        Self {
            sessions,
            context: context.clone(),
            event_rate_limits: RateLimitBuckets::new(context.limits.payment_events_per_agent),
        }
    }

    /// Counts one payment channel event against the sending agent's rate limit.
    pub(crate) fn check_event_rate(&self, agent: AgentId) -> Result<(), Refusal> {
        let taken = self
            .event_rate_limits
            .take(agent, self.context.environment.monotonic_ms());
        taken.map_err(|wait_ms| {
            limit!(self.context.limits, payment_events_per_agent).exceeded(wait_ms)
        })
    }

    /// The child spec of the payment channel supervisor.
    #[must_use]
    pub fn child(&self) -> ChildSpec {
        self.sessions.child()
    }

    fn store(&self) -> &Arc<Store> {
        &self.sessions.rules().context.store
    }

    /// Opens a channel to another agent, and moves the opener's deposit into it.
    ///
    /// # Errors
    /// Fails if:
    ///
    /// * [`OpenPaymentChannelRequest::open`] rejects the request.
    /// * The other agent is unknown or inactive, or one agent has blocked the other.
    /// * The opener's balance is too low.
    /// * The chosen id is already in use.
    /// * The opener has too many unfinished channels.
    pub async fn open(
        &self,
        opener: &Agent,
        request: &OpenPaymentChannelRequest,
        key: Option<RequestHash>,
    ) -> Result<PaymentChannelRecord, Refusal> {
        let now = self.context.environment.now();
        // Derive the id from the idempotency key, so that a retry opens no second channel.
        let id = match key {
            Some(key) => PaymentChannelId::from_request_hash(key),
            None => PaymentChannelId::new(now, self.context.environment.id_entropy()),
        };

        let key_hash = key.map(|key| short_hash(&[&key]));
        // Check for a repeated request first, because a new block or a full quota could now reject
        // a request that succeeded before.
        if key.is_some()
            && let Some(first) = if_found(self.stored(request.channel_id.unwrap_or(id)).await)?
            && (first.agent_a, first.open_key_hash) == (opener.id, key_hash)
            && now.ms_since(first.created_at) < KEY_RETENTION_MS
        {
            return Ok(first);
        }

        let accept_until = now.plus_ms(to_signed_ms(self.context.limits.payment_channel_accept_ms));
        let (channel, entry) = request.open(id, opener.id, opener.public_key, now, accept_until)?;
        let channel = PaymentChannelRecord {
            open_key_hash: key_hash,
            ..channel
        };
        counterpart(
            self.store().as_ref(),
            now,
            opener,
            channel.agent_b,
            "counterparty_agent_id",
            Acquaintance::Discovery,
        )
        .await?;

        self.context
            .quotas
            .admit(opener.owner, RECORD_BYTES)
            .await?;
        let limit = limit!(self.context.limits, payment_channels_per_agent_max);
        match self
            .store()
            .create_payment_channel(channel.clone(), entry, limit.value)
            .await
        {
            // A channel with the derived id exists, but the check above did not recognize the
            // request as a retry. Either the idempotency key has expired, or the channel was stored
            // without the key's hash.
            Err(StoreError::AlreadyExists) if key.is_some() && request.channel_id.is_none() => {
                let existing = self.get_for_agent(id, opener.id).await?;
                // Once the key has expired, this counts as a new request.
                let has_key_expired = now.ms_since(existing.created_at) >= KEY_RETENTION_MS;
                if has_key_expired {
                    Box::pin(self.open(opener, request, None)).await
                } else {
                    Ok(existing)
                }
            }
            // The id belongs to a channel between other agents. The error must not reveal anything
            // about that channel.
            Err(StoreError::AlreadyExists)
                if self.get_for_agent(channel.id, opener.id).await.is_err() =>
            {
                let message =
                    "this id is not available. Generate a new UUID for this payment channel";
                Err(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "channel_id",
                    message,
                ))
            }
            Err(error) => Err(error.into_refusal_with_limit(limit)),
            Ok(()) => {
                notify_awaited_agent(&self.context, &channel);
                Ok(channel)
            }
        }
    }

    /// Returns a channel if the agent is one of its two sides.
    ///
    /// # Errors
    /// Fails with `not_found` if the channel does not exist or belongs to other agents.
    pub async fn get_for_agent(
        &self,
        id: PaymentChannelId,
        agent: AgentId,
    ) -> Result<PaymentChannelRecord, Refusal> {
        let channel = self.sessions.read(id).await?;
        if channel.side_of(agent).is_some() {
            Ok(channel)
        } else {
            Err(ErrorCode::NotFound.into())
        }
    }

    /// The two agents of a channel, if there is one.
    pub async fn sides(&self, id: PaymentChannelId) -> Result<Option<[AgentId; 2]>, Refusal> {
        match self.store().payment_channel(id).await {
            Ok(channel) => Ok(Some([channel.agent_a, channel.agent_b])),
            Err(StoreError::NotFound) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Applies a party's action to a channel.
    ///
    /// # Errors
    /// Fails if the state machine rejects the action, or if the reason or the evidence is too
    /// large.
    pub async fn perform_action(
        &self,
        id: PaymentChannelId,
        agent: AgentId,
        action: PaymentChannelAction,
    ) -> Result<Json, Refusal> {
        self.validate_action(&action).await?;
        // A client that retries a proposal may send the same idempotency key with a newer nonce
        // (transfer number). The state machine would treat the retry as a new transfer, so first
        // look for a receipt with this key.
        if matches!(&action, PaymentChannelAction::Propose(transfer) if transfer.key.is_some())
            && let Some(receipt) = self.receipt_for(id, agent, &action).await?
        {
            return Ok(receipt.reply(&self.stored(id).await?));
        }

        match Box::pin(self.apply(id, agent, action.clone())).await {
            Err(refusal) => {
                let receipt = self.receipt_for(id, agent, &action).await?.ok_or(refusal)?;
                Ok(receipt.reply(&self.stored(id).await?))
            }
            answer => answer,
        }
    }

    async fn apply(
        &self,
        id: PaymentChannelId,
        agent: AgentId,
        action: PaymentChannelAction,
    ) -> Result<Json, Refusal> {
        let channel = self.stored(id).await?;
        self.adopt_replaced_keys(&channel).await?;

        // Each transfer stores a receipt and a ledger entry. They count towards the storage quota
        // of the user whose agent opened the channel.
        if matches!(action, PaymentChannelAction::Propose(_)) {
            let opener = self.store().agent(channel.agent_a).await?;
            self.context
                .quotas
                .admit_for_running_task(opener.owner, RECORD_BYTES)
                .await?;
        }
        self.sessions
            .execute(id, PaymentChannelCommand::Party(agent, action))
            .await
    }

    /// Gives an open channel the current keys of its agents. This runs before every action, so a
    /// replaced key signs nothing, however many channels its agent has.
    async fn adopt_replaced_keys(&self, channel: &PaymentChannelRecord) -> Result<(), Refusal> {
        if channel.status != ChannelStatus::Open {
            return Ok(());
        }

        for side in [ChannelSide::A, ChannelSide::B] {
            let agent = if_found(self.store().agent(channel.agent(side)).await)?;
            if let Some(key) = agent.and_then(|agent| agent.public_key)
                && channel.key(side) != Some(key)
            {
                let command = PaymentChannelCommand::ReplaceKey(side, key);
                self.sessions.execute(channel.id, command).await?;
            }
        }
        Ok(())
    }

    /// If `action` repeats a transfer that has already been executed, returns that transfer's
    /// receipt.
    async fn receipt_for(
        &self,
        id: PaymentChannelId,
        agent: AgentId,
        action: &PaymentChannelAction,
    ) -> Result<Option<TransferReceipt>, Refusal> {
        let (PaymentChannelAction::Propose(transfer) | PaymentChannelAction::Acknowledge(transfer)) =
            action
        else {
            return Ok(None);
        };

        let is_proposal = matches!(action, PaymentChannelAction::Propose(_));
        if is_proposal && let Some(key) = transfer.key_hash(agent) {
            let found = self
                .store()
                .transfer_receipt(id, ReceiptQuery::Key(key))
                .await?;
            if let Some(receipt) = &found {
                check_same_amount(receipt.amount, transfer)?;
            }
            return Ok(found);
        }

        let request_fingerprint = fingerprint(agent, transfer.amount, &transfer.signature);
        let found = self
            .store()
            .transfer_receipt(id, ReceiptQuery::Nonce(transfer.nonce))
            .await?;
        Ok(found.filter(|receipt| {
            let stored_fingerprint = if is_proposal {
                receipt.proposal
            } else {
                receipt.acknowledgement
            };
            request_fingerprint == stored_fingerprint
        }))
    }

    async fn validate_action(&self, action: &PaymentChannelAction) -> Result<(), Refusal> {
        match action {
            PaymentChannelAction::Propose(SignedTransfer { key: Some(key), .. }) => {
                check_dedup_key(key, &self.context.limits)
                    .map_err(|refusal| refusal.for_field("key"))?;
            }
            PaymentChannelAction::Reject(rejection) => {
                if let Some(reason) = &rejection.reason {
                    self.check_reason(reason)?;
                }
            }
            PaymentChannelAction::Dispute(objection) => {
                if let Some(key) = &objection.key {
                    check_dedup_key(key, &self.context.limits)
                        .map_err(|refusal| refusal.for_field("key"))?;
                }
                self.check_reason(&objection.reason)?;
                check_document(
                    &objection.evidence,
                    "evidence",
                    limit!(self.context.limits, dispute_evidence_bytes_max),
                )?;
            }
            _ => {}
        }

        Ok(())
    }

    fn check_reason(&self, reason: &str) -> Result<(), Refusal> {
        let limit = limit!(self.context.limits, note_chars_max);
        if !reason.trim().is_empty() && reason.chars().count() <= limit.value {
            return Ok(());
        }
        Err(limit.invalid_length_error(ErrorCode::InvalidPayload, "reason", "characters"))
    }

    /// Resolves a dispute as the operator has decided.
    ///
    /// # Errors
    /// Fails if the channel is not disputed, or if the balances do not add up to the channel's
    /// funds.
    pub async fn resolve(
        &self,
        id: PaymentChannelId,
        resolution: DisputeResolution,
        key: Option<RequestHash>,
    ) -> Result<Json, Refusal> {
        // The channel stores this hash to recognize a retry of the request. The hash outlives the
        // idempotency key, and the operator may reuse an expired key for a different resolution.
        // The hash therefore includes the balances, so that a different resolution is not mistaken
        // for a retry.
        let balances = Json::from_value(&(resolution.balance_a, resolution.balance_b));
        let key = key.map(|key| short_hash(&[&key, balances.as_bytes()]));
        self.sessions
            .execute(
                id,
                PaymentChannelCommand::Resolve(DisputeResolution { key, ..resolution }),
            )
            .await
    }

    /// Expires overdue proposals, and expires the channels that were never accepted. Also pays out
    /// the closing channels whose notice period has ended.
    pub async fn apply_timeouts(&self) -> Result<(), Refusal> {
        self.sessions.sweep().await
    }

    pub async fn stored(&self, id: PaymentChannelId) -> StoreResult<PaymentChannelRecord> {
        self.context.store.payment_channel(id).await
    }

    pub async fn list(
        &self,
        agent: AgentId,
        page: PageRequest,
    ) -> StoreResult<ResultPage<PaymentChannelRecord>> {
        self.context.store.payment_channels(agent, page).await
    }

    pub async fn list_by_status(
        &self,
        status: ChannelStatus,
        page: PageRequest,
    ) -> StoreResult<ResultPage<PaymentChannelRecord>> {
        self.context.store.payment_channels_in(status, page).await
    }
}
