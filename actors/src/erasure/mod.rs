//! Erases tasks, end users, agents and users.
//!
//! The first transaction of an erasure records the erasure in the store, and revokes the
//! credentials of the affected accounts. Every later step can safely be repeated, so any node can
//! finish an interrupted erasure.
//!
//! A journal may still contain erased chunks. To remove them, the SQLite store compacts its journal
//! and empties its write-ahead log after an erasure. The PostgreSQL store instead overwrites a
//! stream's journal entries when it deletes the stream.

mod accounts;
mod tasks;

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, ConversationId, TaskId};
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::tasks::cleanups::progress::check_no_pending_cleanups;
use muster_store::types::{
    ErasureSubject, FileSelection, IdentifyingRecord, ScheduleSelection, TaskSelection,
    UnattributedData, UnsettledFunds,
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::tasks::ErasureProgress;
use crate::hosted::HostedAgents;
use crate::realtime::Realtime;
use crate::services::Core;

/// How long a request waits for its erasure to finish. This is shorter than the usual timeouts of
/// proxies and clients.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// How long the erasure of an account searches for sellers. An account may have millions of tasks,
/// and its erasure must not depend on reading them all first.
const SELLER_SEARCH_MAX: Duration = Duration::from_secs(5);
/// The maximum number of erasures that a node runs at once.
const RUNNING_MAX: usize = 8;

const MUST_SETTLE_FIRST: &str =
    "the account cannot be deleted until its money is settled. Take the following steps";

/// How much an erasure has deleted. Files that were deleted together with their tasks may be
/// missing from the count.
#[derive(Clone)]
pub struct ErasedCounts {
    pub tasks: usize,
    pub files: usize,
    /// Schedules are counted only when an end user is erased.
    pub schedules: usize,
    /// Some cleanups of the erased tasks that have not completed. They are listed only when an end
    /// user is erased.
    pub remaining_cleanups: Vec<TaskId>,
}

/// What is known about an erasure when its request returns.
#[derive(Default)]
pub struct ErasureReport {
    /// This is `None` if the erasure takes too long or waits for an undo. It then continues in the
    /// background.
    pub counts: Option<ErasedCounts>,
    /// Some agents of other owners that have created children of the tasks, and some agents that have
    /// handled an erased agent's messages. This is `None` if the search did not finish.
    pub sellers: Option<Vec<AgentId>>,
    /// This is empty unless an end user is erased.
    pub unattributed: UnattributedData,
    /// Identifies an erased end user in a backup.
    pub identifying_record: Option<IdentifyingRecord>,
}

/// What may still have a copy of the erased data. Each list has a limited length.
#[derive(Clone, Debug, Default)]
pub struct ErasureRemainders {
    /// The tasks that retries link to the erased task.
    pub copies: Vec<TaskId>,
    /// The cleanups of the erased tasks that have not completed.
    pub cleanups: Vec<TaskId>,
    /// The other owners' agents that have created children of the erased tasks.
    pub sellers: Vec<AgentId>,
    /// How many schedules were deleted, because the task was the only turn of their conversation.
    pub schedules_deleted: usize,
}

/// Yields `None` if the erasure waits for an undo, and so stays pending.
type RunningErasure = Shared<BoxFuture<'static, Result<Option<ErasedCounts>, Refusal>>>;

pub struct Erasure {
    core: Arc<Core>,
    realtime: Arc<Realtime>,
    hosted: Arc<HostedAgents>,
    running: Mutex<HashMap<ErasureSubject, RunningErasure>>,
    permits: Semaphore,
}

/// Builds an `erasure_blocked` error that lists the steps needed to settle an account's money.
fn unsettled_money_error(reason: &str, unsettled: &UnsettledFunds) -> Refusal {
    let UnsettledFunds {
        balances,
        escrow,
        awaited_payments,
        payment_channels,
    } = unsettled;

    let mut steps = Vec::new();
    for (task, amount) in escrow {
        steps.push(format!("end task {task}, which holds {amount} in escrow"));
    }
    for (task, amount) in awaited_payments {
        steps.push(format!(
            "refund task {task}, or wait until the review or dispute of its payment of {amount} has ended"
        ));
    }
    for channel in payment_channels {
        steps.push(format!("close payment channel {channel}"));
    }
    for (id, amount) in balances {
        steps.push(format!(
            "debit or transfer the balance of {amount} in account {id}"
        ));
    }

    Refusal::with_message(
        ErrorCode::ErasureBlocked,
        format!("{reason}: {}", steps.join("; ")),
    )
    .with_detail("balances", balances)
    .with_detail("escrow", escrow)
    .with_detail("awaited_payments", awaited_payments)
    .with_detail("payment_channels", payment_channels)
}

/// Logs who keeps copies of erased data. A repeated request cannot find these agents again, so the
/// list must survive a lost response. `id` says what was erased, and must not name an end user.
pub fn log_remaining_copies(id: &dyn Display, agents: &[AgentId]) {
    if agents.is_empty() {
        return;
    }

    let agents: Vec<String> = agents.iter().map(AgentId::to_string).collect();
    tracing::warn!(
        %id,
        agents = agents.join(","),
        "these agents keep tasks that may contain erased data. Ask their owners to erase those tasks"
    );
}

impl Erasure {
    pub(crate) fn new(
        core: &Arc<Core>,
        realtime: &Arc<Realtime>,
        hosted: &Arc<HostedAgents>,
    ) -> Arc<Self> {
        Arc::new(Self {
            core: core.clone(),
            realtime: realtime.clone(),
            hosted: hosted.clone(),
            running: Mutex::default(),
            permits: Semaphore::new(RUNNING_MAX),
        })
    }

    /// Erases an end user, an agent or a user. `usage_tags` names the tags to remove from an end
    /// user's usage totals.
    pub async fn erase(
        self: &Arc<Self>,
        subject: ErasureSubject,
        usage_tags: Vec<String>,
    ) -> Result<ErasureReport, Refusal> {
        // Much of the report is found through the tasks, so read it first.
        let report = if let ErasureSubject::EndUser(client, name) = &subject {
            let selection = TaskSelection::OfEndUser(*client, name.clone());
            self.require_settled(selection.clone()).await?;
            self.require_undos_finished(selection).await?;
            Box::pin(self.report_on_end_user(*client, name)).await?
        } else {
            Box::pin(self.report_on_account(&subject)).await?
        };

        let begun = self
            .core
            .store
            .begin_erasure(subject.clone(), usage_tags, self.core.environment.now())
            .await?;
        let revoked =
            begun.map_err(|unsettled| unsettled_money_error(MUST_SETTLE_FIRST, &unsettled))?;

        let account: &(dyn Display + Sync) = match &subject {
            ErasureSubject::User(user) => user,
            ErasureSubject::Agent(agent) | ErasureSubject::EndUser(agent, _) => agent,
        };
        log_remaining_copies(account, report.sellers.as_deref().unwrap_or_default());

        self.core
            .agent_notifications
            .credentials_revoked(&revoked, "account deleted");
        let counts = tokio::time::timeout(WAIT_MAX, self.start(subject))
            .await
            .ok()
            .transpose()?
            .flatten();

        Ok(ErasureReport { counts, ..report })
    }

    async fn report_on_end_user(
        &self,
        client: AgentId,
        name: &str,
    ) -> Result<ErasureReport, Refusal> {
        let store = &self.core.store;
        let selection = TaskSelection::OfEndUser(client, name.to_owned());
        let sellers = store.sellers_with_children(selection).await?;
        let unattributed = store.unattributed_data(client, name.to_owned()).await?;
        let end_user = ConversationOwner {
            client,
            external_client: Some(name.to_owned()),
        };
        let identifying_record = store.record_of_end_user(end_user).await?;

        Ok(ErasureReport {
            counts: None,
            sellers: Some(sellers),
            unattributed,
            identifying_record,
        })
    }

    async fn report_on_account(&self, subject: &ErasureSubject) -> Result<ErasureReport, Refusal> {
        let store = &self.core.store;
        let accounts = store.accounts_of(subject.clone()).await?;

        // An account that cannot be erased must not be able to start the long search again and again.
        if let Some(unsettled) = store.unsettled_money(accounts.clone()).await? {
            return Err(unsettled_money_error(MUST_SETTLE_FIRST, &unsettled));
        }
        check_no_pending_cleanups(&store.pending_cleanups_of(accounts.clone()).await?)?;

        let search = store.sellers_with_children(TaskSelection::OfClients(accounts));
        let result = tokio::time::timeout(SELLER_SEARCH_MAX, search).await;

        Ok(ErasureReport {
            sellers: result.ok().and_then(Result::ok),
            ..ErasureReport::default()
        })
    }

    /// Returns a conversation's first turn, which identifies the conversation in a backup.
    pub async fn oldest_turn(
        &self,
        conversation: ConversationId,
    ) -> Result<Option<TaskId>, Refusal> {
        Ok(self.core.store.oldest_turn(conversation).await?)
    }

    /// Returns some agents of other owners whose child tasks would outlive a conversation's deletion.
    pub async fn sellers_in(&self, conversation: ConversationId) -> Result<Vec<AgentId>, Refusal> {
        Ok(self
            .core
            .store
            .sellers_in_conversation(conversation)
            .await?)
    }

    /// Finishes the erasures that were interrupted by an error, an open undo or the loss of a node.
    pub async fn resume(self: &Arc<Self>) -> Result<(), Refusal> {
        let pending = self.core.store.pending_erasures().await?;
        futures_util::future::join_all(pending.into_iter().map(|subject| self.start(subject)))
            .await
            .into_iter()
            .try_for_each(|result| result.map(drop))
    }

    /// Starts an erasure in the background, or joins the running erasure of the same subject.
    fn start(self: &Arc<Self>, subject: ErasureSubject) -> RunningErasure {
        let erasure = self.clone();
        let mut running = self.running.lock();
        let started = running.entry(subject.clone()).or_insert_with(|| {
            let task = muster_platform::spawn(async move {
                let result = std::panic::AssertUnwindSafe(Box::pin(erasure.run(&subject)))
                    .catch_unwind()
                    .await;
                erasure.running.lock().remove(&subject);
                result.ok()
            });
            task.map(|result| {
                result
                    .ok()
                    .flatten()
                    .unwrap_or_else(|| Err(ErrorCode::Internal.into()))
            })
            .boxed()
            .shared()
        });
        started.clone()
    }

    async fn run(&self, subject: &ErasureSubject) -> Result<Option<ErasedCounts>, Refusal> {
        let _permit = self.permits.acquire().await;
        let mut erased = ErasureProgress::default();
        let mut schedules = 0;
        let mut remaining_cleanups = Vec::new();
        match subject {
            ErasureSubject::EndUser(client, name) => {
                let owner = ConversationOwner {
                    client: *client,
                    external_client: Some(name.clone()),
                };
                let delete_schedules = || {
                    self.core.store.delete_schedules(
                        ScheduleSelection::OfOwner(owner.clone()),
                        self.core.environment.now(),
                    )
                };
                schedules = delete_schedules().await?;

                // Repeat until nothing is left, because a schedule can start a task, and an open
                // task can create a schedule.
                let selection = TaskSelection::OfEndUser(*client, name.clone());
                loop {
                    self.erase_tasks(selection.clone(), &mut erased).await?;
                    if !erased.tasks_with_open_undos.is_empty() {
                        return Ok(None);
                    }
                    if delete_schedules().await? == 0 {
                        break;
                    }
                }

                erased.files = self
                    .core
                    .files
                    .erase(FileSelection::OfEndUser(owner), vec![*client])
                    .await?;
                remaining_cleanups = self.unfinished_cleanups(*client, &erased).await?;
            }
            ErasureSubject::User(_) | ErasureSubject::Agent(_) => {
                Box::pin(self.erase_accounts(subject, &mut erased)).await?;
                if !erased.tasks_with_open_undos.is_empty() {
                    return Ok(None);
                }
            }
        }

        self.core.store.end_erasure(subject.clone()).await?;
        self.core.journals.clear().await?;
        Ok(Some(ErasedCounts {
            tasks: erased.tasks,
            files: erased.files,
            schedules,
            remaining_cleanups,
        }))
    }
}
