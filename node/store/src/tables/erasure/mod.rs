//! Deletes tasks, agents and users with all that belongs to them. Each transaction is small and may
//! be repeated, and the record itself goes last, so an erasure that was cut short can be taken up
//! again.

mod accounts;
mod ledger;
pub(super) mod pending;
pub(super) mod tasks;
mod teams;

use async_trait::async_trait;
use muster_actors::ports::store::StoreResult;
use muster_actors::ports::store::erasure::{
    AccountId, ErasureStore, ExpiredTasks, ExpiryCursor, Subject, TaskBatch, TaskSelection,
    Unsettled,
};
use muster_protocol::base::ids::{AgentId, CredentialId, TaskId, TeamId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::Task;

use super::idempotency;
use crate::sql::{Value, transaction, values};
use crate::{Database, SqlStore};

/// Rows that one transaction changes.
const ROWS_MAX: usize = 200;
/// On PostgreSQL no other write waits for a batch of retention, and each of its statements is a
/// round trip.
const POSTGRES_TASKS_MIN: usize = 256;

#[async_trait]
impl ErasureStore for SqlStore {
    async fn expire_tasks(
        &self,
        ended_before: Timestamp,
        after: ExpiryCursor,
        limit: usize,
    ) -> StoreResult<Option<ExpiredTasks>> {
        let limit = if matches!(self.database, Database::Postgres(_)) {
            limit.max(POSTGRES_TASKS_MIN)
        } else {
            limit
        };
        let found = self
            .read(transaction!(|sql| tasks::expired(
                sql,
                ended_before,
                after,
                limit
            )
            .await))
            .await?;

        let Some((last, _)) = found.last().copied() else {
            return Ok(None);
        };

        let due: Vec<TaskId> = found
            .iter()
            .filter(|(_, is_due)| *is_due)
            .map(|((_, task), _)| *task)
            .collect();
        let has_spared = due.len() < found.len();
        if due.is_empty() {
            return Ok(Some(ExpiredTasks {
                deleted: Vec::new(),
                has_spared,
                next: last,
            }));
        }

        let (deleted, is_all) = self
            .write(transaction!(|sql| tasks::delete_unlocked(sql, &due).await))
            .await?;
        Ok(Some(ExpiredTasks {
            deleted,
            has_spared,
            next: if is_all { last } else { after },
        }))
    }

    async fn open_relatives(&self, task: TaskId) -> StoreResult<Vec<TaskId>> {
        self.read(transaction!(|sql| tasks::open_relatives(sql, task).await))
            .await
    }

    async fn erase_tasks(&self, selection: TaskSelection) -> StoreResult<Option<TaskBatch>> {
        self.write(transaction!(|sql| tasks::erase_some(sql, &selection).await))
            .await
    }

    async fn index_responses(&self) -> StoreResult<()> {
        while self
            .read(transaction!(|sql| idempotency::has_unindexed(sql).await))
            .await?
        {
            self.write(transaction!(
                |sql| idempotency::index_some(sql, ROWS_MAX).await
            ))
            .await?;
        }
        Ok(())
    }

    async fn begin_erasure(
        &self,
        subject: Subject,
        now: Timestamp,
    ) -> StoreResult<Result<Vec<CredentialId>, Unsettled>> {
        self.write(transaction!(|sql| pending::begin(sql, &subject, now).await))
            .await
    }

    async fn pending_erasures(&self) -> StoreResult<Vec<Subject>> {
        self.read(transaction!(|sql| pending::list(sql).await))
            .await
    }

    async fn end_erasure(&self, subject: Subject) -> StoreResult<()> {
        self.write(transaction!(|sql| pending::end(sql, &subject).await))
            .await
    }

    async fn accounts_of(&self, subject: Subject) -> StoreResult<Vec<AccountId>> {
        self.read(transaction!(|sql| pending::accounts(sql, &subject).await))
            .await
    }

    async fn open_tasks_of(&self, accounts: Vec<AccountId>) -> StoreResult<Vec<Task>> {
        self.read(transaction!(
            |sql| accounts::open_tasks(sql, &accounts).await
        ))
        .await
    }

    async fn leave_teams(&self, accounts: Vec<AccountId>) -> StoreResult<Vec<(TeamId, AgentId)>> {
        self.write(transaction!(|sql| teams::leave_some(sql, &accounts).await))
            .await
    }

    async fn erase_account_rows(&self, accounts: Vec<AccountId>) -> StoreResult<bool> {
        self.write(transaction!(
            |sql| accounts::erase_some(sql, &accounts).await
        ))
        .await
    }

    async fn erase_references(&self, account: AccountId) -> StoreResult<()> {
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

    async fn is_offered(&self, normalized_capability: String) -> StoreResult<bool> {
        const OFFERED: &str = "SELECT 1 FROM agent_capabilities WHERE folded = ?1 LIMIT 1";
        self.read(transaction!(|sql| sql
            .exists(OFFERED, &values![&normalized_capability])
            .await))
            .await
    }

    async fn delete_accounts(
        &self,
        accounts: Vec<AccountId>,
    ) -> StoreResult<Result<(), Unsettled>> {
        self.write(transaction!(|sql| accounts::delete(sql, &accounts).await))
            .await
    }

    async fn clear_journals(&self) -> StoreResult<()> {
        match &self.database {
            Database::Embedded(database) => database.clear_journals().await,
            Database::Postgres(_) => Ok(()),
        }
    }

    async fn shrink(&self) -> StoreResult<bool> {
        match &self.database {
            Database::Embedded(database) => database.shrink().await,
            Database::Postgres(_) => Ok(false),
        }
    }
}

/// A list of ids as the only parameter.
fn list<T: Copy + Into<Value<'static>>>(ids: &[T]) -> [Value<'static>; 1] {
    [Value::ids(ids.iter().copied())]
}
