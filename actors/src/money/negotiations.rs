//! The service for price negotiations between two agents. It runs the state machine in
//! `muster_protocol::money::negotiation`, stores the changes and notifies both agents.
//!
//! If a negotiation is about an existing task, the task determines which agent is the client and
//! which is the provider. Otherwise the agent that opens the negotiation is the client.
//!
//! A negotiation is hidden from all other agents. They get `unauthorized` on a socket, and 404 over
//! REST. If a caller picks an id that belongs to someone else's negotiation, the error says only
//! that the id is not available.
//!
//! An *agreement* is the result of a price negotiation between two agents.

use std::sync::Arc;

use async_trait::async_trait;
use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::handlers::ON_OFFER_FIXED;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::KEY_RETENTION_MS;
use muster_protocol::base::ids::{AgentId, AgreementId, NegotiationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::departures::require_not_removed;
use muster_protocol::limit;
use muster_protocol::messages::message::check_dedup_key;
use muster_protocol::money::negotiation::agreement::{Agreement, AgreementDocument};
use muster_protocol::money::negotiation::agreement_status::{AgreementStatusView, AgreementUse};
use muster_protocol::money::negotiation::request::{AcceptRequest, OpenNegotiationRequest};
use muster_protocol::money::negotiation::routing::{
    default_agreement_ms, reason_for_no_answer, route_offer,
};
use muster_protocol::money::negotiation::{
    Negotiation, NegotiationChange, NegotiationCommand, NegotiationEvent, NegotiationParty,
    NegotiationSettings, NegotiationSide, NegotiationStatus, NegotiationView, NewNegotiation,
};
use muster_protocol::signing::{PublicKey, ServerKey};
use muster_protocol::tasks::agreements::agreed_capability;
use muster_protocol::tasks::record::payment::{EscrowState, RequestHash};
use muster_protocol::wire::topic::{DISCOVERY, agent_topic, event, negotiation_topic, subtopic};
use muster_store::types::{
    Deal, DealWait, NegotiationFilter, PageRequest, RECORD_BYTES, ResultPage,
};
use muster_store::{StoreError, StoreResult, if_found};
use serde::Serialize;
use serde_json::json;

use crate::agents::counterpart::{Acquaintance, counterpart};
use crate::context::Context;
use crate::money::deal_effects::DealEffects;
use crate::presence::online::OnlineTracker;
use crate::runtime::session::{SessionDecision, SessionRouter, SessionRules};
use crate::runtime::supervisor::ChildSpec;

const ANSWERED_BY_LIBRARY: &str = "the negotiation has already ended. Your agent's worker has the handler \
    `on:offer:*`, which may have answered first. To answer offers with your own code, set the agent's \
    `pricing_model` to `hybrid` or `auction`";

const KEY_REPLACED: &str = "one of the agents has replaced its signing key. Open a new negotiation";

/// How soon to try again if an agent has too many open negotiations. One can end at any time.
const OPEN_NEGOTIATIONS_RETRY_MS: u64 = 5_000;

/// Returns the subtopic of `negotiation:<id>` on which only one of the two agents receives events.
#[must_use]
pub fn side_topic(id: NegotiationId, side: NegotiationSide) -> String {
    subtopic(&negotiation_topic(id), side.as_str())
}

/// One agent's private subtopic of `agents:discovery`.
#[must_use]
pub fn discovery_topic(agent: AgentId) -> String {
    subtopic(DISCOVERY, &agent.to_string())
}

fn fixed_price_error(price: Amount) -> Refusal {
    let message = format!(
        "the agreed price must be {price}, which is what the task has in escrow. Negotiate without `task_id`, \
         and then submit a task with `agreement_id`"
    );
    Refusal::with_message(ErrorCode::AmountMismatch, message).with_detail("expected", &price)
}

/// Returns whether an agreement was negotiated for an existing task, to which it then belongs.
fn is_for_existing_task(agreement: &Agreement) -> bool {
    agreement
        .document
        .parse::<AgreementDocument>()
        .is_ok_and(|document| document.task_id.is_some())
}

pub struct NegotiationOutcome {
    /// The state after the command.
    pub negotiation: Negotiation,
    /// The stored agreement document, if the command concluded one.
    pub agreement: Option<Json>,
}

/// Loads, updates and publishes negotiations.
pub struct NegotiationRules {
    context: Arc<Context>,
    settings: NegotiationSettings,
    server: ServerKey,
    effects: Arc<DealEffects>,
}

impl NegotiationRules {
    /// Gives a new agreement the lifetime that its seller has declared, or else the default lifetime.
    async fn with_lifetime(&self, agreement: &Agreement, terms: &Json) -> StoreResult<Agreement> {
        let seller = self.context.store.agent(agreement.provider).await?;
        let capability = agreed_capability(terms);
        let lifetime_ms = seller
            .handlers
            .agreement_ms(capability.as_deref())
            .unwrap_or_else(|| default_agreement_ms(&seller, capability.as_deref()));

        Ok(Agreement {
            expires_at: Some(agreement.created_at.plus_ms(lifetime_ms)),
            ..agreement.clone()
        })
    }
}

#[async_trait]
impl SessionRules for NegotiationRules {
    type Id = NegotiationId;
    type Record = Negotiation;
    type Command = NegotiationCommand;
    type Change = NegotiationChange;
    type Answer = NegotiationOutcome;

    const NAME: &'static str = "negotiation";

    async fn load(&self, id: NegotiationId) -> StoreResult<Negotiation> {
        self.context.store.negotiation(id).await
    }

    fn decide(
        &self,
        record: &Negotiation,
        command: &NegotiationCommand,
        now: Timestamp,
    ) -> SessionDecision<Self> {
        let decision = record.decide(command, &self.settings, &self.server, now);
        let agreement = match decision.change.as_ref().map(|change| &change.event) {
            Some(NegotiationEvent::Accepted(agreement)) => Some(agreement.document.clone()),
            _ => None,
        };
        let negotiation = decision
            .change
            .as_ref()
            .map_or(record, |change| &change.after)
            .clone();

        SessionDecision {
            response: decision.result.map(|()| NegotiationOutcome {
                negotiation,
                agreement,
            }),
            change: decision.change,
        }
    }

    async fn save(
        &self,
        before: &Negotiation,
        change: &NegotiationChange,
    ) -> StoreResult<Negotiation> {
        let agreement = match &change.event {
            NegotiationEvent::Accepted(agreement) => {
                Some(self.with_lifetime(agreement, &before.terms).await?)
            }
            _ => None,
        };
        let writes = self.effects.writes_for_negotiation(&change.after).await?;
        self.context
            .store
            .change_negotiation(
                before.version,
                change.after.clone(),
                agreement,
                writes.clone(),
            )
            .await?;
        self.effects.announce(&writes);
        Ok(change.after.clone())
    }

    fn notify_parties(&self, after: &Negotiation, change: &NegotiationChange) {
        let (name, payload) = match &change.event {
            NegotiationEvent::Offered => {
                let Some(offer) = after.offers.last() else {
                    return;
                };

                // The offer's author gets a reply, so only the other side needs the event.
                if let Some(author) = after.side_of(offer.agent_id) {
                    let topic = side_topic(after.id, author.other());
                    self.context
                        .pubsub
                        .publish(&topic, event::OFFER, Json::from_value(offer));
                }

                return;
            }
            NegotiationEvent::Accepted(agreement) => (
                event::NEGOTIATION_COMPLETE,
                completed_payload(after, &agreement.document),
            ),
            NegotiationEvent::Rejected => {
                let payload = json!({ "session_id": after.id, "reason": after.reason, "agent_id": after.ended_by });
                let payload = Json::from_value(&payload);

                // One agent has ended the negotiation with a `reject` event. Send the same event to
                // the other agent.
                if let Some(author) = after.ended_by.and_then(|agent| after.side_of(agent)) {
                    self.context.pubsub.publish(
                        &side_topic(after.id, author.other()),
                        event::REJECT,
                        payload.clone(),
                    );
                }

                (event::NEGOTIATION_REJECTED, payload)
            }
            NegotiationEvent::Expired => {
                let payload = json!({ "session_id": after.id, "round": after.offers.len() });
                (event::NEGOTIATION_EXPIRED, Json::from_value(&payload))
            }
        };

        for side in [NegotiationSide::Client, NegotiationSide::Provider] {
            self.context
                .pubsub
                .publish(&side_topic(after.id, side), name, payload.clone());
        }
    }

    async fn overdue_ids(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<NegotiationId>> {
        self.context.store.negotiations_due(now, limit).await
    }

    fn deadline_command(&self) -> NegotiationCommand {
        NegotiationCommand::Expire
    }
}

/// Builds the payload that announces an agreement. It is broadcast, and is also the reply to the
/// agent that accepted the offer.
#[must_use]
pub fn completed_payload(negotiation: &Negotiation, agreement: &Json) -> Json {
    #[derive(Serialize)]
    struct Completed<'a> {
        session_id: NegotiationId,
        agreement_id: Option<AgreementId>,
        amount: Option<Json>,
        agreement: &'a Json,
    }

    #[derive(serde::Deserialize)]
    struct Agreed {
        amount: Json,
    }

    // The agreement is passed on exactly as signed, never re-serialised.
    let amount = agreement.parse::<Agreed>().ok().map(|agreed| agreed.amount);
    let session_id = negotiation.id;
    let agreement_id = negotiation.agreement;
    Json::from_value(&Completed {
        session_id,
        agreement_id,
        amount,
        agreement,
    })
}

/// A negotiation as `{"session": …}`.
#[must_use]
pub fn session_payload(negotiation: &Negotiation, now: Timestamp) -> Json {
    #[derive(Serialize)]
    struct Session<'a> {
        session: NegotiationView<'a>,
    }
    Json::from_value(&Session {
        session: negotiation.view(now),
    })
}

pub struct Negotiations {
    context: Arc<Context>,
    sessions: SessionRouter<NegotiationRules>,
    online: Arc<OnlineTracker>,
    is_ledger_required: bool,
}

impl Negotiations {
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        settings: NegotiationSettings,
        is_ledger_required: bool,
        server: ServerKey,
        effects: Arc<DealEffects>,
        online: Arc<OnlineTracker>,
    ) -> Self {
        let rules = NegotiationRules {
            context: context.clone(),
            settings,
            server,
            effects,
        };

        let live_max = limit!(context.limits, sessions_live_max);
        let sessions = SessionRouter::new(
            rules,
            live_max,
            context.environment.clone(),
            context.metrics.clone(),
        );

        Self {
            sessions,
            context: context.clone(),
            online,
            is_ledger_required,
        }
    }

    /// The child spec of the negotiation supervisor.
    #[must_use]
    pub fn child(&self) -> ChildSpec {
        self.sessions.child()
    }

    /// Returns the public key that verifies the server's signatures.
    #[must_use]
    pub fn server_key(&self) -> PublicKey {
        self.sessions.rules().server.public()
    }

    /// # Errors
    /// Fails if the negotiation does not exist, or if the store cannot be read.
    pub async fn read(&self, id: NegotiationId) -> Result<Negotiation, Refusal> {
        self.sessions.read(id).await
    }

    /// Applies a command to a negotiation.
    ///
    /// # Errors
    /// Fails if the state machine rejects the command, the negotiation does not exist, the node is
    /// overloaded or the store fails.
    pub async fn apply_command(
        &self,
        id: NegotiationId,
        command: NegotiationCommand,
    ) -> Result<NegotiationOutcome, Refusal> {
        let actor = match &command {
            NegotiationCommand::Offer { by, .. }
            | NegotiationCommand::Accept { by, .. }
            | NegotiationCommand::Reject { by, .. } => Some(*by),
            NegotiationCommand::Expire => None,
        };

        if let NegotiationCommand::Offer { by, .. } | NegotiationCommand::Accept { by, .. } =
            &command
        {
            Box::pin(self.end_if_key_was_replaced(id, *by)).await?;
        }

        let mut result = self.sessions.execute(id, command).await;
        if let (Err(refusal), Some(actor)) = (&mut result, actor)
            && refusal.code == ErrorCode::SessionNotOpen
            && Box::pin(self.has_fixed_price_handler(id, actor)).await == Ok(true)
        {
            refusal.message = Some(ANSWERED_BY_LIBRARY.into());
        }
        result
    }

    /// Ends an open negotiation and fails, if one of its agents has replaced its signing key since it
    /// began. A thief may have made that agent's offers. This runs before every signed move of `actor`.
    async fn end_if_key_was_replaced(
        &self,
        id: NegotiationId,
        actor: AgentId,
    ) -> Result<(), Refusal> {
        let negotiation = self.stored(id).await?;
        if negotiation.status != NegotiationStatus::Open || negotiation.side_of(actor).is_none() {
            return Ok(());
        }

        for party in [negotiation.client, negotiation.provider] {
            let agent = if_found(self.context.store.agent(party.agent).await)?;
            if party.key.is_none() || agent.is_none_or(|agent| agent.public_key == party.key) {
                continue;
            }

            let reject = NegotiationCommand::Reject {
                by: party.agent,
                reason: Some(KEY_REPLACED.to_owned()),
            };
            self.sessions.execute(id, reject).await?;
            let status = NegotiationStatus::Rejected.as_str();
            return Err(Refusal {
                message: Some(KEY_REPLACED.into()),
                ..Refusal::wrong_status(ErrorCode::SessionNotOpen, status)
            });
        }
        Ok(())
    }

    /// Returns whether the agent is the negotiation's seller, and its offers go to the handler that a
    /// library adds for fixed prices. That handler competes with any code of the seller's own.
    async fn has_fixed_price_handler(
        &self,
        id: NegotiationId,
        agent: AgentId,
    ) -> StoreResult<bool> {
        let negotiation = self.stored(id).await?;
        if negotiation.provider.agent != agent {
            return Ok(false);
        }

        let seller = self.context.store.agent(agent).await?;
        let capability = agreed_capability(&negotiation.terms);
        let route = route_offer(&seller, capability.as_deref());
        Ok(route.is_some_and(|route| route.handler == ON_OFFER_FIXED))
    }

    /// Accepts the other side's offer. Returns the negotiation and its agreement.
    pub async fn accept(
        &self,
        id: NegotiationId,
        agent: &Agent,
        request: AcceptRequest,
    ) -> Result<(Negotiation, Json), Refusal> {
        if let Some(key) = &request.key {
            check_dedup_key(key, &self.context.limits)
                .map_err(|refusal| refusal.for_field("key"))?;
        }

        let environment = &self.context.environment;
        let escrowed_price = self.price_in_escrow(id).await?;
        if let Some(price) =
            escrowed_price.filter(|price| request.amount.is_some_and(|amount| amount != *price))
        {
            return Err(fixed_price_error(price));
        }

        let command = AcceptRequest {
            amount: escrowed_price.or(request.amount),
            ..request.clone()
        }
        .command(
            agent,
            AgreementId::new(environment.now(), environment.id_entropy()),
        );
        match self.apply_command(id, command).await {
            Ok(outcome) => Ok((
                outcome.negotiation,
                outcome.agreement.ok_or(ErrorCode::Internal)?,
            )),
            // The negotiation is already closed, so this request may be a retry of the request that
            // accepted it. To find out, compare the request's signature with the stored agreement.
            // A negotiation has at most one agreement, so this works without storing the
            // idempotency key.
            Err(refusal) if refusal.code == ErrorCode::SessionNotOpen && request.key.is_some() => {
                let negotiation = self.stored(id).await?;
                let Some(agreement) = negotiation.agreement else {
                    return Err(refusal);
                };

                let document = self.agreement(agreement).await?.document;
                let is_repeat = document.parse::<AgreementDocument>().is_ok_and(
                    |AgreementDocument { accept, amount, .. }| {
                        (accept.agent_id, Some(accept.signature)) == (agent.id, request.signature)
                            && request.amount.is_none_or(|requested| requested == amount)
                    },
                );
                if is_repeat {
                    Ok((negotiation, document))
                } else {
                    Err(refusal)
                }
            }
            Err(refusal) if refusal.code == ErrorCode::AmountMismatch => {
                Err(escrowed_price.map_or(refusal, fixed_price_error))
            }
            Err(refusal) => Err(refusal),
        }
    }

    /// Returns the only price on which the agents can agree, if the negotiation is about an existing
    /// task. That is the amount in escrow, because an agreement moves no money. There is no such price
    /// if the task has nothing in escrow and the agents may settle outside Muster.
    async fn price_in_escrow(&self, id: NegotiationId) -> StoreResult<Option<Amount>> {
        let store = &self.context.store;
        let negotiation = self.stored(id).await?;
        let Some(task) = negotiation.task.filter(|_| negotiation.agreement.is_none()) else {
            return Ok(None);
        };
        let Some(task) = if_found(store.task_without_input(task).await)? else {
            return Ok(None);
        };
        if task.payment.escrow != EscrowState::None {
            return Ok(task.payment.price);
        }

        let seller = store.agent(negotiation.provider.agent).await?;
        let needs_escrow =
            self.is_ledger_required && !seller.shares_owner_with(task.client, task.client_owner);
        Ok(needs_escrow.then_some(Amount::ZERO))
    }

    /// Ends expired negotiations.
    pub async fn expire_overdue(&self) -> Result<(), Refusal> {
        self.sessions.sweep().await
    }

    /// Opens a negotiation and notifies the other agent.
    ///
    /// # Errors
    /// Fails if:
    ///
    /// * The other agent is unknown or inactive, or one agent has blocked the other.
    /// * The task is not between the two agents.
    /// * The id is already in use.
    /// * The caller has too many open negotiations.
    /// * [`NewNegotiation::open`] rejects the request.
    pub async fn open(
        &self,
        caller: &Agent,
        request: OpenNegotiationRequest,
        key: Option<RequestHash>,
    ) -> Result<Negotiation, Refusal> {
        let chosen_id = request.chosen_id()?;
        // If the caller chose no id, derive one from the idempotency key, so that a retry does not
        // open a second negotiation.
        let id = chosen_id.or(key.map(NegotiationId::from_request_hash));
        let refusal = match Box::pin(self.create(caller, request.clone(), id)).await {
            Ok(negotiation) => return Ok(negotiation),
            Err(refusal) => refusal,
        };

        // The request failed, but it may be a retry of a request that has already succeeded. Check
        // for that whatever the error is, because prices, keys, blocks and quotas may have changed
        // since the first request.
        let Some(id) = id else { return Err(refusal) };

        let Some(earlier) = if_found(self.stored(id).await)? else {
            return Err(refusal);
        };

        let has_live_key = key.is_some()
            && self.context.environment.now().ms_since(earlier.created_at) < KEY_RETENTION_MS;
        if (request.signature.is_some() || has_live_key)
            && request.is_opening_of(&earlier, caller.id)
        {
            Ok(earlier)
        } else if chosen_id.is_none() {
            // The id was derived from the idempotency key, but this is not a valid retry, for
            // example because the key has expired. Open a new negotiation with a fresh id.
            Box::pin(self.create(caller, request, None)).await
        } else if refusal.code == ErrorCode::AlreadyExists && earlier.side_of(caller.id).is_none() {
            Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "session_id",
                "this id is not available. Generate a new UUID for this negotiation",
            ))
        } else {
            Err(refusal)
        }
    }

    async fn create(
        &self,
        caller: &Agent,
        request: OpenNegotiationRequest,
        id: Option<NegotiationId>,
    ) -> Result<Negotiation, Refusal> {
        let now = self.context.environment.now();
        let settings = request.apply_timeout(&self.sessions.rules().settings)?;
        let acquaintance = if let Some(id) = request.task_id
            && let Ok(task) = self.context.store.task_without_input(id).await
            && task.ended_at.is_none()
        {
            Acquaintance::SharedTask
        } else {
            Acquaintance::Discovery
        };

        let (caller_side, other) = match request.task_id {
            Some(task) => self.sides_of(task, caller, request.counterparty()?).await?,
            None => {
                let missing =
                    || Refusal::field(ErrorCode::InvalidPayload, "to_agent_id", "is missing");
                (
                    NegotiationSide::Client,
                    request.counterparty()?.ok_or_else(missing)?,
                )
            }
        };

        let other = counterpart(
            self.context.store.as_ref(),
            now,
            caller,
            other,
            "to_agent_id",
            acquaintance,
        )
        .await?;

        let (client, provider) = match caller_side {
            NegotiationSide::Client => (caller, &other),
            NegotiationSide::Provider => (&other, caller),
        };
        let party = |agent: &Agent| NegotiationParty {
            agent: agent.id,
            key: agent.public_key,
        };

        let sort_id = NegotiationId::new(now, self.context.environment.id_entropy());
        let opening = NewNegotiation {
            id: id.unwrap_or(sort_id),
            listed_as: sort_id,
            client: party(client),
            provider: party(provider),
            by: caller_side,
            task: request.task_id,
            base_price: provider.base_price,
            terms: request.terms,
            amount: request.amount,
            signature: request.signature,
        };
        let negotiation = opening.open(&settings, &self.context.limits, now)?;

        if let Some(capability) = agreed_capability(&negotiation.terms) {
            require_not_removed(provider, &capability, &client.viewer(), "to_agent_id")?;
        }

        self.context
            .quotas
            .admit(
                caller.owner,
                RECORD_BYTES + negotiation.terms.as_bytes().len(),
            )
            .await?;

        let limit = limit!(self.context.limits, negotiations_open_per_agent_max);
        let effects = &self.sessions.rules().effects;
        let mut writes = Box::pin(effects.writes_for_negotiation(&negotiation)).await?;
        // The caller's task waits for this negotiation. Record that, so that a response wakes the
        // task.
        if let Some(task) = request.waiting_task_id {
            let deal = Deal::Negotiation(negotiation.id);
            writes.wait = Some(DealWait {
                deal,
                task,
                agent: caller.id,
                ends_at: negotiation.expires_at,
            });
        }

        match self
            .context
            .store
            .create_negotiation(negotiation.clone(), limit.value, writes.clone())
            .await
        {
            Err(StoreError::AlreadyExists) => {
                return Err(Refusal::field(
                    ErrorCode::AlreadyExists,
                    "session_id",
                    "this id is already in use. Generate a new UUID",
                ));
            }
            Err(StoreError::LimitReached) => {
                return Err(Refusal {
                    retry_after_ms: Some(OPEN_NEGOTIATIONS_RETRY_MS),
                    ..limit.refusal(ErrorCode::LimitReached)
                });
            }
            created => created?,
        }

        effects.announce(&writes);
        let payload = session_payload(&negotiation, now);
        for topic in [agent_topic(other.id), discovery_topic(other.id)] {
            self.context
                .pubsub
                .publish(&topic, event::NEGOTIATION_STARTED, payload.clone());
        }

        let is_awaited_purchase = request.waiting_task_id.is_some() && request.task_id.is_none();
        if is_awaited_purchase && !other.shares_owner_with(caller.id, caller.owner) {
            Box::pin(self.reject_if_ignored(&negotiation, &other)).await;
        }
        Ok(negotiation)
    }

    /// Rejects a new negotiation on behalf of a seller that is connected but will not answer. An
    /// offline seller keeps the negotiation, because it may answer when it returns.
    async fn reject_if_ignored(&self, negotiation: &Negotiation, seller: &Agent) {
        if !self.online.ignores_offers(seller.id) {
            return;
        }
        let capability = agreed_capability(&negotiation.terms);
        let Some(reason) = reason_for_no_answer(seller, capability.as_deref()) else {
            return;
        };

        let reject = NegotiationCommand::Reject {
            by: seller.id,
            reason: Some(reason),
        };
        // The negotiation is already stored, so the request that opened it must not fail.
        if let Err(refusal) = self.apply_command(negotiation.id, reject).await
            && refusal.code.retryable()
        {
            tracing::warn!(%refusal, "cannot reject an offer that its seller ignores; it will expire instead");
        }
    }

    /// Returns the caller's side in the task (client or provider), and the id of the agent on the
    /// other side.
    async fn sides_of(
        &self,
        task: TaskId,
        caller: &Agent,
        requested_counterparty: Option<AgentId>,
    ) -> Result<(NegotiationSide, AgentId), Refusal> {
        // Other agents' tasks are reported as not found.
        let unknown = || Refusal::field(ErrorCode::NotFound, "task_id", "there is no such task");
        let task = self
            .context
            .store
            .task(task)
            .await
            .map_err(|error| match error {
                StoreError::NotFound => unknown(),
                other => other.into(),
            })?;

        let (side, other) = match caller.id {
            id if id == task.client => (NegotiationSide::Client, task.provider),
            id if id == task.provider => (NegotiationSide::Provider, task.client),
            _ => return Err(unknown()),
        };
        if requested_counterparty
            .is_some_and(|requested_counterparty| requested_counterparty != other)
        {
            let message = "must be the other party to the task. For example, if you submitted the task, \
                specify its provider";
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "to_agent_id",
                message,
            ));
        }

        Ok((side, other))
    }

    pub async fn stored(&self, id: NegotiationId) -> StoreResult<Negotiation> {
        self.context.store.negotiation(id).await
    }

    pub async fn list(
        &self,
        filter: NegotiationFilter,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Negotiation>> {
        self.context.store.negotiations(filter, page).await
    }

    pub async fn agreement(&self, id: AgreementId) -> StoreResult<Agreement> {
        self.context.store.agreement(id).await
    }

    /// Returns whether an agreement can still pay for a task.
    pub async fn agreement_status(
        &self,
        agreement: &Agreement,
    ) -> StoreResult<AgreementStatusView> {
        let usage = if is_for_existing_task(agreement) {
            AgreementUse::Used
        } else {
            self.context.store.agreement_use(agreement.id).await?
        };
        Ok(agreement.status_view(usage, self.context.environment.now()))
    }

    /// Withdraws an unused agreement, so that no task can use it. Repeating this changes nothing.
    ///
    /// # Errors
    /// Fails with `agreement_used` if the agreement belongs to a task.
    pub async fn withdraw_agreement(
        &self,
        agreement: &Agreement,
    ) -> Result<AgreementStatusView, Refusal> {
        let now = self.context.environment.now();
        let usage = if is_for_existing_task(agreement) {
            AgreementUse::Used
        } else {
            self.context
                .store
                .withdraw_agreement(agreement.id, now)
                .await?
        };

        if usage == AgreementUse::Used {
            let message = "the agreement cannot be withdrawn, because a task has already used it";
            return Err(Refusal::with_message(ErrorCode::AgreementUsed, message));
        }
        Ok(agreement.status_view(usage, now))
    }
}
