//! Sends a task an event when its negotiation or vote has changed, and ends those of a task that
//! has ended.
//!
//! Every step here may be repeated, so any node can finish what another has begun.
//!
//! A waiting task has a row in `deal_waits`. The transaction that changes the task or the deal
//! marks that row as due.

use std::sync::Arc;

use futures_util::future::join_all;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::money::negotiation::Command;
use muster_protocol::tasks::events::event::NewEvent;
use serde_json::json;

use crate::context::Context;
use crate::money::deal_effects::DealEffects;
use crate::money::negotiations::Negotiations;
use crate::ports::store::deals::{Deal, DealWait, DueDealWait};
use crate::tasks::events::Events;
use crate::teams::Teams;

/// The libraries recognise this reason, and open a new negotiation in a retry.
const TASK_ENDED: &str = "its task has ended";
const WAITS_AT_ONCE: usize = 8;
const PAGES_MAX: usize = 100;
/// A wait that cannot be served is put off, so that it does not hold up the others.
const RETRY_MS: i64 = 2_000;

pub struct DealWaits {
    pub(crate) context: Arc<Context>,
    pub(crate) effects: Arc<DealEffects>,
    pub(crate) events: Arc<Events>,
    pub(crate) negotiations: Arc<Negotiations>,
    pub(crate) teams: Arc<Teams>,
}

impl DealWaits {
    pub async fn wait_for_news(&self) {
        self.effects.news.notified().await;
    }

    pub async fn sweep(&self) -> Result<(), Refusal> {
        for _ in 0..PAGES_MAX {
            let due = self
                .context
                .store
                .due_deal_waits(self.context.environment.now(), WAITS_AT_ONCE)
                .await?;
            join_all(due.iter().map(|due| Box::pin(self.serve(due))))
                .await
                .into_iter()
                .collect::<Result<(), Refusal>>()?;

            if due.len() < WAITS_AT_ONCE {
                break;
            }
        }

        Ok(())
    }

    async fn serve(&self, due: &DueDealWait) -> Result<(), Refusal> {
        let now = self.context.environment.now();
        let store = &self.context.store;
        let DealWait { deal, ends_at, .. } = due.wait;
        let served = async {
            if due.result.is_none() && (due.has_task_ended || ends_at <= now) {
                self.end_deal(due.wait).await?;
                // A deal's end raises the revision. If that has not happened, the deal was erased
                // with an agent.
                return Ok(store
                    .set_deal_result(deal, due.revision, Json::of(&json!({ "erased": true })))
                    .await?);
            }

            self.wake(due).await?;
            Ok(store
                .finish_deal_wait(deal, due.revision, due.result.is_none().then_some(ends_at))
                .await?)
        };

        let served: Result<(), Refusal> = served.await;
        if served.is_err() {
            store
                .finish_deal_wait(deal, due.revision, Some(now.plus_ms(RETRY_MS)))
                .await?;
        }
        served
    }

    /// A deal that is past its deadline ends in the usual way.
    async fn end_deal(&self, wait: DealWait) -> Result<(), Refusal> {
        use ErrorCode::{NotFound, SessionExpired, SessionNotOpen};
        let ended = match wait.deal {
            Deal::Vote(team, vote) => self.teams.end_vote(team, vote).await,
            Deal::Negotiation(id) => self
                .negotiations
                .ask(
                    id,
                    Command::Reject {
                        by: wait.agent,
                        reason: Some(TASK_ENDED.into()),
                    },
                )
                .await
                .map(drop),
        };

        match ended {
            Err(refusal) if matches!(refusal.code, NotFound | SessionExpired | SessionNotOpen) => {
                Ok(())
            }
            ended => ended,
        }
    }

    async fn wake(&self, due: &DueDealWait) -> Result<(), Refusal> {
        let event = NewEvent::of_deal(due.wait.deal.id(), due.revision, due.result.as_ref());
        match self.events.send_without_quota(due.wait.task, event).await {
            Err(refusal) if matches!(refusal.code, ErrorCode::TaskEnded | ErrorCode::NotFound) => {
                Ok(())
            }
            sent => sent.map(drop),
        }
    }
}
