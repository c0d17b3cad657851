//! Deletes the files that no task holds. Each step may be repeated, and the record goes last.

use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use muster_protocol::base::ids::{AgentId, FileId};
use muster_protocol::files::file::StoredFile;
use tokio_util::sync::CancellationToken;

use super::Files;
use crate::context::expiry_backlog::Expiry;
use crate::ports::store::StoreResult;
use crate::ports::store::files::FileSelection;
use crate::runtime::pacing::Pacer;

const REVIEWED_AT_ONCE: usize = 100;
const BUCKET_REQUESTS_MAX: usize = 8;
/// Files are deleted in one transaction as long as they have at most this many bytes in the store.
const BYTES_AT_ONCE: u64 = 4 * 1024 * 1024;

impl Files {
    /// Deletes some files of these agents now. Returns how many.
    pub(crate) async fn erase(
        &self,
        selection: FileSelection,
        clients: Vec<AgentId>,
    ) -> StoreResult<usize> {
        let count = self.context.store.discard_files(selection).await?;
        self.delete_released(clients).await.map(|()| count)
    }

    /// Deletes these agents' files whose last task has gone, before a deletion is reported as done.
    pub(crate) async fn delete_released(&self, clients: Vec<AgentId>) -> StoreResult<()> {
        loop {
            let now = self.context.environment.now();
            match self
                .context
                .store
                .released_files(clients.clone(), now, REVIEWED_AT_ONCE)
                .await?
            {
                released if released.is_empty() => return Ok(()),
                released => self.review_all(released).await?,
            }
        }
    }

    /// Also deletes the files that were never attached, and abandoned uploads.
    pub async fn purge(&self, stop: &CancellationToken) -> StoreResult<()> {
        let run = self.context.expiry.begin(Expiry::Files);
        let now = self.context.environment.now();
        while !stop.is_cancelled() {
            match self.context.store.due_files(now, REVIEWED_AT_ONCE).await? {
                due if due.is_empty() => break,
                due => self.review_all(due).await?,
            }
        }
        run.end();
        Ok(())
    }

    async fn review_all(&self, files: Vec<FileId>) -> StoreResult<()> {
        self.delete(
            &self
                .context
                .store
                .review_files(files, self.context.environment.now())
                .await?,
        )
        .await
    }

    /// A file that cannot be deleted from the bucket is due again later, and does not keep the
    /// others.
    pub(super) async fn delete(&self, files: &[StoredFile]) -> StoreResult<()> {
        let (mut emptied, mut failure): (Vec<_>, _) = (
            files.iter().filter(|file| !file.is_in_bucket).collect(),
            None,
        );
        let in_bucket: Vec<_> = files.iter().filter(|file| file.is_in_bucket).collect();
        for some in in_bucket.chunks(BUCKET_REQUESTS_MAX) {
            let before = emptied.len();
            let results = join_all(
                some.iter()
                    .map(|file| self.delete_objects(file, BUCKET_REQUESTS_MAX / some.len())),
            )
            .await;

            for (file, result) in some.iter().zip(results) {
                match result {
                    Ok(()) => emptied.push(file),
                    Err(error) => failure = Some(error),
                }
            }

            // The bucket is probably out of reach.
            if emptied.len() == before {
                break;
            }
        }

        self.delete_rows(&emptied).await?;
        self.context
            .quotas
            .changed_for_agents(emptied.iter().map(|file| file.client).collect())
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
                bytes <= BYTES_AT_ONCE
            };
            let (some, rest) = files.split_at(files.iter().take_while(fits).count().max(1));
            let ids: Vec<FileId> = some.iter().map(|file| file.id).collect();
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
