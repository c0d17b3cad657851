//! Files. Each has a record, and its content is split into numbered pieces, which are stored in the
//! database or in a bucket.
//!
//! A file is retained while it is attached to a task, or while something *holds* it. A file also
//! has a *due* time, at which the server checks whether the file can be deleted.

use bytes::Bytes;
use muster_protocol::base::ids::{AgentId, ConversationId, FileId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::files::references::MentionedFiles;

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
