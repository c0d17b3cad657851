//! Decides which tasks a change of a negotiation or a team starts and wakes. The change's own
//! transaction stores that.

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::handlers::ON_VOTE;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::money::negotiation::{Negotiation, Side, Status};
use muster_protocol::tasks::agreed::agreed_capability;
use muster_protocol::tasks::position::quota_key;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::trigger::Trigger;
use muster_protocol::tasks::triggered::TriggeredTask;
use muster_protocol::teams::{Change, Team};
use serde_json::json;
use tokio::sync::Notify;

use crate::context::Context;
use crate::ports::store::deals::{Deal, DealWait, DealWrites};
use crate::ports::store::{StoreError, StoreResult};
use crate::queues::Queues;

pub struct DealEffects {
    context: Arc<Context>,
    queues: Arc<Queues>,
    /// Signals that this node has stored news for a waiting task.
    pub news: Notify,
}

impl DealEffects {
    pub(crate) fn new(context: &Arc<Context>, queues: &Arc<Queues>) -> Arc<Self> {
        Arc::new(Self {
            context: context.clone(),
            queues: queues.clone(),
            news: Notify::new(),
        })
    }

    /// An offer of the opener goes to the provider's handler, unless one of them blocks the other.
    /// Any other change wakes the opener's task.
    pub(crate) async fn of_negotiation(&self, after: &Negotiation) -> StoreResult<DealWrites> {
        let mut writes = DealWrites {
            now: after.updated_at,
            ..DealWrites::default()
        };
        let deal = Deal::Negotiation(after.id);
        let opener = after.party(after.opened_by).agent;
        let Some(offer) = after
            .offers
            .last()
            .filter(|offer| after.status == Status::Open && offer.agent_id == opener)
        else {
            let result = (after.status != Status::Open)
                .then(|| Json::of(&json!({ "status": after.status })));
            writes.news.push((deal, result));
            return Ok(writes);
        };

        if after.opened_by == Side::Client {
            let provider = self.context.store.agent(after.provider.agent).await?;
            if let Some((handler, is_for_capability)) = provider
                .handlers
                .for_offer(agreed_capability(&after.terms).as_deref())
                && !self
                    .context
                    .store
                    .blocked_pairs(opener, writes.now)
                    .await?
                    .contains_key(&provider.id)
            {
                let input = json!({
                    "negotiation_id": after.id, "round": offer.round, "amount": offer.amount, "terms": after.terms,
                    "is_for_capability": is_for_capability && after.task.is_none(),
                });
                writes.tasks.push(
                    self.task(
                        &provider,
                        handler,
                        Json::of(&input),
                        opener,
                        after.expires_at,
                    )
                    .await?,
                );
            }
        }

        Ok(writes)
    }

    /// A new vote goes to the members' handlers, and a closed one wakes its task.
    pub(crate) async fn of_team(&self, before: &Team, change: &Change) -> StoreResult<DealWrites> {
        let team = &change.team;
        let now = self.context.environment.now();
        let news = change
            .awaited_results
            .iter()
            .map(|(vote, result)| (Deal::Vote(team.id, *vote), Some(result.clone())));

        let mut writes = DealWrites {
            now,
            news: news.collect(),
            ..DealWrites::default()
        };
        let Some(vote) = team
            .votes
            .last()
            .filter(|vote| before.votes.iter().all(|known| known.id != vote.id))
        else {
            return Ok(writes);
        };

        let deal = Deal::Vote(team.id, vote.id);
        let agent = vote.opened_by;
        let ends_at = vote.closes_at;
        writes.wait = vote.waiting_task.map(|task| DealWait {
            deal,
            task,
            agent,
            ends_at,
        });

        let input = Json::of(&json!({
            "team_id": team.id, "team": team.name, "vote_id": vote.id, "text": vote.question, "options": vote.options,
        }));
        for member in self
            .context
            .store
            .candidates(team.members.clone(), now)
            .await?
            .into_values()
        {
            if member.agent.handlers.has_trigger(ON_VOTE) && !member.blocked.contains(&agent) {
                writes.tasks.push(
                    self.task(&member.agent, ON_VOTE, input.clone(), agent, ends_at)
                        .await?,
                );
            }
        }

        Ok(writes)
    }

    /// Call this once the writes are stored.
    pub(crate) fn announce(&self, writes: &DealWrites) {
        self.queues.hints.triggered(
            writes
                .tasks
                .iter()
                .filter_map(|task| Some(task.queue.as_ref()?.lane(&task.capability))),
        );
        if !writes.news.is_empty() {
            self.news.notify_one();
        }
    }

    async fn task(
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
        };

        let task = TriggeredTask {
            recipient: to.id,
            owner: to.owner,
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
            .map_err(|refusal| StoreError::Refused(Box::new(refusal)))?;
        Ok(task)
    }
}
