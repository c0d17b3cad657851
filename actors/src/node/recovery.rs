//! Recovers after the store has been restored from a backup. Workers and readers may still hold
//! state that is newer than the backup, so the node holds the open tasks before it serves any
//! requests.
//!
//! Every step can safely be repeated. Several nodes can therefore start at once, and a node that is
//! killed midway simply starts the recovery again.
//!
//! `muster restore` marks a store as restored, and `node/store/src/postgres/history.rs` detects a
//! restore of PostgreSQL. The node then sends `JobEvent::Restored` to every open task. The task's
//! state machine takes the task from its worker, so workers need no special code for a restore. It
//! also skips a range of attempt numbers, because workers may still use numbers that were issued
//! after the backup. The task then waits for its release. For stream readers, see
//! `protocol/src/streams/generation.rs`.
//!
//! A failover is not a restore, even if it loses commits. The running nodes then repair only what
//! is affected, as `actors/src/context/history.rs` describes.

use std::time::Duration;

use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_store::types::RestoredTask;
use muster_store::{Store, StoreError, StoreResult};

use crate::services::Core;

/// How many times the node tries to reset a page of tasks. The reset can fail because another node
/// is starting too, and has locked the same tasks.
const TRIES_MAX: usize = 30;
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) async fn recover(core: &Core, store: &Store) -> StoreResult<()> {
    if let Some(restored_at) = store.pending_restore(core.environment.now()).await? {
        recover_from_restore(core, store, restored_at).await?;
    }
    core.history.load_last_recovery().await
}

async fn recover_from_restore(
    core: &Core,
    store: &Store,
    restored_at: Timestamp,
) -> StoreResult<()> {
    tracing::info!("the store was restored from a backup; holding its open tasks");
    tracing::warn!(
        "the restore has undone all changes that were made after the backup. Repeat the revocations, \
         suspensions, erasures, cancellations and ledger changes that the audit log shows for that time"
    );
    tracing::warn!(
        "hosted agents' timers, messages to sockets and webhook events are back in the state of the backup, \
         so those that ran or were delivered after the backup may be repeated"
    );
    if core.files.uses_bucket() {
        tracing::warn!(
            "the restored store deletes files from the configured bucket. If the original store is still \
             in use, for example because this is a staging copy, stop this node and give it its own \
             `files.bucket` or `files.prefix`. Otherwise it deletes the original's files"
        );
        tracing::warn!(
            "files that were uploaded after the backup are still in the bucket, but the restored store does \
             not list them, so no erasure reaches them. If the original store is gone, delete the objects \
             that were written between the backup and the restore"
        );
    }

    core.history
        .raise_conversation_versions(restored_at)
        .await?;

    let mut after = None;
    let mut tasks = 0_usize;
    loop {
        let page = store.restored_tasks(after).await?;
        let Some(last) = page.last() else { break };
        after = Some(last.id);
        tasks += page.len();
        reset_tasks(core, &page, restored_at).await?;
    }

    store.finish_restore(core.environment.now()).await?;
    tracing::info!(
        tasks,
        "the restored store is ready. Review the held tasks with `muster tasks --status held`"
    );
    Ok(())
}

async fn reset_tasks(
    core: &Core,
    tasks: &[RestoredTask],
    restored_at: Timestamp,
) -> StoreResult<()> {
    let events: Vec<_> = tasks
        .iter()
        .map(|task| {
            (
                task.id,
                JobEvent::Restored {
                    at: restored_at,
                    is_unaccepted_handoff: task.is_only_offered,
                },
            )
        })
        .collect();

    for _ in 0..TRIES_MAX {
        let results = core.queues.calls.apply_all(events.clone()).await;
        // Retry only after a server error. A 4xx error just means that the task has ended or was
        // deleted in the meantime.
        let has_failed = results
            .into_iter()
            .filter_map(Result::err)
            .any(|refusal| refusal.code.http_status() >= 500);
        if !has_failed {
            return Ok(());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }

    Err(StoreError::Unavailable(
        "the store was restored from a backup, but the node could not recover the open tasks. Start the \
         node again"
            .into(),
    ))
}
