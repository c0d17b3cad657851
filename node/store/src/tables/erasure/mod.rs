//! Deletes tasks, agents and users, with all data that belongs to them.
//!
//! Each transaction is small and can safely be repeated. The task's or account's own row is deleted
//! last, so an interrupted erasure can be resumed.

mod accounts;
pub(super) mod content;
pub(super) mod former_owners;
mod ledger;
pub(super) mod pending;
mod reports;
mod selection;
pub(super) mod tasks;
mod teams;
pub(super) mod undos;

use muster_protocol::base::ids::{AgentId, ConversationId, CredentialId, TaskId, TeamId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::tasks::record::Task;

use super::tasks::retries;
use crate::sql::{Value, transaction, values};
use crate::types::{
    AccountId, ErasureSubject, ExpiredTasks, ExpiryCursor, IdentifyingRecord, TaskErasureStep,
    TaskSelection, UnattributedData, UnsettledFunds,
};
use crate::{Backend, Store, StoreResult};

/// The maximum number of rows that one transaction changes.
const ROWS_MAX: usize = 200;
/// The minimum number of expired tasks that one transaction handles on PostgreSQL. Large
/// transactions are better there, because they do not block other writes, and each statement costs
/// a round trip.
const POSTGRES_TASKS_MIN: usize = 256;

/// Each of these methods does a small part of the work, and is safe to repeat.
impl Store {
    /// Deletes the next page of expired tasks, except conversation turns. If `limit` is small,
    /// PostgreSQL may delete more tasks than that. Returns `None` if there are no expired tasks
    /// after the cursor. Remembers the idempotency keys that are still in force at `now`, so that a
    /// task that reuses one is rejected.
    pub async fn expire_tasks(
        &self,
        ended_before: Timestamp,
        after: ExpiryCursor,
        limit: usize,
        now: Timestamp,
    ) -> StoreResult<Option<ExpiredTasks>> {
        let limit = if matches!(self.database, Backend::Postgres(_)) {
            limit.max(POSTGRES_TASKS_MIN)
        } else {
            limit
        };
        let expired_tasks = self
            .read(transaction!(|sql| tasks::find_expired_tasks(
                sql,
                ended_before,
                after,
                limit
            )
            .await))
            .await?;

        let Some(last_cursor) = expired_tasks.last().map(|task| task.cursor) else {
            return Ok(None);
        };

        let mut deletable = Vec::new();
        for task in &expired_tasks {
            if task.is_deletable {
                let (_, task_id) = task.cursor;
                deletable.push(task_id);
            }
        }

        let has_spared = deletable.len() < expired_tasks.len();
        if deletable.is_empty() {
            return Ok(Some(ExpiredTasks {
                deleted: Vec::new(),
                has_skipped_tasks: has_spared,
                next: last_cursor,
            }));
        }

        let (deleted, deleted_all) = self
            .write(transaction!(|sql| tasks::delete_unlocked(
                sql, &deletable, now
            )
            .await))
            .await?;
        Ok(Some(ExpiredTasks {
            deleted,
            has_skipped_tasks: has_spared,
            next: if deleted_all { last_cursor } else { after },
        }))
    }

    /// Returns the open tasks among a task, its ancestors and its descendants.
    pub async fn open_relatives(&self, task: TaskId) -> StoreResult<Vec<TaskId>> {
        self.read(transaction!(|sql| tasks::open_relatives(sql, task).await))
            .await
    }

    /// Returns some of a task's retries, of the tasks that it retries, and of their other retries.
    pub async fn tasks_linked_by_retries(&self, task: TaskId) -> StoreResult<Vec<TaskId>> {
        self.read(transaction!(|sql| retries::linked_tasks(sql, task).await))
            .await
    }

    /// Returns some of the tasks with an open dispute that erasing this selection would delete.
    pub async fn disputed_tasks_in(&self, selection: TaskSelection) -> StoreResult<Vec<TaskId>> {
        self.read(transaction!(|sql| ledger::find_disputed_tasks(
            sql, &selection
        )
        .await))
            .await
    }

    /// Returns some of the other owners' agents whose child tasks would outlive the erasure of this
    /// selection. For whole accounts, it also returns the agents whose handlers got their messages.
    pub async fn sellers_with_children(
        &self,
        selection: TaskSelection,
    ) -> StoreResult<Vec<AgentId>> {
        let reads_whole_history = matches!(selection, TaskSelection::OfClients(_));
        let find = transaction!(|sql| reports::sellers_of_selection(sql, &selection).await);
        if reads_whole_history {
            self.read_scan(find).await
        } else {
            self.read(find).await
        }
    }

    /// Like [`Self::sellers_with_children`], for the turns of a conversation.
    pub async fn sellers_in_conversation(&self, id: ConversationId) -> StoreResult<Vec<AgentId>> {
        let find = transaction!(|sql| reports::sellers_of_conversation(sql, id).await);
        self.read(find).await
    }

    /// Returns some of the tasks that erasing this selection would delete, and whose payment is in
    /// review.
    pub async fn reviewed_tasks_in(&self, selection: TaskSelection) -> StoreResult<Vec<TaskId>> {
        let find = transaction!(|sql| ledger::find_tasks_in_review(sql, &selection).await);
        self.read(find).await
    }

    /// Returns some of the tasks that erasing this selection would delete, and that an unfinished
    /// undo or a waiting retry still needs.
    pub async fn tasks_needed_by_undos(
        &self,
        selection: TaskSelection,
    ) -> StoreResult<Vec<TaskId>> {
        let find = transaction!(|sql| undos::needed_in_selection(sql, &selection).await);
        self.read(find).await
    }

    /// Like [`Self::tasks_needed_by_undos`], for the turns of a conversation and their descendants.
    pub async fn turns_needed_by_undos(&self, id: ConversationId) -> StoreResult<Vec<TaskId>> {
        let find = transaction!(|sql| undos::needed_in_conversation(sql, id).await);
        self.read(find).await
    }

    /// Returns some of the open tasks in which these accounts have registered a cleanup, and some of
    /// their open cleanup tasks.
    pub async fn pending_cleanups_of(&self, accounts: Vec<AccountId>) -> StoreResult<Vec<TaskId>> {
        let find = transaction!(|sql| undos::pending_cleanups_of(sql, &accounts).await);
        self.read_scan(find).await
    }

    /// Returns the money that keeps these accounts from being erased, if there is any.
    pub async fn unsettled_money(
        &self,
        accounts: Vec<AccountId>,
    ) -> StoreResult<Option<UnsettledFunds>> {
        let find = transaction!(|sql| ledger::find_unsettled_money(sql, &accounts).await);
        self.read(find).await
    }

    /// Searches the data of the owner of the end user's agent.
    pub async fn unattributed_data(
        &self,
        client: AgentId,
        name: String,
    ) -> StoreResult<UnattributedData> {
        let find = transaction!(|sql| reports::unattributed_data(sql, client, &name).await);
        self.read(find).await
    }

    pub async fn record_of_end_user(
        &self,
        end_user: ConversationOwner,
    ) -> StoreResult<Option<IdentifyingRecord>> {
        let find = transaction!(|sql| reports::record_of_end_user(sql, &end_user).await);
        self.read(find).await
    }

    pub async fn oldest_turn(&self, conversation: ConversationId) -> StoreResult<Option<TaskId>> {
        let find = transaction!(|sql| reports::oldest_turn(sql, conversation).await);
        self.read(find).await
    }

    /// Returns the newest cleanups that still have their content although their task was erased,
    /// without their inputs. Only the cleanups of this agent's owner are returned.
    pub async fn unfinished_orphaned_cleanups(&self, agent: AgentId) -> StoreResult<Vec<Task>> {
        self.read(transaction!(
            |sql| content::unfinished_cleanups(sql, agent).await
        ))
        .await
    }

    /// Erases some of the selected tasks. Returns `None` when none is left.
    pub async fn erase_tasks(
        &self,
        selection: TaskSelection,
    ) -> StoreResult<Option<TaskErasureStep>> {
        self.write(transaction!(
            |sql| tasks::erase_next_tasks(sql, &selection).await
        ))
        .await
    }

    /// Erases the content of some completed cleanups whose own task was erased. Returns their ids.
    pub async fn erase_finished_cleanups(&self) -> StoreResult<Vec<TaskId>> {
        let finished = self
            .read(transaction!(|sql| content::finished_cleanups(sql).await))
            .await?;
        if !finished.is_empty() {
            let ids = finished.clone();
            self.write(transaction!(|sql| content::erase_cleanups(sql, &ids).await))
                .await?;
        }
        Ok(finished)
    }

    /// Records an erasure, bans its agents and revokes its credentials. Returns the revoked
    /// credentials.
    pub async fn begin_erasure(
        &self,
        subject: ErasureSubject,
        usage_tags: Vec<String>,
        now: Timestamp,
    ) -> StoreResult<Result<Vec<CredentialId>, UnsettledFunds>> {
        self.write(transaction!(|sql| pending::begin(
            sql,
            &subject,
            &usage_tags,
            now
        )
        .await))
            .await
    }

    pub async fn pending_erasures(&self) -> StoreResult<Vec<ErasureSubject>> {
        self.read(transaction!(|sql| pending::list(sql).await))
            .await
    }

    pub async fn end_erasure(&self, subject: ErasureSubject) -> StoreResult<()> {
        self.write(transaction!(|sql| pending::end(sql, &subject).await))
            .await
    }

    /// Returns the accounts to erase. A user is listed after the user's agents.
    pub async fn accounts_of(&self, subject: ErasureSubject) -> StoreResult<Vec<AccountId>> {
        self.read(transaction!(|sql| pending::accounts_to_erase(
            sql, &subject
        )
        .await))
            .await
    }

    /// Returns some of the open tasks that these accounts have submitted or are working on, without
    /// their inputs.
    pub async fn open_tasks_of(&self, accounts: Vec<AccountId>) -> StoreResult<Vec<Task>> {
        self.read(transaction!(
            |sql| accounts::open_tasks(sql, &accounts).await
        ))
        .await
    }

    /// Removes these accounts from some of their teams, and returns the removed memberships. The
    /// result is empty when none is left.
    pub async fn leave_teams(
        &self,
        accounts: Vec<AccountId>,
    ) -> StoreResult<Vec<(TeamId, AgentId)>> {
        self.write(transaction!(
            |sql| teams::leave_next_team(sql, &accounts).await
        ))
        .await
    }

    /// Deletes some of these accounts' remaining rows. Returns whether more may be left.
    pub async fn erase_account_rows(&self, accounts: Vec<AccountId>) -> StoreResult<bool> {
        self.write(transaction!(|sql| accounts::erase_next_rows(
            sql, &accounts
        )
        .await))
            .await
    }

    /// Removes the `reference` texts, which users have written, from an account's ledger entries.
    /// Removes the free text (the `reference`) from the account's ledger entries.
    pub async fn erase_references(&self, account: AccountId) -> StoreResult<()> {
        let mut after = [0; 16];
        loop {
            let entries = self
                .read(transaction!(|sql| ledger::entries_after(
                    sql, account, after
                )
                .await))
                .await?;
            let Some(last) = entries.last() else {
                return Ok(());
            };

            after = *last.as_bytes();
            self.write(transaction!(
                |sql| ledger::erase_references(sql, &entries).await
            ))
            .await?;
        }
    }

    /// Returns whether any agent lists this capability.
    pub async fn is_capability_offered(&self, normalized_capability: String) -> StoreResult<bool> {
        const OFFERED: &str = "SELECT 1 FROM agent_capabilities WHERE folded = ?1 LIMIT 1";
        self.read(transaction!(|sql| sql
            .exists(OFFERED, &values![&normalized_capability])
            .await))
            .await
    }

    /// Deletes these accounts. Call this only when no other row refers to them.
    pub async fn delete_accounts(
        &self,
        accounts: Vec<AccountId>,
    ) -> StoreResult<Result<(), UnsettledFunds>> {
        self.write(transaction!(|sql| accounts::delete(sql, &accounts).await))
            .await
    }

    /// Empties SQLite's journals, which may contain copies of deleted rows.
    /// Clears the embedded store's write-ahead files, which may still contain erased data.
    pub async fn clear_journals(&self) -> StoreResult<()> {
        match &self.database {
            Backend::Embedded(database) => database.clear_journals().await,
            Backend::Postgres(_) => Ok(()),
        }
    }

    /// Returns a small amount of SQLite's unused space to the file system. Returns `false` if there
    /// was no unused space.
    pub async fn shrink(&self) -> StoreResult<bool> {
        match &self.database {
            Backend::Embedded(database) => database.shrink().await,
            Backend::Postgres(_) => Ok(false),
        }
    }
}

/// Returns the parameters of a statement whose only parameter is a list of ids.
fn id_list_parameter<T: Copy + Into<Value<'static>>>(ids: &[T]) -> [Value<'static>; 1] {
    [Value::ids(ids.iter().copied())]
}
