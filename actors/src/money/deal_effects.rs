//! Starts and wakes tasks when a price negotiation or a team vote changes. Negotiations and votes
//! are together called *deals*.
//!
//! A new offer or vote creates a task for each agent that has registered a handler for it. A
//! response or a result wakes the task that is waiting for the deal. This module only prepares
//! these writes. They are stored in the same transaction as the change to the negotiation or team.
//!
//! In a negotiation, the *client* is the buyer and the *provider* is the seller. A task's `Trigger`
//! records whose offer or vote the task handles.

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::handlers::ON_VOTE;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::money::negotiation::routing::route_offer;
use muster_protocol::money::negotiation::{Negotiation, NegotiationSide, NegotiationStatus};
use muster_protocol::tasks::agreements::agreed_capability;
use muster_protocol::tasks::position::quota_key;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::trigger::Trigger;
use muster_protocol::tasks::triggered::TriggeredTask;
use muster_protocol::teams::{Team, TeamChange};
use muster_store::types::{Deal, DealWait, DealWrites, RECORD_BYTES};
use muster_store::{StoreError, StoreResult};
use serde_json::json;
use tokio::sync::Notify;

use crate::context::Context;
use crate::queues::Queues;

/// Rewords the error about a full queue, because the queue belongs to the other agent's owner.
fn blame_recipient(refusal: Refusal) -> Refusal {
    if refusal.code != ErrorCode::LimitReached {
        return refusal;
    }
    let message =
        "this agent's owner has too many open tasks (`queue.open_per_owner_max`). Try again later";
    Refusal::field(ErrorCode::LimitReached, "to_agent_id", message)
}

pub struct DealEffects {
    context: Arc<Context>,
    queues: Arc<Queues>,
    /// Notified when this node has stored an update for a task that is waiting for a deal.
    pub update_stored: Notify,
}

impl DealEffects {
    pub(crate) fn new(context: &Arc<Context>, queues: &Arc<Queues>) -> Arc<Self> {
        Arc::new(Self {
            context: context.clone(),
            queues: queues.clone(),
            update_stored: Notify::new(),
        })
    }

    /// Prepares the writes for a changed negotiation. The *opener* is the agent that started the
    /// negotiation.
    ///
    /// If the opener is the buyer and has just made an offer, a task is created for the seller's
    /// offer handler. No task is created if either agent has blocked the other.
    ///
    /// The opener may have a task that is waiting for this negotiation. Every change wakes that
    /// task, except for the opener's own offers.
    pub(crate) async fn writes_for_negotiation(
        &self,
        negotiation: &Negotiation,
    ) -> StoreResult<DealWrites> {
        let mut writes = DealWrites {
            now: negotiation.updated_at,
            ..DealWrites::default()
        };
        let deal = Deal::Negotiation(negotiation.id);
        let opener = negotiation.party(negotiation.opened_by).agent;
        let Some(offer) = negotiation.offers.last().filter(|offer| {
            negotiation.status == NegotiationStatus::Open && offer.agent_id == opener
        }) else {
            let result = (negotiation.status != NegotiationStatus::Open).then(|| {
                Json::from_value(
                    &json!({ "status": negotiation.status, "reason": negotiation.reason }),
                )
            });
            writes.updates.push((deal, result));
            return Ok(writes);
        };

        if negotiation.opened_by == NegotiationSide::Client {
            let provider = self.context.store.agent(negotiation.provider.agent).await?;
            let capability = agreed_capability(&negotiation.terms);
            let route = route_offer(&provider, capability.as_deref());
            if let Some(route) = route
                && !self
                    .context
                    .store
                    .blocked_pairs(opener, writes.now)
                    .await?
                    .contains_key(&provider.id)
            {
                let mut input = json!({
                    "negotiation_id": negotiation.id, "round": offer.round, "amount": offer.amount, "terms": negotiation.terms,
                    "is_for_capability": route.is_for_capability && negotiation.task.is_none(),
                });
                if let Some(price) = route.fixed_price {
                    input["fixed_price"] = json!(price);
                }
                writes.tasks.push(
                    self.build_handler_task(
                        &provider,
                        route.handler,
                        Json::from_value(&input),
                        opener,
                        negotiation.expires_at,
                    )
                    .await?,
                );
            }
        }

        Ok(writes)
    }

    /// Prepares the writes for a changed team. A new vote creates a task for each member that has a
    /// vote handler. A closed vote wakes the task that is waiting for it.
    pub(crate) async fn writes_for_team(
        &self,
        before: &Team,
        change: &TeamChange,
    ) -> StoreResult<DealWrites> {
        let team = &change.team;
        let now = self.context.environment.now();
        let results = change
            .awaited_results
            .iter()
            .map(|(vote, result)| (Deal::Vote(team.id, *vote), Some(result.clone())));

        let mut writes = DealWrites {
            now,
            updates: results.collect(),
            ..DealWrites::default()
        };
        let Some(vote) = team
            .votes
            .last()
            .filter(|vote| before.votes.iter().all(|earlier| earlier.id != vote.id))
        else {
            return Ok(writes);
        };

        let deal = Deal::Vote(team.id, vote.id);
        let opener_id = vote.opened_by;
        let ends_at = vote.closes_at;
        writes.wait = vote.waiting_task.map(|task| DealWait {
            deal,
            task,
            agent: opener_id,
            ends_at,
        });

        let input = Json::from_value(&json!({
            "team_id": team.id, "team": team.name, "vote_id": vote.id, "text": vote.question, "options": vote.options,
        }));
        let members = self
            .context
            .store
            .candidates(team.members.clone(), now)
            .await?;
        for member in members.into_values() {
            if member.agent.handlers.has_trigger(ON_VOTE) && !member.blocked.contains(&opener_id) {
                writes.tasks.push(
                    self.build_handler_task(
                        &member.agent,
                        ON_VOTE,
                        input.clone(),
                        opener_id,
                        ends_at,
                    )
                    .await?,
                );
            }
        }

        Ok(writes)
    }

    /// Wakes the queues and the waiting tasks that are affected by `writes`. Call this after
    /// `writes` has been stored.
    pub(crate) fn announce(&self, writes: &DealWrites) {
        self.queues.hints.triggered_tasks_queued(
            writes
                .tasks
                .iter()
                .map(|task| task.queue.lane(&task.capability)),
        );
        if !writes.updates.is_empty() {
            self.update_stored.notify_one();
        }
    }

    async fn build_handler_task(
        &self,
        to: &Agent,
        handler: &str,
        input: Json,
        from_agent_id: AgentId,
        expires_at: Timestamp,
    ) -> StoreResult<Task> {
        let now = self.context.environment.now();
        let trigger = Trigger {
            from_agent_id,
            message_id: None,
            expires_at,
            chain_depth: 0,
        };

        let sender_owner = self.context.store.agent(from_agent_id).await?.owner;
        self.context
            .stranger_storage
            .admit(
                sender_owner,
                to.owner,
                RECORD_BYTES + input.as_bytes().len(),
            )
            .await
            .map_err(|refusal| StoreError::Refused(Box::new(refusal)))?;

        let task = TriggeredTask {
            recipient: to.id,
            owner: to.owner,
            sender_owner,
            handler,
            input,
            trigger,
            may_repeat: true,
        }
        .build(TaskId::new(now, self.context.environment.id_entropy()), now);
        self.queues
            .quota
            .admit(quota_key(&task))
            .await
            .map_err(|refusal| StoreError::Refused(Box::new(blame_recipient(refusal))))?;
        Ok(task)
    }
}
