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
use muster_protocol::reports::analytics::Interval;
use muster_protocol::tasks::lifecycle::event::Act;
use muster_protocol::tasks::record::Task;
use muster_protocol::wire::topic::{event, team_member_topic, team_topic};
use smol_str::SmolStr;

use super::tasks::{Erased, unless_gone};
use super::{Erasure, blocked};
use crate::ports::store::erasure::{AccountId, Subject, TaskSelection};
use crate::ports::store::figures::Query;
use crate::ports::store::files::FileSelection;
use crate::ports::store::{PageRequest, StoreResult};
use crate::runtime::pacing::Pacer;

/// Accounts that are erased together.
const ACCOUNTS_MAX: usize = 100;
const ROWS_MAX: usize = 500;
/// Other nodes store their figures and look for revocations once a second.
const NOTICED_WITHIN: Duration = Duration::from_millis(1_500);

impl Erasure {
    pub(super) async fn erase_accounts(
        &self,
        subject: &Subject,
        erased: &mut Erased,
    ) -> Result<(), Refusal> {
        let store = &self.core.store;
        let all = store.accounts_of(subject.clone()).await?;
        let mut owner = None;
        for id in &all {
            let notified = store.agent(AgentId::from_bytes(*id)).await.map(|agent| {
                owner = agent.owner;
                self.core.notices.status_changed(&Arc::new(agent));
            });
            unless_gone(notified)?;
        }

        for accounts in all.chunks(ACCOUNTS_MAX) {
            self.end_open_tasks(accounts).await?;
            self.erase_tasks(TaskSelection::OfClients(accounts.to_vec()), erased)
                .await?;
        }

        if !self.core.cluster.is_alone() {
            tokio::time::sleep(NOTICED_WITHIN).await;
        }

        for accounts in all.chunks(ACCOUNTS_MAX) {
            let clients = accounts.iter().copied().map(AgentId::from_bytes).collect();
            erased.files += self
                .core
                .files
                .erase(FileSelection::OfClients(accounts.to_vec()), clients)
                .await?;
            self.erase_rows(accounts).await?;
        }

        if let Subject::User(user) = subject {
            self.delete_apps(*user).await?;
        }

        // The classes of a user's agents have become the user's.
        let classes = store.classes_of(subject.account()).await?;
        join_all(
            classes
                .into_iter()
                .map(|class| self.hosted.classes.delete(class)),
        )
        .await
        .into_iter()
        .try_for_each(unless_gone)?;

        for accounts in all.chunks(ACCOUNTS_MAX) {
            self.erase_figures(accounts, std::mem::take(&mut erased.capabilities))
                .await?;
            store.delete_accounts(accounts.to_vec()).await?.map_err(|money| {
                blocked(
                    "the deletion is incomplete, because the account received money in \
                    the meantime. The account's content is already erased. Settle the money as follows",
                    &money,
                )
            })?;

            accounts
                .iter()
                .for_each(|id| self.core.notices.deleted(AgentId::from_bytes(*id)));
        }

        self.core.quotas.changed(owner);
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

    /// Another client's task goes back to its queue if other agents may take it.
    async fn end_open_task(&self, task: &Task, accounts: &[AccountId]) -> Result<(), Refusal> {
        if accounts.contains(task.client.as_bytes()) {
            return self.cancel(task.id, "its client was deleted").await;
        }

        let Some(record) = task
            .queue
            .as_ref()
            .filter(|record| !record.terms.policy.is_named)
        else {
            return self.cancel(task.id, "its provider was deleted").await;
        };

        let release = Act::Release {
            delay_ms: None,
            message: None,
        };
        let released = self
            .core
            .queues
            .calls
            .call(task.provider.into(), task.id, Some(record.attempt), release)
            .await;

        match released {
            // The ban may have ended the claim first.
            Err(refusal)
                if self
                    .core
                    .store
                    .task_without_input(task.id)
                    .await?
                    .updated_at
                    == task.updated_at =>
            {
                Err(refusal)
            }
            _ => Ok(()),
        }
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
                let payload = Json::of(&serde_json::json!({ "agent_id": member }));
                self.core
                    .pubsub
                    .publish(&team_topic(team), event::MEMBER_REMOVED, payload);
                self.core.pubsub.dismiss(&team_member_topic(team, member));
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
        while let Some(app) = store
            .apps(
                Some(user),
                PageRequest {
                    limit: 1,
                    after: None,
                },
            )
            .await?
            .items
            .pop()
        {
            unless_gone(self.realtime.apps.delete(app.id).await)?;
        }

        // Deleting an app only marks its channels' history as expired, so purge that history now.
        let now = self.core.environment.now();
        let mut pacer = Pacer::new(&self.core.environment);
        while pacer.run(store.purge_channels(now, ROWS_MAX)).await? > 0 {}
        Ok(())
    }

    /// The totals over all agents stay, but no longer name the capabilities that nobody else has.
    async fn erase_figures(
        &self,
        accounts: &[AccountId],
        mut capabilities: BTreeSet<SmolStr>,
    ) -> StoreResult<()> {
        self.core.analytics.flush().await?;
        let figures = self.core.analytics.store();
        let agents: Vec<AgentId> = accounts.iter().copied().map(AgentId::from_bytes).collect();
        let own = Query {
            agents: agents.clone(),
            interval: Interval::Day,
            from: Timestamp::default(),
        };
        capabilities.extend(
            figures
                .figures_by_capability(own)
                .await?
                .into_iter()
                .map(|(name, _)| name.into()),
        );

        let mut unused = Vec::new();
        for capability in capabilities {
            if !self.core.store.is_offered(normalized(&capability)).await? {
                unused.push(capability);
            }
        }
        figures.erase_figures(agents, unused).await
    }
}
