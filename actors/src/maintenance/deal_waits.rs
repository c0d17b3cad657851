//! Wakes the tasks that wait for a deal, which is a negotiation or a team vote. A task receives an
//! event when its deal changes. If the task ends first, the deal is ended too. So is a
//! negotiation whose latest offer was given to a handler that then failed. A vote stops waiting for a
//! member whose vote handler has failed, and counts that ballot as missing.
//!
//! A waiting task has a row in the table `deal_waits`. The transaction that changes the task or the
//! deal marks that row as due, and a periodic job processes the due rows. Every step can safely be
//! repeated, so any node can finish what another node has begun.
//!
//! A row's `revision` increases with each change to the deal. A write that names an outdated
//! revision has no effect.

use std::sync::Arc;

use futures_util::future::join_all;
use muster_protocol::agents::handlers::ON_VOTE;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{NegotiationId, TaskId, TeamId, VoteId};
use muster_protocol::base::json::Json;
use muster_protocol::money::negotiation::NegotiationCommand;
use muster_protocol::tasks::events::event::NewEvent;
use muster_protocol::tasks::record::queue_record::QueueAudience;
use muster_store::if_found;
use muster_store::types::{Deal, DealWait, DueDealWait};
use serde::Deserialize;
use serde_json::json;

use crate::context::Context;
use crate::money::deal_effects::DealEffects;
use crate::money::negotiations::Negotiations;
use crate::tasks::events::TaskEvents;
use crate::teams::Teams;

/// The reason for rejecting a negotiation whose task has ended. The libraries recognize this text,
/// and open a new negotiation when the task is retried.
const TASK_ENDED_REASON: &str = "its task has ended";
/// The handler's own error may quote the seller's private data, so the buyer does not get it.
const HANDLER_FAILED_REASON: &str = "the seller's offer handler has failed";
const WAITS_PER_PAGE: usize = 8;
const PAGES_MAX: usize = 100;
/// A row that cannot be processed is postponed by this long, so that it does not block the other
/// rows.
const RETRY_MS: i64 = 2_000;

/// The part of an offer handler's input that identifies the offer.
#[derive(Deserialize)]
struct HandledOffer {
    negotiation_id: NegotiationId,
    round: usize,
}

/// The part of a vote handler's input that identifies the vote.
#[derive(Deserialize)]
struct HandledVote {
    team_id: TeamId,
    vote_id: VoteId,
}

pub struct DealWaits {
    pub(crate) context: Arc<Context>,
    pub(crate) effects: Arc<DealEffects>,
    pub(crate) events: Arc<TaskEvents>,
    pub(crate) negotiations: Arc<Negotiations>,
    pub(crate) teams: Arc<Teams>,
}

impl DealWaits {
    pub async fn wait_for_change(&self) {
        self.effects.update_stored.notified().await;
    }

    pub async fn sweep(&self) -> Result<(), Refusal> {
        for _ in 0..PAGES_MAX {
            let due = self
                .context
                .store
                .due_deal_waits(self.context.environment.now(), WAITS_PER_PAGE)
                .await?;
            join_all(due.iter().map(|due| Box::pin(self.process_due_wait(due))))
                .await
                .into_iter()
                .collect::<Result<(), Refusal>>()?;

            if due.len() < WAITS_PER_PAGE {
                break;
            }
        }

        Ok(())
    }

    async fn process_due_wait(&self, due: &DueDealWait) -> Result<(), Refusal> {
        let now = self.context.environment.now();
        let store = &self.context.store;
        let DealWait { deal, ends_at, .. } = due.wait;
        let result = async {
            // The deal is still open, but its task has ended or its time is up, so end the deal.
            if due.result.is_none() && (due.has_task_ended || ends_at <= now) {
                self.end_deal(due.wait).await?;
                // The deal may have been erased together with an agent. In that case there was no
                // deal to end, so this write gives the row its result. If the deal did exist,
                // ending it normally increments the row's revision, so this write has no effect.
                return Ok(store
                    .set_deal_result(
                        deal,
                        due.revision,
                        Json::from_value(&json!({ "erased": true })),
                    )
                    .await?);
            }

            self.wake(due).await?;
            // If the deal is still open, check the row again when the deal should end. Otherwise,
            // delete the row.
            Ok(store
                .finish_deal_wait(deal, due.revision, due.result.is_none().then_some(ends_at))
                .await?)
        };

        let result: Result<(), Refusal> = result.await;
        if result.is_err() {
            store
                .finish_deal_wait(deal, due.revision, Some(now.plus_ms(RETRY_MS)))
                .await?;
        }
        result
    }

    /// Ends a vote, or rejects a negotiation. If the deal's deadline has already passed, the deal
    /// is marked as expired instead.
    async fn end_deal(&self, wait: DealWait) -> Result<(), Refusal> {
        use ErrorCode::{NotFound, SessionExpired, SessionNotOpen};
        let ended = match wait.deal {
            Deal::Vote(team, vote) => self.teams.end_vote(team, vote).await,
            Deal::FailedHandler(task) => self.stop_waiting_for_handler(task).await,
            Deal::Negotiation(id) => {
                let reject = NegotiationCommand::Reject {
                    by: wait.agent,
                    reason: Some(TASK_ENDED_REASON.into()),
                };
                self.negotiations.apply_command(id, reject).await.map(drop)
            }
        };

        match ended {
            Err(refusal) if matches!(refusal.code, NotFound | SessionExpired | SessionNotOpen) => {
                Ok(())
            }
            ended => ended,
        }
    }

    async fn stop_waiting_for_handler(&self, id: TaskId) -> Result<(), Refusal> {
        let task = self.context.store.task(id).await?;
        if task.capability != ON_VOTE {
            return self.reject_unanswered_offer(&task.input).await;
        }

        let Ok(vote) = task.input.parse::<HandledVote>() else {
            return Ok(());
        };
        // The client of a handler's task is the agent that has the handler.
        self.teams
            .fail_voter(vote.team_id, vote.vote_id, task.client)
            .await
    }

    /// Rejects the negotiation whose offer a handler was given, unless another offer has followed.
    async fn reject_unanswered_offer(&self, input: &Json) -> Result<(), Refusal> {
        let Ok(offer) = input.parse::<HandledOffer>() else {
            return Ok(());
        };
        let negotiation = self.negotiations.stored(offer.negotiation_id).await?;
        if negotiation.offers.len() != offer.round {
            return Ok(());
        }

        let reject = NegotiationCommand::Reject {
            by: negotiation.provider.agent,
            reason: Some(HANDLER_FAILED_REASON.into()),
        };
        self.negotiations
            .apply_command(negotiation.id, reject)
            .await
            .map(drop)
    }

    /// Returns whether the client has reassigned the waiting task to an agent of another owner, which
    /// must not learn the result of the former worker's deal.
    async fn has_changed_sides(&self, wait: DealWait) -> Result<bool, Refusal> {
        let task = if_found(self.context.store.task_without_input(wait.task).await)?;
        let audience = task.map(|task| task.queue.options.audience);
        let Some(QueueAudience::Provider(provider)) = audience else {
            return Ok(false);
        };
        if provider == wait.agent {
            return Ok(false);
        }

        let former_worker = self.context.side_of(wait.agent).await?;
        let new_worker = self.context.side_of(provider).await?;
        Ok(!former_worker.trusts(&new_worker.viewer()))
    }

    async fn wake(&self, due: &DueDealWait) -> Result<(), Refusal> {
        if due.result.is_some() && self.has_changed_sides(due.wait).await? {
            return Ok(());
        }

        let event =
            NewEvent::from_deal_change(due.wait.deal.id(), due.revision, due.result.as_ref());
        match self.events.send_without_quota(due.wait.task, event).await {
            Err(refusal) if matches!(refusal.code, ErrorCode::TaskEnded | ErrorCode::NotFound) => {
                Ok(())
            }
            sent => sent.map(drop),
        }
    }
}
