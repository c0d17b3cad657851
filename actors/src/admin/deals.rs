//! Reads what the console shows about deals: the agents' names, the tasks that an agreement has paid
//! for, and the money that has moved. A `user` of `None` stands for the operator, who sees everything.

use std::collections::HashMap;

use muster_protocol::admin::stored::TaskRow;
use muster_protocol::admin::{AgentRef, ListFilter, MoneyOverview};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::money::negotiation::Negotiation;
use muster_protocol::money::negotiation::agreement::Agreement;

use super::Admin;
use crate::ports::store::StoreResult;

/// An agreement can be used again after its task has failed, so it can have many tasks.
const AGREEMENT_TASKS_MAX: usize = 10;
const MONEY_PERIOD_MS: i64 = 24 * 3_600_000;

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
        let since = self.core.environment.now().plus_ms(-MONEY_PERIOD_MS);
        self.core.store.money_overview(user, since).await
    }
}
