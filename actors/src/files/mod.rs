//! Stores the contents of files, either in the store or in an object storage bucket. A file is
//! split into pieces of a fixed size. `tasks::files` decides who may upload and read files.
//!
//! A file is retained while it is attached to a task, or while something holds it. Files have no
//! reference count. Instead, a file is marked for review whenever a change may have removed its last
//! attachment or hold. A periodic job checks the marked files, and deletes those that have none left.
//!
//! # Layout
//! * `upload` writes a file.
//! * `inline` turns stored files back into the `data:` URLs that clients sent.
//! * `charsets` states the encodings of text files.
//! * [`attaching`] attaches files to tasks.
//! * [`holding`] keeps the files that other documents mention, such as events and step results.
//! * `deletion` deletes the files that are neither attached nor held.
//! * `shared_bucket` warns if another database uses the same bucket.
//!
//! # Invariants
//! * A file's record is stored before its first piece and deleted after its last, so a job can find
//!   whatever a killed node left behind.
//! * Files are attached to a task in a separate transaction, before the task, chunk or output that
//!   refers to them is stored. If the task is never stored, the attachment stops counting after ten
//!   minutes.
//! * The permission check and the signing of URLs must find the same references, so both use
//!   `protocol/src/files/references.rs`.
//! * A turn stores an inline file as a reference, followed by `#` and the header of the `data:`
//!   URL. Code that sends an input or a turn to a client must restore the URL with
//!   `TaskQueries::with_input` or `Conversations::format_files`.

pub mod attaching;
mod charsets;
mod deletion;
pub mod holding;
mod inline;
mod shared_bucket;
mod upload;

use std::sync::Arc;

use bytes::Bytes;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, FileId};
use muster_protocol::files::file::StoredFile;
use muster_protocol::files::pieces;
use muster_protocol::files::signed_urls::FileUrlSigner;
use muster_protocol::limits::rate_limiter::Rate;
use muster_store::{StoreError, StoreResult};
use tokio::sync::Semaphore;

use self::shared_bucket::SharedBucketCheck;
pub(crate) use self::upload::FileUpload;
pub use self::upload::NewFile;
use crate::context::Context;
use crate::ports::bucket::FileBucket;
use crate::runtime::rate_limits::RateLimitBuckets;

/// The maximum number of pieces that a node writes to the store at once. The limit is low, so that
/// uploads do not delay other transactions, such as those of chats.
const PIECE_WRITES_MAX: usize = 2;

/// How often the log may warn that one agent has read the file of another client.
const FOREIGN_READ_LOG_RATE: Rate = Rate {
    tokens: 1,
    period_ms: 60_000,
    burst: 5,
};

pub struct Files {
    context: Arc<Context>,
    bucket: Option<Arc<dyn FileBucket>>,
    pub signer: FileUrlSigner,
    piece_writes: Semaphore,
    shared_bucket: SharedBucketCheck,
    foreign_read_logs: RateLimitBuckets<AgentId>,
}

impl Files {
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        bucket: Option<Arc<dyn FileBucket>>,
        signer: FileUrlSigner,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: context.clone(),
            bucket,
            signer,
            piece_writes: Semaphore::new(PIECE_WRITES_MAX),
            shared_bucket: SharedBucketCheck::default(),
            foreign_read_logs: RateLimitBuckets::new(FOREIGN_READ_LOG_RATE),
        })
    }

    fn bucket(&self) -> StoreResult<&dyn FileBucket> {
        let not_configured = || {
            StoreError::Unavailable(
                "the file is stored in a bucket, but `files.bucket` is not set on this node".into(),
            )
        };
        self.bucket.as_deref().ok_or_else(not_configured)
    }

    #[must_use]
    pub const fn uses_bucket(&self) -> bool {
        self.bucket.is_some()
    }

    /// Returns the piece size for new files.
    #[must_use]
    pub const fn piece_bytes(&self) -> u32 {
        if self.bucket.is_some() {
            pieces::BUCKET_PIECE_BYTES
        } else {
            pieces::DATABASE_PIECE_BYTES
        }
    }

    /// Verifies a signed download URL, and loads its file.
    pub async fn signed_file(
        &self,
        id: FileId,
        expires_ms: i64,
        signature: &str,
    ) -> Result<StoredFile, Refusal> {
        self.signer
            .check(id, expires_ms, signature, self.context.environment.now())?;
        Ok(self
            .context
            .store
            .file(id, None)
            .await?
            .ok_or(ErrorCode::NotFound)?)
    }

    /// Warns if a worker that names no task reads one client's file while it runs only tasks of other
    /// clients. The read is still allowed, because the agent may be archiving its earlier work.
    pub(crate) async fn warn_of_foreign_read(
        &self,
        file: &StoredFile,
        agent: AgentId,
    ) -> StoreResult<()> {
        if file.client == agent {
            return Ok(());
        }

        let store = &self.context.store;
        let Some(open_task) = store.open_task_foreign_to_file(file.id, agent).await? else {
            return Ok(());
        };

        let now_ms = self.context.environment.monotonic_ms();
        if self.foreign_read_logs.take(agent, now_ms).is_ok() {
            tracing::warn!(%agent, file = %file.id, %open_task, "a worker has read one client's file \
                while it runs only tasks of other clients, who may have sent it the file's id. Read \
                files with the task's methods, or add `task_id` to the request");
        }
        Ok(())
    }

    /// Reads the content of one piece.
    pub async fn read_piece(&self, file: &StoredFile, number: u64) -> Result<Bytes, Refusal> {
        let stored = if file.is_in_bucket {
            self.bucket()?.get(file.id, number).await?
        } else {
            self.context.store.file_piece(file.id, number).await?
        };
        if let Some(content) = stored.and_then(|stored| pieces::decode(file, number, &stored)) {
            return Ok(content);
        }

        // Report `not_found` instead of damage if the file was deleted in the meantime.
        self.context
            .store
            .file(file.id, None)
            .await?
            .ok_or(ErrorCode::NotFound)?;
        tracing::error!(file = %file.id, piece = number, file.is_in_bucket, "part of a file is missing or damaged");
        Err(ErrorCode::FileDamaged.into())
    }
}
