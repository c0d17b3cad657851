//! Adds the holds that are missing from the schedules and open tasks of an older release. This happens
//! before any file expires.
//!
//! An older node may store further references until the upgrade is finalized. The search is therefore
//! repeated until then, and once more afterwards.

use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::feature::Feature;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::holding::{hold, reader_for};
use crate::context::Context;
use crate::ports::store::files::{FileParty, FilesToHold, MentionsOfTask};
use crate::ports::store::{StoreResult, if_found};
use crate::runtime::pacing::Pacer;

const SEARCH_INTERVAL_MS: i64 = 3_600_000;

#[derive(Default)]
pub(super) struct OlderReferences {
    searched_at: Mutex<Option<Timestamp>>,
}

impl OlderReferences {
    /// Returns early if `stop` is cancelled. No file may expire in that case.
    pub(super) async fn hold_files(
        &self,
        context: &Context,
        stop: &CancellationToken,
    ) -> StoreResult<()> {
        if !context.store.has_unheld_references().await? {
            return Ok(());
        }

        let now = context.environment.now();
        let is_last_search = context.upgrades.allows(Feature::FileHolds).await?;
        let searched_at = *self.searched_at.lock();
        let is_recent = searched_at.is_some_and(|at| now.ms_since(at) < SEARCH_INTERVAL_MS);
        if is_recent && !is_last_search {
            return Ok(());
        }

        hold_for_schedules(context, stop).await?;
        hold_for_open_tasks(context, stop).await?;
        if stop.is_cancelled() {
            return Ok(());
        }

        *self.searched_at.lock() = Some(now);
        if is_last_search {
            context.store.mark_references_held().await?;
        }
        Ok(())
    }
}

async fn hold_for_schedules(context: &Context, stop: &CancellationToken) -> StoreResult<()> {
    let mut pacer = Pacer::new(&context.environment);
    let mut after = None;
    while !stop.is_cancelled() {
        let page = pacer
            .run(context.store.mentions_of_schedules(after))
            .await?;
        let Some(last) = page.last() else { break };
        after = Some(last.schedule);

        for mentions in page {
            let files = FilesToHold {
                files: mentions.files,
                author: Some(FileParty::Agent(mentions.client).into()),
                is_task_input: false,
            };
            hold(context, vec![*mentions.schedule.as_bytes()], &files).await?;
        }
    }
    Ok(())
}

async fn hold_for_open_tasks(context: &Context, stop: &CancellationToken) -> StoreResult<()> {
    let mut pacer = Pacer::new(&context.environment);
    let mut after = None;
    while !stop.is_cancelled() {
        let page = pacer
            .run(context.store.mentions_of_open_tasks(after))
            .await?;
        let Some(last) = page.last() else { break };
        after = Some(last.task);

        for mentions in page {
            if !mentions.files.is_empty() {
                hold_for_task(context, mentions).await?;
            }
        }
    }
    Ok(())
}

/// The store does not say who wrote each document. The task therefore keeps the files that any of its
/// parties may read, and shares none of them.
async fn hold_for_task(context: &Context, mentions: MentionsOfTask) -> StoreResult<()> {
    let Some(task) = if_found(context.store.task_without_input(mentions.task).await)? else {
        return Ok(());
    };

    let mut parties = vec![task.client, task.provider];
    if let Some(record) = &task.queue {
        parties.extend(record.recent_workers.iter().copied());
    }

    let files = mentions.files.unshared();
    for party in parties {
        let files = FilesToHold {
            files: files.clone(),
            author: Some(reader_for(FileParty::Agent(party), &task)),
            is_task_input: false,
        };
        hold(context, vec![*task.id.as_bytes()], &files).await?;
    }
    Ok(())
}
