//! Groups small store calls so that they share round trips, without needing multi-row statements.
//!
//! The waiting calls run concurrently on one connection, which pipelines their statements. The next
//! group starts when the previous one has finished, or after [`LINGER`].

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use muster_platform::group_commit;
use muster_platform::group_commit::{BatchLimits, BatchReceiver, LINGER, WriteQueue, WriteWeight};
use muster_platform::reply::Reply;
use muster_protocol::base::ids::TaskId;
use tokio::task::JoinSet;

use super::contention;
use crate::sql::postgres::pool::{PooledConnection, PostgresPool};
use crate::sql::{ErasedOutput, ErasedTransaction, Sql, SqlFailure};
use crate::{StoreError, StoreResult};

const CALLS_MAX: usize = 128;
const GROUPS_MAX: usize = 4;

struct QueuedCall {
    /// The task whose rows this call locks, if the call is a write.
    task: Option<TaskId>,
    statements: ErasedTransaction,
    reply: Reply<ErasedOutput, StoreError>,
}

#[derive(Clone, Copy)]
enum CallKind {
    Reads,
    /// The writes of a group share one transaction, with this lock timeout.
    Writes(Duration),
}

pub struct SharedCalls(WriteQueue<QueuedCall>);

impl SharedCalls {
    pub fn reads(pool: &Arc<PostgresPool>) -> Self {
        Self::start(pool, CallKind::Reads)
    }

    pub fn writes(pool: &Arc<PostgresPool>, lock_wait: Duration) -> Self {
        Self::start(pool, CallKind::Writes(lock_wait))
    }

    fn start(pool: &Arc<PostgresPool>, kind: CallKind) -> Self {
        // The queue needs no limit, because each caller waits for its call and the number of
        // callers is limited.
        let (queue, batches) = group_commit::queue(BatchLimits {
            rows_max: CALLS_MAX,
            ..BatchLimits::UNLIMITED
        });
        muster_platform::spawn(run(pool.clone(), kind, batches));
        Self(queue)
    }

    pub async fn call(
        &self,
        task: Option<TaskId>,
        statements: ErasedTransaction,
    ) -> StoreResult<ErasedOutput> {
        let (reply, response) = Reply::channel();
        self.0
            .submit(
                WriteWeight::row(0),
                QueuedCall {
                    task,
                    statements,
                    reply,
                },
            )
            .await;
        response.await
    }
}

async fn run(pool: Arc<PostgresPool>, kind: CallKind, mut batches: BatchReceiver<QueuedCall>) {
    let mut running = JoinSet::new();
    while batches.wait().await {
        // A group has at most one write for each task. The writes share a transaction, so two
        // writes for the same task would see each other's partial changes.
        let mut tasks = HashSet::new();
        let calls = batches
            .next(|call| call.task.is_none_or(|task| tasks.insert(task)))
            .await;

        while running.try_join_next().is_some() {}
        match kind {
            CallKind::Reads => running.spawn(read(pool.clone(), calls)),
            CallKind::Writes(lock_wait) => running.spawn(write(pool.clone(), lock_wait, calls)),
        };

        if running.len() < GROUPS_MAX {
            drop(tokio::time::timeout(LINGER, running.join_next()).await);
        } else if tokio::time::timeout(SLOW_GROUP_THRESHOLD, running.join_next())
            .await
            .is_err()
        {
            running.detach_all();
        }
    }

    running.detach_all();
}

/// If a group of calls takes longer than this, the next group starts without waiting for it.
/// Otherwise, during an outage, a call could first wait for the previous group to time out, and
/// then wait for its own timeout as well.
const SLOW_GROUP_THRESHOLD: Duration = Duration::from_millis(250);

/// Runs the calls and returns the result of each. Fails as a whole after a transient failure of the
/// connection or transaction, so that the pool retries the group.
async fn run_all(
    connection: PooledConnection,
    calls: &[ErasedTransaction],
) -> Result<Vec<Result<ErasedOutput, SqlFailure>>, SqlFailure> {
    let sql = Sql::Postgres(&connection);
    let results = join_all(calls.iter().map(|statements| statements.run(&sql))).await;
    let call_results = results.into_iter().map(|result| match result {
        Err(failure) if failure.is_transient() && !may_succeed_alone(&failure) => Err(failure),
        result => Ok(result),
    });
    call_results.collect()
}

/// Returns whether a call that failed in a group may succeed when it runs on its own.
fn may_succeed_alone(failure: &SqlFailure) -> bool {
    failure.is_transaction_aborted() || matches!(failure, SqlFailure::RetryAfter(_))
}

async fn read(pool: Arc<PostgresPool>, calls: Vec<QueuedCall>) {
    let (statements, replies) = split(calls);
    let results = match pool
        .read(|connection| run_all(connection, &statements))
        .await
    {
        Ok(results) => results,
        Err(error) => {
            for reply in replies {
                reply.send(Err(error.clone()));
            }
            return;
        }
    };

    for ((result, reply), statements) in results.into_iter().zip(replies).zip(statements) {
        if result.as_ref().is_err_and(may_succeed_alone) {
            let pool = pool.clone();
            muster_platform::spawn(async move { reply.send(super::read(&pool, statements).await) });
        } else {
            reply.send(result.map_err(Into::into));
        }
    }
}

fn split(calls: Vec<QueuedCall>) -> (Vec<ErasedTransaction>, Vec<Reply<ErasedOutput, StoreError>>) {
    calls
        .into_iter()
        .map(|call| (call.statements, call.reply))
        .unzip()
}

/// Runs the calls in one transaction. If any call is rejected, has to wait for a lock, or needs a
/// repair before it can run (`RetryAfter`), each call is repeated in its own transaction.
async fn write(pool: Arc<PostgresPool>, lock_wait: Duration, mut calls: Vec<QueuedCall>) {
    // Sort by task, so that all nodes lock streams in the same order and cannot deadlock.
    calls.sort_by_key(|call| call.task);
    let (statements, replies) = split(calls);
    let run_together = |connection| async {
        let (outputs, mut failures): (Vec<_>, Vec<_>) = run_all(connection, &statements)
            .await?
            .into_iter()
            .partition(Result::is_ok);
        // Report the original failure, rather than one that only says that the transaction was
        // aborted.
        failures.sort_by_key(|result| {
            result
                .as_ref()
                .is_err_and(SqlFailure::is_transaction_aborted)
        });
        match failures
            .into_iter()
            .chain(outputs)
            .collect::<Result<Vec<ErasedOutput>, SqlFailure>>()
        {
            Err(SqlFailure::RetryAfter(_)) => Err(StoreError::Locked.into()),
            result => result,
        }
    };

    match pool
        .write_with_lock_timeout(Some(lock_wait), run_together)
        .await
    {
        Ok(outputs) => {
            for (reply, output) in replies.into_iter().zip(outputs) {
                reply.send(Ok(output));
            }
        }
        Err(error @ StoreError::Unavailable(_)) => {
            for reply in replies {
                reply.send(Err(error.clone()));
            }
        }
        Err(_) => {
            for (statements, reply) in statements.into_iter().zip(replies) {
                let pool = pool.clone();
                muster_platform::spawn(async move {
                    reply.send(contention::write(&pool, None, &statements).await)
                });
            }
        }
    }
}
