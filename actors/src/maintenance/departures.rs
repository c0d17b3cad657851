//! Ends the waits on an agent that was banned or erased, or that has unregistered a handler. Such a
//! change is called a *departure*, and [`muster_protocol::departures`] decides what it ends.
//!
//! The transaction that changes the agent records the departure, and a periodic job processes it.
//! Each step compares what is open with the agent's current record, so every step can be repeated,
//! and any node can finish what another node has begun.

use std::sync::Arc;

use futures_util::future::join_all;
use muster_protocol::agents::agent::{Agent, AgentStatus};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::departures::{self, BANNED_REASON, ERASED_REASON, HANDLER_REMOVED_REASON};
use muster_protocol::money::negotiation::{Negotiation, NegotiationCommand, NegotiationStatus};
use muster_protocol::money::payment_channel::ChannelStatus;
use muster_protocol::money::payment_channel::machine::PaymentChannelAction;
use muster_protocol::tasks::record::{Task, TaskOutcome, TaskStatus};
use muster_store::types::{Departure, NegotiationFilter, PageRequest, ResultPage, TaskFilter};
use muster_store::{StoreResult, if_found};

use crate::context::Context;
use crate::messages::mailbox::Mailboxes;
use crate::money::negotiations::Negotiations;
use crate::money::payments::Payments;
use crate::queues::Queues;
use crate::tasks::cancellation::TaskCancellation;
use crate::tasks::completion::TaskCompletion;
use crate::teams::Teams;

const DEPARTURES_PER_PAGE: usize = 8;
const PAGES_MAX: usize = 100;
/// How many records are ended concurrently. Concurrent changes share transactions.
const RECORDS_PER_PAGE: usize = 100;
/// A departure that cannot be finished is postponed by this long, so that it does not block the
/// other departures.
const RETRY_MS: i64 = 5_000;

pub struct Departures {
    pub(crate) context: Arc<Context>,
    pub(crate) cancellation: Arc<TaskCancellation>,
    pub(crate) completion: Arc<TaskCompletion>,
    pub(crate) mailboxes: Mailboxes,
    pub(crate) negotiations: Arc<Negotiations>,
    pub(crate) payments: Arc<Payments>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) teams: Arc<Teams>,
}

/// The position in a paginated list.
struct Pages(Option<PageRequest>);

impl Pages {
    const fn new() -> Self {
        Self(Some(PageRequest {
            limit: RECORDS_PER_PAGE,
            after: None,
        }))
    }

    /// Reads the next page with `read`, or returns `None` after the last page.
    async fn next<T, F>(
        &mut self,
        read: impl FnOnce(PageRequest) -> F,
    ) -> StoreResult<Option<Vec<T>>>
    where
        F: Future<Output = StoreResult<ResultPage<T>>>,
    {
        let Some(request) = self.0 else {
            return Ok(None);
        };

        let page = read(request).await?;
        self.0 = page.next.map(|after| PageRequest {
            after: Some(after),
            ..request
        });
        Ok(Some(page.items))
    }
}

/// Converts `result` to `Ok` unless a retry could succeed. Any other error means that the record
/// has ended or changed since it was read.
fn ignore_if_ended<T>(result: Result<T, Refusal>) -> Result<(), Refusal> {
    match result {
        Err(refusal) if refusal.code.retryable() => Err(refusal),
        _ => Ok(()),
    }
}

impl Departures {
    /// Processes the departures that are due.
    pub async fn sweep(&self) -> Result<(), Refusal> {
        let mut sweep_result = Ok(());
        for _ in 0..PAGES_MAX {
            let now = self.context.environment.now();
            let store = &self.context.store;
            let page = store.due_departures(now, DEPARTURES_PER_PAGE).await?;
            let checks = page
                .iter()
                .map(|departure| Box::pin(self.check(*departure)));
            for result in join_all(checks).await {
                sweep_result = sweep_result.and(result);
            }

            if page.len() < DEPARTURES_PER_PAGE {
                break;
            }
        }

        sweep_result
    }

    async fn check(&self, departure: Departure) -> Result<(), Refusal> {
        let began_at = self.context.environment.now();
        let result = self.end_waits(departure.agent).await;

        let now = self.context.environment.now();
        let due_at = if result.is_err() {
            Some(now.plus_ms(RETRY_MS))
        } else {
            departures::next_check(departure.departed_at, began_at)
        };
        self.context
            .store
            .reschedule_departure(departure, due_at)
            .await?;
        result
    }

    async fn end_waits(&self, id: AgentId) -> Result<(), Refusal> {
        let Some(agent) = if_found(self.context.store.agent(id).await)? else {
            return Ok(());
        };
        if agent.status == AgentStatus::Banned {
            return Box::pin(self.end_waits_on_banned(id)).await;
        }

        // Each step runs even if another fails, so that a damaged record holds up nothing else.
        let results = [
            self.cancel_orders(id).await,
            self.reject_negotiations_of_removed_handlers(&agent).await,
            self.excuse_from_votes(id).await,
            self.cancel_handler_tasks(id).await,
        ];
        results.into_iter().collect()
    }

    /// Ends everything that waits for a banned agent, and the tasks that the agent has submitted.
    ///
    /// # Errors
    /// Fails if the store is unavailable. The periodic job then ends the rest.
    pub async fn end_waits_on_banned(&self, agent: AgentId) -> Result<(), Refusal> {
        // The negotiations come first, because the end of the agent's tasks would reject some of
        // them with a less helpful reason.
        let results = [
            self.reject_all_negotiations(agent, BANNED_REASON).await,
            self.cancel_orders(agent).await,
            self.cancellation.cancel_all_for_client(agent).await,
            self.excuse_from_votes(agent).await,
            self.cancel_offered_channels(agent).await,
        ];
        results.into_iter().collect()
    }

    /// Ends the negotiations and votes that wait for an agent whose erasure has begun. The erasure
    /// ends the agent's tasks itself, and is resumed after a crash.
    pub(crate) async fn end_deals_of_erased(&self, agent: AgentId) -> Result<(), Refusal> {
        let results = [
            self.reject_all_negotiations(agent, ERASED_REASON).await,
            self.excuse_from_votes(agent).await,
        ];
        for refusal in results.into_iter().filter_map(Result::err) {
            // A damaged record causes this error, and must not prevent its own erasure. Its wait
            // ends at its deadline. In a real outage, the erasure's next step fails too.
            if refusal.code != ErrorCode::StoreUnavailable {
                return Err(refusal);
            }
            tracing::warn!(%refusal, "cannot end the deals of an agent that is being erased");
        }
        Ok(())
    }

    async fn cancel_orders(&self, provider: AgentId) -> Result<(), Refusal> {
        let filter = TaskFilter {
            provider: Some(provider),
            includes_blocked: true,
            ..TaskFilter::default()
        };
        Box::pin(self.cancel_open_tasks(provider, filter, departures::order_outcome)).await
    }

    /// Cancels the tasks for messages, offers and votes that have lost their handler. The
    /// transaction that cancels a message's task also returns the message to the mailbox.
    async fn cancel_handler_tasks(&self, agent: AgentId) -> Result<(), Refusal> {
        let filter = TaskFilter {
            client: Some(agent),
            ..TaskFilter::default()
        };
        Box::pin(self.cancel_open_tasks(agent, filter, departures::handler_task_outcome)).await?;

        // The agent may have registered the handler again just before a message returned.
        let now = self.context.environment.now();
        let store = &self.context.store;
        if_found(store.handle_waiting_messages(agent, now).await)?;
        self.queues.hints.agent_changed(agent);
        self.mailboxes.notify_new_messages(std::iter::once(agent));
        Ok(())
    }

    /// Ends each open task that matches `filter`, if `decide` returns an outcome for it.
    async fn cancel_open_tasks(
        &self,
        id: AgentId,
        filter: TaskFilter,
        decide: fn(&Agent, &Task) -> Option<TaskOutcome>,
    ) -> Result<(), Refusal> {
        let store = &self.context.store;
        // A task that starts in the meantime is found among the running tasks. A task that parks in
        // the meantime is found by the departure's next check.
        for status in [TaskStatus::Pending, TaskStatus::InProgress] {
            let filter = TaskFilter {
                status: Some(status),
                ..filter.clone()
            };

            let mut pages = Pages::new();
            while let Some(tasks) = pages.next(|page| store.tasks(filter.clone(), page)).await? {
                // The agent is read after its tasks, so that an order for a handler that has been
                // registered again is not judged by an older record.
                let Some(agent) = if_found(store.agent(id).await)? else {
                    return Ok(());
                };

                let mut cancellations = Vec::new();
                for task in &tasks {
                    if let Some(outcome) = decide(&agent, task) {
                        // Naming the provider spares a task that was just reassigned.
                        let provider = Some(task.provider);
                        cancellations
                            .push(self.completion.finish(task.id, outcome, None, provider));
                    }
                }
                join_all(cancellations)
                    .await
                    .into_iter()
                    .try_for_each(ignore_if_ended)?;
            }
        }

        Ok(())
    }

    async fn next_open_negotiations(
        &self,
        agent: AgentId,
        pages: &mut Pages,
    ) -> StoreResult<Option<Vec<Negotiation>>> {
        let filter = NegotiationFilter {
            agent: Some(agent),
            status: Some(NegotiationStatus::Open),
            ..NegotiationFilter::default()
        };
        pages
            .next(|page| self.negotiations.list(filter, page))
            .await
    }

    async fn reject_all_negotiations(&self, agent: AgentId, reason: &str) -> Result<(), Refusal> {
        let mut pages = Pages::new();
        while let Some(negotiations) = self.next_open_negotiations(agent, &mut pages).await? {
            for negotiation in &negotiations {
                self.reject(negotiation, agent, reason).await?;
            }
        }
        Ok(())
    }

    async fn reject_negotiations_of_removed_handlers(&self, seller: &Agent) -> Result<(), Refusal> {
        let mut pages = Pages::new();
        while let Some(negotiations) = self.next_open_negotiations(seller.id, &mut pages).await? {
            for negotiation in &negotiations {
                if !departures::has_left_negotiation(seller, negotiation) {
                    continue;
                }

                let buyer = if_found(self.context.store.agent(negotiation.client.agent).await)?;
                if buyer.is_some_and(|buyer| !seller.shares_owner_with(buyer.id, buyer.owner)) {
                    self.reject(negotiation, seller.id, HANDLER_REMOVED_REASON)
                        .await?;
                }
            }
        }
        Ok(())
    }

    async fn reject(
        &self,
        negotiation: &Negotiation,
        by: AgentId,
        reason: &str,
    ) -> Result<(), Refusal> {
        let reject = NegotiationCommand::Reject {
            by,
            reason: Some(reason.into()),
        };
        ignore_if_ended(Box::pin(self.negotiations.apply_command(negotiation.id, reject)).await)
    }

    async fn excuse_from_votes(&self, member: AgentId) -> Result<(), Refusal> {
        let store = &self.context.store;
        let mut pages = Pages::new();
        while let Some(teams) = pages.next(|page| store.teams_of(member, page)).await? {
            for team in &teams {
                ignore_if_ended(Box::pin(self.teams.excuse_departed_voters(team)).await)?;
            }
        }
        Ok(())
    }

    /// Cancels the payment channels that have not been accepted, which returns their deposits. An
    /// open channel stays, because the other agent can close it alone or dispute it.
    async fn cancel_offered_channels(&self, agent: AgentId) -> Result<(), Refusal> {
        let mut pages = Pages::new();
        while let Some(channels) = pages.next(|page| self.payments.list(agent, page)).await? {
            for channel in &channels {
                if channel.status == ChannelStatus::Pending {
                    let cancel = PaymentChannelAction::Cancel;
                    let cancellation = self.payments.perform_action(channel.id, agent, cancel);
                    ignore_if_ended(Box::pin(cancellation).await)?;
                }
            }
        }
        Ok(())
    }
}
