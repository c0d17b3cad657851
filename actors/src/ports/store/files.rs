//! Storage of files' records and pieces, and of which tasks hold them.

use async_trait::async_trait;
use bytes::Bytes;
use muster_protocol::base::ids::{AgentId, ConversationId, FileId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::files::file::StoredFile;

use super::StoreResult;

/// When a file is due whose task was deleted, or that is to be deleted itself.
pub const AT_ONCE: i64 = 0;

/// Somebody who may read their own files, and those of the tasks to which they are a party.
#[derive(Clone, Debug)]
pub enum FileParty {
    Agent(AgentId),
    User(UserId),
    EndUser(AgentId, String),
}

#[derive(Clone, Debug)]
pub struct FileReader {
    pub party: FileParty,
    pub task: Option<TaskScope>,
}

/// The task for which a worker reads. Its input may name any file, so the worker's rights in other
/// tasks do not count.
#[derive(Clone, Debug)]
pub struct TaskScope {
    /// The worker may read what these tasks and their children hold.
    pub tasks: Vec<TaskId>,
    /// Likewise, what any task of this conversation holds.
    pub conversation: Option<ConversationId>,
    /// The worker may read no other end user's files, even if it is their agent.
    pub external_client: Option<String>,
}

impl From<FileParty> for FileReader {
    fn from(party: FileParty) -> Self {
        Self { party, task: None }
    }
}

/// Lets a task hold files. It comes before the task or chunk that refers to them is stored, which
/// may then fail.
#[derive(Clone, Debug)]
pub struct Attachment {
    pub task: TaskId,
    pub files: Vec<FileId>,
    /// The task counts as a holder until then, even if it does not exist.
    pub stored_by: Timestamp,
    pub count_max: usize,
}

/// The next piece of an upload.
#[derive(Clone, Debug)]
pub struct NewPiece {
    pub number: u64,
    /// The file's size with this piece.
    pub end: u64,
    /// `None` for a piece that is about to go to the bucket.
    pub stored: Option<Bytes>,
}

/// What another file of the same owner must share to be taken for this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sameness {
    Content,
    ContentNameAndType,
}

#[derive(Clone, Debug)]
pub enum FileSelection {
    /// An upload that has failed.
    Unfinished(FileId),
    /// A file, unless a task holds it.
    Unattached(FileId),
    OfEndUser(ConversationOwner),
    OfClients(Vec<[u8; 16]>),
}

#[async_trait]
pub trait FileStore: Send + Sync + 'static {
    /// Records an upload before any of its bytes are written. Unless it goes on, it is deleted at
    /// `due_at`.
    async fn begin_upload(&self, file: StoredFile, due_at: Timestamp) -> StoreResult<()>;

    /// `NotFound`: the upload was discarded.
    async fn add_piece(&self, file: FileId, piece: NewPiece, due_at: Timestamp) -> StoreResult<()>;

    /// Makes the file readable. If its owner has the same file already, discards the upload and
    /// returns that one.
    async fn finish_upload(
        &self,
        file: StoredFile,
        kept_until: Timestamp,
    ) -> StoreResult<StoredFile>;

    /// The owner's oldest file that is the same as this one. It is kept until then, unless a task
    /// that holds it is deleted.
    async fn reuse_file(
        &self,
        file: StoredFile,
        sameness: Sameness,
        kept_until: Timestamp,
    ) -> StoreResult<Option<StoredFile>>;

    /// A readable file, if the reader may read it. Without a reader, any.
    async fn file(&self, id: FileId, reader: Option<FileReader>)
    -> StoreResult<Option<StoredFile>>;

    async fn file_piece(&self, id: FileId, number: u64) -> StoreResult<Option<Bytes>>;

    /// Changes nothing and returns a file that the reader may not read, if there is one.
    /// `LimitReached`: too many.
    async fn attach_files(
        &self,
        attachment: Attachment,
        reader: FileReader,
    ) -> StoreResult<Option<FileId>>;

    /// The oldest first.
    async fn files_of_task(&self, task: TaskId) -> StoreResult<Vec<StoredFile>>;

    /// Makes files unreadable and due at once. Returns how many.
    async fn discard_files(&self, selection: FileSelection) -> StoreResult<usize>;

    async fn due_files(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<FileId>>;

    /// These agents' files that are due at once, or whose deletion has begun.
    async fn released_files(
        &self,
        clients: Vec<AgentId>,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<FileId>>;

    /// Decides about such files. Returns those that are to be deleted; should that fail, they are
    /// due again in a minute.
    async fn review_files(&self, ids: Vec<FileId>, now: Timestamp) -> StoreResult<Vec<StoredFile>>;
    /// Deletes a few pieces for each of these discarded files, or else their records. Returns
    /// whether the files are gone.
    async fn delete_file_rows(&self, ids: Vec<FileId>) -> StoreResult<bool>;
}
