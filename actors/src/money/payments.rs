//! Runs the rules of `muster_protocol::money::payment_channel` against the store, with one actor
//! per channel in use here.
//!
//! Each side subscribes only to its own part of the topic (`topic::part`), so events for one side
//! and events for both arrive in the order they were published.
//!
//! An unfinished channel keeps a row and two accounts, so `limits.payment_channels_per_agent_max`
//! bounds them. Only channels that the agent opened count; otherwise a stranger could exhaust its
//! quota.

use std::sync::Arc;

use async_trait::async_trait;
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::{KEPT_MS, short_hash};
use muster_protocol::base::ids::{AgentId, PaymentChannelId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::feature::Feature;
use muster_protocol::limit;
use muster_protocol::limits::check_document;
use muster_protocol::messages::message::check_key;
use muster_protocol::money::ledger::{Entry, Side};
use muster_protocol::money::payment_channel::machine::{
    Action, Audience, Command, Periods, Step, channel_payload,
};
use muster_protocol::money::payment_channel::receipt::{
    Receipt, ReceiptQuery, check_same_amount, fingerprint,
};
use muster_protocol::money::payment_channel::request::{OpenRequest, Resolution, SignedTransfer};
use muster_protocol::money::payment_channel::{Channel, ChannelStatus};
use muster_protocol::reports::analytics::Event;
use muster_protocol::tasks::record::payment::RequestHash;
use muster_protocol::wire::topic::{agent_topic, part, payment_topic};

use crate::agents::counterpart::{Acquaintance, counterpart};
use crate::context::Context;
use crate::ports::store::storage::RECORD_BYTES;
use crate::ports::store::{Page, PageRequest, Store, StoreError, StoreResult, if_found};
use crate::reports::analytics::Analytics;
use crate::runtime::rate_limits::Buckets;
use crate::runtime::session::{Decision, Rules, Sessions};
use crate::runtime::supervisor::ChildSpec;

pub struct Payments {
    context: Arc<Context>,
    sessions: Sessions<PaymentRules>,
    events: Buckets<AgentId>,
}

/// Loads, updates and publishes payment channels.
pub struct PaymentRules {
    context: Arc<Context>,
    analytics: Arc<Analytics>,
    periods: Periods,
}

/// The capability under which analytics records payment channel earnings, which belong to no
/// particular task.
pub(crate) const CAPABILITY: &str = "payment";

#[async_trait]
impl Rules for PaymentRules {
    type Id = PaymentChannelId;
    type Record = Channel;
    type Command = Command;
    type Change = Step;
    type Answer = Json;

    const NAME: &'static str = "payment";

    async fn load(&self, id: PaymentChannelId) -> StoreResult<Channel> {
        self.context.store.payment_channel(id).await
    }

    fn decide(&self, record: &Channel, command: &Command, now: Timestamp) -> Decision<Self> {
        let (change, answer) = record.decide(command, now, self.periods);
        Decision { change, answer }
    }

    async fn save(&self, before: &Channel, step: &Step) -> StoreResult<Channel> {
        let after = step.after.clone();
        self.context
            .store
            .save_payment_channel(
                before.version,
                after.clone(),
                step.entry.clone(),
                step.receipt,
            )
            .await?;
        Ok(after)
    }

    fn tell(&self, after: &Channel, step: &Step) {
        if let Some(paid) = step.entry.as_ref().and_then(Entry::paid) {
            let agent = paid.to;
            let amount = paid.earned();
            self.analytics.record(Event::Earned {
                agent,
                capability: CAPABILITY,
                amount,
            });
        }

        invite(&self.context, after);
        let topic = payment_topic(after.id);
        for told in &step.told {
            // Each side has its own subtopic, so private and shared events reach it in order.
            for side in [Side::A, Side::B] {
                if told.to == Audience::Both || told.to == Audience::Only(side) {
                    let of_side = part(&topic, &after.agent(side).to_string());
                    self.context
                        .pubsub
                        .publish(&of_side, told.event, told.payload.clone());
                }
            }
        }
    }

    async fn due(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<PaymentChannelId>> {
        self.context.store.payment_channels_due(now, limit).await
    }

    fn when_due(&self) -> Command {
        Command::Due
    }
}

/// Notifies the agent whose decision a channel now waits for. It may not have joined the channel's
/// topic.
fn invite(context: &Context, channel: &Channel) {
    if let Some((agent, event)) = channel.invitation() {
        context
            .pubsub
            .publish(&agent_topic(agent), event, channel_payload(channel));
    }
}

fn period(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}

impl Payments {
    #[must_use]
    pub fn new(context: &Arc<Context>, analytics: Arc<Analytics>) -> Self {
        let periods = Periods {
            proposal_ms: period(context.limits.payment_proposal_ms),
            notice_ms: period(context.limits.payment_close_notice_ms),
        };
        let rules = PaymentRules {
            context: context.clone(),
            analytics,
            periods,
        };

        let live_max = limit!(context.limits, payment_channels_live_max);
        let sessions = Sessions::new(
            rules,
            live_max,
            context.environment.clone(),
            context.metrics.clone(),
        );

        Self {
            sessions,
            context: context.clone(),
            events: Buckets::new(context.limits.payment_events_per_agent),
        }
    }

    /// Counts an event that an agent has sent to one of its channels against its rate limit.
    pub(crate) fn take_event(&self, agent: AgentId) -> Result<(), Refusal> {
        let taken = self
            .events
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

    fn store(&self) -> &Arc<dyn Store> {
        &self.sessions.rules().context.store
    }

    /// Opens a channel to another agent and holds the opener's deposit.
    ///
    /// # Errors
    /// [`OpenRequest::open`] rejects the request; the other agent is unknown, inactive, or blocks
    /// or is blocked by the opener; `insufficient_balance`; `already_exists` if the chosen id is
    /// taken; `limit_reached` if the opener has too many unfinished channels.
    pub async fn open(
        &self,
        opener: &Agent,
        request: &OpenRequest,
        key: Option<RequestHash>,
    ) -> Result<Channel, Refusal> {
        let now = self.context.environment.now();
        // Derive the id from the idempotency key, so that a retry opens no second channel.
        let id = match key {
            Some(key) => PaymentChannelId::of_request(key),
            None => PaymentChannelId::new(now, self.context.environment.id_entropy()),
        };

        let opened_with = key.map(|key| short_hash(&[&key]));
        // A repeat is recognised first, because a block or a full quota may refuse the same request
        // by now.
        if key.is_some()
            && let Some(first) = if_found(self.stored(request.channel_id.unwrap_or(id)).await)?
            && (first.agent_a, first.opened_with) == (opener.id, opened_with)
            && now.ms_since(first.created_at) < KEPT_MS
        {
            return Ok(first);
        }

        let accept_until = now.plus_ms(period(self.context.limits.payment_channel_accept_ms));
        let (channel, entry) = request.open(id, opener.id, opener.public_key, now, accept_until)?;
        let channel = Channel {
            opened_with,
            ..channel
        };
        counterpart(
            self.store().as_ref(),
            now,
            opener,
            channel.agent_b,
            "counterparty_agent_id",
            Acquaintance::Found,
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
            // The key has expired, or a node of an older release has written the channel without
            // `opened_with`.
            Err(StoreError::AlreadyExists) if key.is_some() && request.channel_id.is_none() => {
                let made = self.of_party(id, opener.id).await?;
                // Once the key has expired, this counts as a new request.
                let is_over = now.ms_since(made.created_at) >= KEPT_MS;
                if is_over {
                    Box::pin(self.open(opener, request, None)).await
                } else {
                    Ok(made)
                }
            }
            // An outsider learns only that it must pick another id.
            Err(StoreError::AlreadyExists)
                if self.of_party(channel.id, opener.id).await.is_err() =>
            {
                let message =
                    "this id is not available. Generate a new UUID for this payment channel";
                Err(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "channel_id",
                    message,
                ))
            }
            Err(error) => Err(error.at(limit)),
            Ok(()) => {
                invite(&self.context, &channel);
                Ok(channel)
            }
        }
    }

    /// A channel, if the agent is one of its parties.
    ///
    /// # Errors
    /// `not_found`, for others' channels too.
    pub async fn of_party(&self, id: PaymentChannelId, agent: AgentId) -> Result<Channel, Refusal> {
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
    /// The rules reject it, or its reason or evidence is too large.
    pub async fn act(
        &self,
        id: PaymentChannelId,
        agent: AgentId,
        action: Action,
    ) -> Result<Json, Refusal> {
        self.check(&action).await?;
        // A repeat under a key may have the next nonce, which the rules would take for a new
        // transfer.
        if matches!(&action, Action::Propose(transfer) if transfer.key.is_some())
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
        action: Action,
    ) -> Result<Json, Refusal> {
        // A transfer leaves a receipt and a ledger entry, which count towards the quota of the
        // channel's opener.
        if matches!(action, Action::Propose(_)) {
            let opener = self.store().agent(self.stored(id).await?.agent_a).await?;
            self.context
                .quotas
                .admit_running(opener.owner, RECORD_BYTES)
                .await?;
        }
        self.sessions.ask(id, Command::Party(agent, action)).await
    }

    /// The executed transfer that an action repeats, if any.
    async fn receipt_for(
        &self,
        id: PaymentChannelId,
        agent: AgentId,
        action: &Action,
    ) -> Result<Option<Receipt>, Refusal> {
        let (Action::Propose(transfer) | Action::Acknowledge(transfer)) = action else {
            return Ok(None);
        };

        let is_proposal = matches!(action, Action::Propose(_));
        if let Some(key) = transfer.key_hash(agent).filter(|_| is_proposal) {
            let found = self
                .store()
                .transfer_receipt(id, ReceiptQuery::Key(key))
                .await?;
            found
                .iter()
                .try_for_each(|receipt| check_same_amount(receipt.amount, transfer))?;
            return Ok(found);
        }

        let sent = fingerprint(agent, transfer.amount, &transfer.signature);
        let found = self
            .store()
            .transfer_receipt(id, ReceiptQuery::Nonce(transfer.nonce))
            .await?;
        Ok(found.filter(|receipt| {
            sent == if is_proposal {
                receipt.proposal
            } else {
                receipt.acknowledgement
            }
        }))
    }

    async fn check(&self, action: &Action) -> Result<(), Refusal> {
        match action {
            Action::Propose(SignedTransfer { key: Some(key), .. }) => {
                check_key(key, &self.context.limits).map_err(|refusal| refusal.named("key"))?;
                self.context.upgrades.require(Feature::DealKeys).await?;
            }
            Action::Close(request) if !request.has_both_signatures() => {
                self.context.upgrades.require(Feature::DealKeys).await?;
            }
            Action::Reject(rejection) => {
                rejection
                    .reason
                    .as_deref()
                    .map_or(Ok(()), |reason| self.check_reason(reason))?;
            }
            Action::Dispute(objection) => {
                if let Some(key) = &objection.key {
                    check_key(key, &self.context.limits).map_err(|refusal| refusal.named("key"))?;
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
        Err(limit.missed_by(ErrorCode::InvalidPayload, "reason", "characters"))
    }

    /// The operator resolves a dispute.
    ///
    /// # Errors
    /// It is not disputed, or the balances do not add up to what is held.
    pub async fn resolve(
        &self,
        id: PaymentChannelId,
        resolution: Resolution,
        key: Option<RequestHash>,
    ) -> Result<Json, Refusal> {
        // The channel outlives the key, so the hash also covers the balances.
        let balances = Json::of(&(resolution.balance_a, resolution.balance_b));
        let key = key.map(|key| short_hash(&[&key, balances.as_bytes()]));
        self.sessions
            .ask(id, Command::Resolve(Resolution { key, ..resolution }))
            .await
    }

    /// Expires overdue proposals and unaccepted channels, and pays out those whose notice period
    /// has ended.
    pub async fn sweep(&self) -> Result<(), Refusal> {
        self.sessions.sweep().await
    }

    pub async fn stored(&self, id: PaymentChannelId) -> StoreResult<Channel> {
        self.context.store.payment_channel(id).await
    }

    pub async fn list(&self, agent: AgentId, page: PageRequest) -> StoreResult<Page<Channel>> {
        self.context.store.payment_channels(agent, page).await
    }

    pub async fn list_by_status(
        &self,
        status: ChannelStatus,
        page: PageRequest,
    ) -> StoreResult<Page<Channel>> {
        self.context.store.payment_channels_in(status, page).await
    }
}
