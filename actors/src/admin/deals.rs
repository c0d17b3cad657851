//! Reads what the console shows about deals: the agents' names, the tasks that an agreement has paid
//! for, and the money that has moved. A `user` of `None` stands for the operator, who sees everything.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::admin::map::{Coverage, MapPeriod};
use muster_protocol::admin::stored::TaskRow;
use muster_protocol::admin::traffic::TrafficGraph;
use muster_protocol::admin::{AgentRef, ListFilter, MoneyOverview};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::money::ledger::Delta;
use muster_protocol::money::negotiation::Negotiation;
use muster_protocol::money::negotiation::agreement::Agreement;

use super::Admin;
use super::traffic_counts::TrafficCount;
use crate::ports::store::StoreResult;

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
        let ids = match (negotiation.task, agreement) {
            (Some(task), _) => vec![task],
            (None, Some(agreement)) => {
                let _lock = self.lock_queries(user).await;
                self.core.store.agreement_tasks(agreement.clone()).await?
            }
            (None, None) => Vec::new(),
        };

        let mut tasks = Vec::new();
        for id in ids.into_iter().take(AGREEMENT_TASKS_MAX) {
            let filter = ListFilter {
                text: Some(id.to_string()),
                ..ListFilter::all(user)
            };
            let (rows, _) = self.task_rows(filter).await?;
            tasks.extend(rows.into_iter().find(|row| row.id == id));
        }
        Ok(tasks)
    }

    pub(super) async fn money_overview(&self, user: Option<UserId>) -> StoreResult<MoneyOverview> {
        let _lock = self.lock_queries(user).await;
        let store = &self.core.store;
        let now = self.core.environment.now();
        let from = now.plus_ms(-MapPeriod::DAY.duration_ms);

        // The map's count also reads every task and message, so only a busy ledger justifies it.
        let payments = store.payments_since(from, LEDGER_ENTRIES_MAX).await?;
        let is_current = payments.is_some();
        let count = if let Some(payments) = payments {
            let mut graph = TrafficGraph::default();
            for payment in &payments {
                graph.count(payment);
            }
            Arc::new(TrafficCount {
                from,
                to: now,
                coverage: Coverage::Complete,
                traffic: graph.rank(),
            })
        } else {
            self.traffic_counts
                .latest(&self.core, MapPeriod::DAY)
                .await?
        };

        let mut owned: Option<Vec<AgentId>> = None;
        if let Some(user) = user {
            let ids = store.owned_ids(user).await?;
            owned = Some(ids.into_iter().map(AgentId::from_bytes).collect());
        }
        let (sent, received) = count.traffic.sent_and_received(owned.as_deref());
        let income = received.paid.saturating_sub(received.fees);
        let given_back = received.refunded.saturating_sub(received.fees_refunded);

        Ok(MoneyOverview {
            paid: sent.paid,
            refunded: sent.refunded,
            earned: Delta(income.micros() - given_back.micros()),
            from: count.from,
            to: (!is_current).then_some(count.to),
            coverage: count.coverage,
            held: store.held_money(user).await?,
        })
    }
}
