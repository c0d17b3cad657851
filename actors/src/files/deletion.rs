//! Deletes the files that are not attached to any task. A file's record is deleted last, so an
//! interrupted deletion can be repeated.
//!
//! `expiry.begin` and `run.end` mark the start and end of a purge, for the metric that shows how
//! far behind purging is.

use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use muster_protocol::base::ids::{AgentId, FileId};
use muster_protocol::files::file::StoredFile;
use muster_store::StoreResult;
use muster_store::types::FileSelection;
use tokio_util::sync::CancellationToken;

use super::Files;
use crate::context::expiry_backlog::ExpiringData;
use crate::runtime::pacing::Pacer;

const REVIEW_BATCH_SIZE: usize = 100;
const BUCKET_REQUESTS_MAX: usize = 8;
/// The maximum total size of the stored content that one transaction deletes.
const BYTES_PER_TRANSACTION: u64 = 4 * 1024 * 1024;

impl Files {
    /// Deletes the selected files of these agents immediately, and returns how many were selected.
    pub(crate) async fn erase(
        &self,
        selection: FileSelection,
        clients: Vec<AgentId>,
    ) -> StoreResult<usize> {
        let count = self.context.store.discard_files(selection).await?;
        self.delete_released(clients).await.map(|()| count)
    }

    /// Deletes these agents' files if no task has them attached any more. Call this after deleting
    /// tasks, and before reporting the deletion as complete.
    pub(crate) async fn delete_released(&self, clients: Vec<AgentId>) -> StoreResult<()> {
        loop {
            let now = self.context.environment.now();
            let released = self
                .context
                .store
                .released_files(clients.clone(), now, REVIEW_BATCH_SIZE)
                .await?;
            if released.is_empty() {
                return Ok(());
            }
            self.delete_if_unattached(released).await?;
        }
    }

    /// Checks every file that is marked for review, and deletes it if it is not attached to a task.
    /// This covers files whose tasks were deleted, files that were never attached, and abandoned
    /// uploads.
    pub async fn purge(&self, stop: &CancellationToken) -> StoreResult<()> {
        if let Some(bucket) = &self.bucket {
            Box::pin(self.shared_bucket.run_if_due(&self.context, &**bucket)).await;
        }

        let run = self.context.expiry.begin(ExpiringData::Files);

        let now = self.context.environment.now();
        while !stop.is_cancelled() {
            match self.context.store.due_files(now, REVIEW_BATCH_SIZE).await? {
                due if due.is_empty() => break,
                due => self.delete_if_unattached(due).await?,
            }
        }
        run.end();
        Ok(())
    }

    async fn delete_if_unattached(&self, files: Vec<FileId>) -> StoreResult<()> {
        let now = self.context.environment.now();
        let unattached = self.context.store.review_files(files, now).await?;
        self.delete(&unattached).await
    }

    /// Deletes the content and the records of these files. A file that cannot be deleted from the
    /// bucket is tried again later, and does not prevent the deletion of the other files.
    pub(super) async fn delete(&self, files: &[StoredFile]) -> StoreResult<()> {
        // A file's record may be deleted only when the file has no objects left in the bucket.
        let mut deletable: Vec<_> = files.iter().filter(|file| !file.is_in_bucket).collect();
        let mut failure = None;

        let in_bucket: Vec<_> = files.iter().filter(|file| file.is_in_bucket).collect();
        for batch in in_bucket.chunks(BUCKET_REQUESTS_MAX) {
            let count_before = deletable.len();
            let results = join_all(
                batch
                    .iter()
                    .map(|file| self.delete_objects(file, BUCKET_REQUESTS_MAX / batch.len())),
            )
            .await;

            for (file, result) in batch.iter().zip(results) {
                match result {
                    Ok(()) => deletable.push(file),
                    Err(error) => failure = Some(error),
                }
            }

            // If every deletion in this batch failed, the bucket is probably unreachable.
            if deletable.len() == count_before {
                break;
            }
        }

        self.delete_rows(&deletable).await?;
        self.context
            .quotas
            .schedule_recount_for_agents(deletable.iter().map(|file| file.client).collect())
            .await;
        failure.map_or(Ok(()), Err)
    }

    async fn delete_objects(&self, file: &StoredFile, requests_max: usize) -> StoreResult<()> {
        let bucket = self.bucket()?;
        let id = file.id;
        stream::iter(0..file.piece_count())
            .map(Ok)
            .try_for_each_concurrent(requests_max, |number| bucket.delete(id, number))
            .await
    }

    async fn delete_rows(&self, mut files: &[&StoredFile]) -> StoreResult<()> {
        while !files.is_empty() {
            let mut bytes = 0;
            let fits = |file: &&&StoredFile| {
                bytes += if file.is_in_bucket { 0 } else { file.size };
                bytes <= BYTES_PER_TRANSACTION
            };
            let (batch, rest) = files.split_at(files.iter().take_while(fits).count().max(1));
            let ids: Vec<FileId> = batch.iter().map(|file| file.id).collect();
            let mut pacer = Pacer::new(&self.context.environment);

            while !pacer
                .run(self.context.store.delete_file_rows(ids.clone()))
                .await?
            {}
            files = rest;
        }

        Ok(())
    }
}
