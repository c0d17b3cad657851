//! Storage of files. Each file has a record, and its content is split into numbered pieces, which
//! are stored in the database or in a bucket.
//!
//! A file is retained while it is attached to a task, or while something *holds* it. A file also has
//! a *due* time, at which the server checks whether the file can be deleted.
//!
//! An *end user* is a person who uses an app that is built on this server, and has no account of
//! their own. A `ConversationOwner` is an agent, together with the name of an end user
//! (`external_client`) if the agent acts for one.

use async_trait::async_trait;
use bytes::Bytes;
use muster_protocol::base::ids::{AgentId, ConversationId, FileId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::files::file::StoredFile;
use muster_protocol::files::references::MentionedFiles;

use super::StoreResult;

/// A file with this due time is checked by the next run of the job that deletes unused files. A
/// file gets this due time when its task is deleted, or when the file itself is to be deleted.
pub const DUE_IMMEDIATELY: i64 = 0;

/// A reader's identity. Readers may read their own files, and the files of the tasks in which they
/// take part.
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

/// Restricts a worker's file access to the task that the worker is running.
///
/// A worker often serves several clients, and may read the files of all their tasks. Without this
/// restriction, one client could put the id of another client's file into a task's input, and so
/// make the worker read that file.
#[derive(Clone, Debug)]
pub struct TaskScope {
    /// The worker may read the files of these tasks and of their children.
    pub tasks: Vec<TaskId>,
    /// The worker may also read the files of any task of this conversation.
    pub conversation: Option<ConversationId>,
    /// The end user for whom the task runs. The worker may not read the files of any other end
    /// user, not even those of an end user that the worker's own agent acts for.
    pub external_client: Option<String>,
}

impl From<FileParty> for FileReader {
    fn from(party: FileParty) -> Self {
        Self { party, task: None }
    }
}

/// A request to attach files to a task. The files are attached before the task or chunk that refers
/// to them is stored. An attachment can therefore exist for a task or chunk that then fails to be
/// stored.
#[derive(Clone, Debug)]
pub struct FileAttachment {
    pub task: TaskId,
    pub files: Vec<FileId>,
    /// Until this time, the attachment is valid even if the task does not exist yet.
    pub task_stored_by: Timestamp,
    pub count_max: usize,
}

/// The id of a task, a schedule or a message.
pub type HolderId = [u8; 16];

/// The files that a document mentions, and that must exist for as long as the document does.
#[derive(Clone, Debug)]
pub struct FilesToHold {
    pub files: MentionedFiles,
    /// The document's author. A file that the author may not read is not held. The operator, who
    /// may read every file, is `None`.
    pub author: Option<FileReader>,
    /// Whether the document is sent to a task, like its input. The files are then deleted with the
    /// task, even if they were uploaded only a moment ago.
    pub is_task_input: bool,
}

/// The next piece of an upload.
#[derive(Clone, Debug)]
pub struct NewPiece {
    pub number: u64,
    /// The size of the file, including this piece.
    pub end: u64,
    /// The piece's content, or `None` if the piece is about to be written to the bucket.
    pub content: Option<Bytes>,
}

/// The properties that must be equal for two files of one owner to count as duplicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DuplicateCriteria {
    Content,
    ContentNameAndType,
}

#[derive(Clone, Debug)]
pub enum FileSelection {
    /// An upload that has failed.
    Unfinished(FileId),
    /// A file, unless it is attached to a task.
    Unattached(FileId),
    OfEndUser(ConversationOwner),
    OfClients(Vec<[u8; 16]>),
}

#[async_trait]
pub trait FileStore: Send + Sync + 'static {
    /// Records an upload before any of its content is written. The upload is deleted at `due_at`
    /// unless it makes progress.
    async fn begin_upload(&self, file: StoredFile, due_at: Timestamp) -> StoreResult<()>;

    /// Adds a piece to an upload. Fails with `NotFound` if the upload has been discarded.
    async fn add_piece(&self, file: FileId, piece: NewPiece, due_at: Timestamp) -> StoreResult<()>;

    /// Makes the file readable. If its owner already has an identical file, the upload is discarded
    /// and the existing file is returned.
    async fn finish_upload(
        &self,
        file: StoredFile,
        retain_until: Timestamp,
    ) -> StoreResult<StoredFile>;

    /// Returns the owner's oldest file that is identical to `file`, and extends that file's
    /// retention to `retain_until`. The file can still be deleted earlier, if it is attached to a
    /// task and that task is deleted.
    async fn reuse_file(
        &self,
        file: StoredFile,
        sameness: DuplicateCriteria,
        retain_until: Timestamp,
    ) -> StoreResult<Option<StoredFile>>;

    /// Returns a completely uploaded file, if the reader may read it. Without a reader, access is
    /// not checked.
    async fn file(&self, id: FileId, reader: Option<FileReader>)
    -> StoreResult<Option<StoredFile>>;

    /// Returns one of the agent's open tasks, if the agent has access to the file as a worker but has
    /// no open task of the file's client. That task's client may have supplied the file's id.
    async fn open_task_foreign_to_file(
        &self,
        file: FileId,
        agent: AgentId,
    ) -> StoreResult<Option<TaskId>>;

    /// Raises the time that this database last wrote into the bucket, and returns the earlier time.
    async fn raise_bucket_mark(&self, time: Timestamp) -> StoreResult<Timestamp>;

    async fn file_piece(&self, id: FileId, number: u64) -> StoreResult<Option<Bytes>>;

    /// Attaches files to a task. If the reader may not read one of the files, nothing changes and
    /// that file's id is returned. Fails with `LimitReached` if the task would have too many files.
    async fn attach_files(
        &self,
        attachment: FileAttachment,
        reader: FileReader,
    ) -> StoreResult<Option<FileId>>;

    /// Makes each holder hold the files. Until `stored_by`, a holder need not exist.
    async fn hold_files(
        &self,
        holders: Vec<HolderId>,
        files: FilesToHold,
        stored_by: Timestamp,
    ) -> StoreResult<()>;

    /// Lists the files that are attached to a task, oldest first.
    async fn files_of_task(&self, task: TaskId) -> StoreResult<Vec<StoredFile>>;

    /// Returns the kinds of holders that keep the file at `now`.
    async fn holder_kinds(&self, file: FileId, now: Timestamp) -> StoreResult<Vec<String>>;

    /// Makes files unreadable, and marks them for immediate deletion. Returns their number.
    async fn discard_files(&self, selection: FileSelection) -> StoreResult<usize>;

    async fn due_files(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<FileId>>;

    /// Lists the files of these agents that may be ready for deletion. A file is listed if its due
    /// time is `DUE_IMMEDIATELY`, for example because its task was deleted. It is also listed if
    /// its deletion has begun but not finished.
    async fn released_files(
        &self,
        clients: Vec<AgentId>,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<FileId>>;

    /// Checks whether these due files are still needed, and returns the ones that the caller must
    /// delete. If the caller fails to delete a file, the file becomes due again after a minute.
    async fn review_files(&self, ids: Vec<FileId>, now: Timestamp) -> StoreResult<Vec<StoredFile>>;
    /// Deletes a few pieces of each of these discarded files. When no pieces are left, deletes the
    /// files' records. Returns whether the files are completely gone.
    async fn delete_file_rows(&self, ids: Vec<FileId>) -> StoreResult<bool>;
}
