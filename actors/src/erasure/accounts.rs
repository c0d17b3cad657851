//! Erases an agent, or a user with all their agents.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use muster_protocol::agents::capability::normalized;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::reports::analytics::AnalyticsInterval;
use muster_protocol::tasks::lifecycle::event::WorkerAction;
use muster_protocol::tasks::record::Task;
use muster_protocol::wire::topic::{event, team_member_topic, team_topic};
use muster_store::StoreResult;
use muster_store::types::{
    AccountId, AnalyticsQuery, ErasureSubject, FileSelection, PageRequest, TaskSelection,
};
use smol_str::SmolStr;

use super::tasks::{ErasureProgress, ignore_if_gone};
use super::{Erasure, unsettled_money_error};
use crate::runtime::pacing::Pacer;

/// The maximum number of accounts that are erased together.
const ACCOUNTS_MAX: usize = 100;
const ROWS_MAX: usize = 500;
/// How long an erasure waits for the other nodes to catch up. Each node stores its analytics and
/// checks for revoked credentials once a second, so the delay must be longer than that.
const CLUSTER_PROPAGATION_DELAY: Duration = Duration::from_millis(1_500);

impl Erasure {
    pub(super) async fn erase_accounts(
        &self,
        subject: &ErasureSubject,
        erased: &mut ErasureProgress,
    ) -> Result<(), Refusal> {
        let store = &self.core.store;
        let account_ids = store.accounts_of(subject.clone()).await?;
        let mut owner = None;
        for id in &account_ids {
            let notified = store.agent(AgentId::from_bytes(*id)).await.map(|agent| {
                owner = agent.owner;
                self.core
                    .agent_notifications
                    .status_changed(&Arc::new(agent));
            });
            ignore_if_gone(notified)?;

            let departures = &self.core.departures;
            Box::pin(departures.end_deals_of_erased(AgentId::from_bytes(*id))).await?;
        }

        for accounts in account_ids.chunks(ACCOUNTS_MAX) {
            self.end_open_tasks(accounts).await?;
            for id in accounts {
                let agent = AgentId::from_bytes(*id);
                self.core.messages.expire_mailbox(agent).await;
            }
        }

        // All of the accounts' own undos are cancelled by now, so only other agents' undos are awaited.
        for accounts in account_ids.chunks(ACCOUNTS_MAX) {
            self.erase_tasks(TaskSelection::OfClients(accounts.to_vec()), erased)
                .await?;
            if !erased.tasks_with_open_undos.is_empty() {
                return Ok(());
            }
        }

        if !self.core.cluster.is_alone() {
            tokio::time::sleep(CLUSTER_PROPAGATION_DELAY).await;
        }

        for accounts in account_ids.chunks(ACCOUNTS_MAX) {
            let clients = accounts.iter().copied().map(AgentId::from_bytes).collect();
            erased.files += self
                .core
                .files
                .erase(FileSelection::OfClients(accounts.to_vec()), clients)
                .await?;
            self.erase_rows(accounts).await?;
        }

        if let ErasureSubject::User(user) = subject {
            self.delete_apps(*user).await?;
        }

        // Find the classes of hosted agents that the account owns. For a user, this one query also
        // covers the classes of the user's agents, because those classes have already been
        // transferred to the user.
        let classes = store.classes_of(subject.account()).await?;
        let deletions = classes
            .into_iter()
            .map(|class| self.hosted.classes.delete(class));
        for result in join_all(deletions).await {
            ignore_if_gone(result)?;
        }

        for accounts in account_ids.chunks(ACCOUNTS_MAX) {
            self.erase_analytics(accounts, std::mem::take(&mut erased.capabilities))
                .await?;
            store.delete_accounts(accounts.to_vec()).await?.map_err(|money| {
                unsettled_money_error(
                    "the deletion is incomplete, because the account received money in \
                    the meantime. The account's content is already erased. Settle the money as follows",
                    &money,
                )
            })?;

            for id in accounts {
                self.core
                    .agent_notifications
                    .agent_deleted(AgentId::from_bytes(*id));
            }
        }

        self.core.quotas.schedule_recount(owner);
        Ok(())
    }

    async fn end_open_tasks(&self, accounts: &[AccountId]) -> Result<(), Refusal> {
        let mut pacer = Pacer::new(&self.core.environment);
        loop {
            let open = self.core.store.open_tasks_of(accounts.to_vec()).await?;
            if open.is_empty() {
                return Ok(());
            }
            let ended = pacer
                .run(join_all(
                    open.iter().map(|task| self.end_open_task(task, accounts)),
                ))
                .await;
            ended.into_iter().collect::<Result<(), _>>()?;
        }
    }

    /// Ends an erased account's involvement in an open task. Normally, the task is cancelled. The
    /// exception is a task that the account was running for someone else. If other agents may
    /// run that task, it returns to its queue.
    async fn end_open_task(&self, task: &Task, accounts: &[AccountId]) -> Result<(), Refusal> {
        if accounts.contains(task.client.as_bytes()) {
            return self.cancel(task.id, "its client was deleted").await;
        }

        let record = &task.queue;
        if record.options.policy.has_named_provider {
            return self.cancel(task.id, "its provider was deleted").await;
        }

        let release = WorkerAction::Release {
            delay_ms: None,
            message: None,
        };
        let released = self
            .core
            .queues
            .calls
            .call(task.provider.into(), task.id, Some(record.attempt), release)
            .await;

        if let Err(refusal) = released {
            // The account was disabled at the start of the erasure, so the queue may already have
            // taken the task away from the account's worker. The release then fails, which is
            // harmless. In that case the task has changed since it was read, so report the error
            // only if the task is unchanged.
            let current = self.core.store.task_without_input(task.id).await?;
            if current.updated_at == task.updated_at {
                return Err(refusal);
            }
        }
        Ok(())
    }

    async fn erase_rows(&self, accounts: &[AccountId]) -> StoreResult<()> {
        let store = &self.core.store;
        let mut pacer = Pacer::new(&self.core.environment);
        loop {
            let removed = pacer.run(store.leave_teams(accounts.to_vec())).await?;
            if removed.is_empty() {
                break;
            }

            for (team, member) in removed {
                let payload = Json::from_value(&serde_json::json!({ "agent_id": member }));
                self.core
                    .pubsub
                    .publish(&team_topic(team), event::MEMBER_REMOVED, payload);
                self.core
                    .pubsub
                    .close_subscribers(&team_member_topic(team, member));
                self.core.queues.hints.agent_changed(member);
            }
        }

        while pacer
            .run(store.erase_account_rows(accounts.to_vec()))
            .await?
        {}

        for account in accounts {
            store.erase_references(*account).await?;
        }
        Ok(())
    }

    async fn delete_apps(&self, user: UserId) -> Result<(), Refusal> {
        let store = &self.core.store;
        let first_page = PageRequest {
            limit: 1,
            after: None,
        };
        while let Some(app) = store.apps(Some(user), first_page).await?.items.pop() {
            ignore_if_gone(self.realtime.apps.delete(app.id).await)?;
        }

        // Deleting an app only marks its channels' history as expired, so purge that history now.
        let now = self.core.environment.now();
        let mut pacer = Pacer::new(&self.core.environment);
        while pacer.run(store.purge_channels(now, ROWS_MAX)).await? > 0 {}
        Ok(())
    }

    /// Erases the accounts' analytics. The totals over all agents are retained. A capability's name
    /// is removed from those totals if no remaining agent offers the capability.
    async fn erase_analytics(
        &self,
        accounts: &[AccountId],
        mut capabilities: BTreeSet<SmolStr>,
    ) -> StoreResult<()> {
        self.core.analytics.flush().await?;
        let analytics_store = self.core.analytics.store();
        let agents: Vec<AgentId> = accounts.iter().copied().map(AgentId::from_bytes).collect();
        let query = AnalyticsQuery {
            agents: agents.clone(),
            interval: AnalyticsInterval::Day,
            from: Timestamp::default(),
        };
        capabilities.extend(
            analytics_store
                .analytics_by_capability(query)
                .await?
                .into_iter()
                .map(|(name, _)| name.into()),
        );

        let mut unused = Vec::new();
        for capability in capabilities {
            if !self
                .core
                .store
                .is_capability_offered(normalized(&capability))
                .await?
            {
                unused.push(capability);
            }
        }
        analytics_store.erase_analytics(agents, unused).await
    }
}
