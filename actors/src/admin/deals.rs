//! Reads what the console shows about deals: the agents' names, the tasks that an agreement has paid
//! for, and the money that has moved. A `user` of `None` stands for the operator, who sees everything.

use std::collections::HashMap;

use muster_protocol::admin::map::{Coverage, MapPeriod};
use muster_protocol::admin::stored::TaskRow;
use muster_protocol::admin::traffic::TrafficGraph;
use muster_protocol::admin::traffic::period::PeriodCount;
use muster_protocol::admin::{AgentRef, ListFilter, MoneyOverview};
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::money::ledger::Delta;
use muster_protocol::money::negotiation::Negotiation;
use muster_protocol::money::negotiation::agreement::Agreement;
use muster_store::StoreResult;

use super::Admin;

/// An agreement can be used again after its task has failed, so it can have many tasks.
const AGREEMENT_TASKS_MAX: usize = 10;
/// The most ledger entries that a request for the overview adds up itself.
const LEDGER_ENTRIES_MAX: usize = 2_000;

impl Admin {
    /// Returns a reference to each of these agents, with its name if the user may see that.
    pub async fn agent_refs(
        &self,
        ids: Vec<AgentId>,
        user: Option<UserId>,
    ) -> StoreResult<HashMap<AgentId, AgentRef>> {
        let names = self.agent_names(ids.clone(), user).await?;
        let mut agents = HashMap::new();
        for id in ids {
            let mut agent = AgentRef::from(id);
            self.fill_in_agent(&mut agent, &names);
            agents.insert(id, agent);
        }
        Ok(agents)
    }

    /// Returns the newest tasks of a negotiation that the user may see. These are the task that the
    /// negotiation was about, or the tasks that were created with its agreement.
    pub async fn negotiated_tasks(
        &self,
        negotiation: &Negotiation,
        agreement: Option<&Agreement>,
        user: Option<UserId>,
    ) -> StoreResult<Vec<TaskRow>> {
        let mut ids = match (negotiation.task, agreement) {
            (Some(task), _) => vec![task],
            (None, Some(agreement)) => {
                let _lock = self.lock_queries(user).await;
                self.core.store.agreement_tasks(agreement.id).await?
            }
            (None, None) => Vec::new(),
        };

        if ids.is_empty() {
            return Ok(Vec::new());
        }

        ids.truncate(AGREEMENT_TASKS_MAX);
        let filter = ListFilter {
            tasks: Some(ids),
            ..ListFilter::all(user)
        };
        let (tasks, _) = self.task_rows(filter).await?;
        Ok(tasks)
    }

    pub(super) async fn money_overview(&self, user: Option<UserId>) -> StoreResult<MoneyOverview> {
        let _lock = self.lock_queries(user).await;
        let store = &self.core.store;
        let now = self.core.environment.now();
        let from = now.plus_ms(-MapPeriod::DAY.duration_ms);

        let held = store.held_money(user).await?;
        let owned = match user {
            Some(user) => Some(store.user_agents(user).await?.all()),
            None => None,
        };

        // The map's count also reads every task and message, so only a busy ledger justifies it.
        let Some(payments) = store.payments_since(from, LEDGER_ENTRIES_MAX).await? else {
            let count = self
                .traffic_counts
                .latest(&self.core, MapPeriod::DAY)
                .await?;
            let count = count.read().await;
            return Ok(MoneyOverview {
                to: Some(count.to),
                ..sum_money(&count, owned.as_deref(), held)
            });
        };

        let mut graph = TrafficGraph::default();
        graph.count_all(&payments);
        let count = PeriodCount::new(MapPeriod::DAY, from..now, Coverage::Complete, graph);
        Ok(sum_money(&count, owned.as_deref(), held))
    }
}

/// Sums the payments from and to these agents. `None` stands for all agents.
fn sum_money(count: &PeriodCount, agents: Option<&[AgentId]>, held: Amount) -> MoneyOverview {
    let (sent, received) = count.traffic.sent_and_received(agents);
    let income = received.paid.saturating_sub(received.fees);
    let given_back = received.refunded.saturating_sub(received.fees_refunded);

    MoneyOverview {
        paid: sent.paid,
        refunded: sent.refunded,
        earned: Delta(income.micros() - given_back.micros()),
        from: count.from,
        to: None,
        coverage: count.coverage(),
        held,
    }
}
