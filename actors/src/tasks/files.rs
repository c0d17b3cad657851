//! Decides who may upload, read and attach files, and who owns each file.
//!
//! To *attach* a file to a task is to record that the task refers to it. The task's participants
//! may then read the file. An *inline* file is embedded in a document as a `data:` URL.
//!
//! The store's journal must be cleared to remove the last copies of erased data.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use muster_platform::failure_log::FailureLog;
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{FileId, TaskId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::conversations::attachments::Attachments;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::conversations::end_user::EndUser;
use muster_protocol::conversations::end_user_quota::EndUserUsage;
use muster_protocol::conversations::request::TurnInput;
use muster_protocol::files::data_urls::{DataUrl, header_for, media_type_in};
use muster_protocol::files::file::StoredFile;
use muster_protocol::files::references::{FileReference, MentionedFiles, files_in};
use muster_protocol::limit;
use muster_protocol::streams::part::StreamPart;
use muster_protocol::tasks::record::Task;
use muster_store::types::{
    DuplicateCriteria, FileParty, FileReader, FileSelection, FilesToHold, RECORD_BYTES,
};
use muster_store::{StoreResult, if_found};

use super::access::{TaskAccess, TaskInspector, TaskRequester, TurnSender};
use super::end_user_quotas::{EndUserQuotaGuard, EndUserQuotas};
use crate::context::Context;
use crate::files::attaching::{attach, require_readable};
use crate::files::holding::{hold, reader_for};
use crate::files::{FileUpload, Files, NewFile};

/// An upload of unknown size reserves its quota in increments of this size.
const QUOTA_STEP_BYTES: u64 = 1024 * 1024;

pub type FileBody<'a> = BoxStream<'a, Result<Bytes, Refusal>>;

/// The owner of a new file, and the quotas that the file counts against.
pub struct Uploader<'a> {
    owner: ConversationOwner,
    quota_owner: Option<UserId>,
    end_user: Option<&'a EndUser>,
    /// Whether a worker uploads the file for a running task. Such a file may exceed the quota,
    /// because the task could not finish without it.
    is_for_task: bool,
}

impl<'a> Uploader<'a> {
    #[must_use]
    pub fn new(sender: TurnSender<'a>, external_client: Option<String>) -> Self {
        let agent = sender.agent();
        let owner = ConversationOwner {
            client: agent.id,
            external_client,
        };
        Self {
            owner,
            quota_owner: agent.owner,
            end_user: sender.end_user(),
            is_for_task: false,
        }
    }

    /// Returns the identity whose file permissions apply. If a backend uploads on behalf of an end
    /// user, only the end user's permissions apply, because the request's data comes from that end
    /// user.
    fn party(&self) -> FileParty {
        let ConversationOwner {
            client,
            external_client,
        } = self.owner.clone();
        match external_client {
            Some(name) => FileParty::EndUser(client, name),
            None => FileParty::Agent(client),
        }
    }
}

pub(super) fn file_party_for(requester: TaskRequester<'_>) -> Result<FileParty, Refusal> {
    match requester {
        TaskRequester::EndUser(user) => {
            Ok(FileParty::EndUser(user.agent.id, user.identity.sub.clone()))
        }
        TaskRequester::Forwarded(principal, user) => {
            Ok(FileParty::EndUser(principal.acting_agent()?, user.into()))
        }
        TaskRequester::Account(principal) => match principal.acting_user() {
            Some(user) => Ok(FileParty::User(user)),
            None => principal.acting_agent().map(FileParty::Agent),
        },
    }
}

pub struct TaskFiles {
    pub(crate) context: Arc<Context>,
    pub(crate) files: Arc<Files>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) end_user_quotas: Arc<EndUserQuotas>,
}

impl TaskFiles {
    async fn admit_file(
        &self,
        uploader: &Uploader<'_>,
        bytes: u64,
    ) -> Result<Option<EndUserQuotaGuard>, Refusal> {
        let quota_guard = match uploader.end_user {
            Some(user) => {
                let usage = EndUserUsage {
                    bytes,
                    open_turns: 0,
                };
                Some(self.end_user_quotas.admit(user, usage).await?)
            }
            None => None,
        };

        let quotas = &self.context.quotas;
        if uploader.is_for_task {
            quotas
                .admit_for_running_task(uploader.quota_owner, bytes as usize)
                .await?;
        } else {
            quotas.admit(uploader.quota_owner, bytes as usize).await?;
        }

        Ok(quota_guard)
    }

    fn check_file_size(&self, size: u64) -> Result<(), Refusal> {
        let limit = limit!(self.context.limits, file_bytes_max);
        if size > limit.value {
            Err(limit.refusal(ErrorCode::PayloadTooLarge))
        } else {
            Ok(())
        }
    }

    /// Stores a file. If the declared size exceeds a limit, the file is rejected before its body is
    /// read.
    pub async fn upload(
        &self,
        uploader: &Uploader<'_>,
        new_file: &NewFile,
        body: FileBody<'_>,
    ) -> Result<StoredFile, Refusal> {
        static CLEANUPS: FailureLog = FailureLog::new("failed uploads");
        let declared_size = new_file.size.unwrap_or(0);
        self.check_file_size(declared_size)?;
        let quota_guard = self
            .admit_file(uploader, RECORD_BYTES as u64 + declared_size)
            .await?;
        let mut upload = self.files.begin_upload(&uploader.owner, new_file).await?;
        drop(quota_guard);

        let stored = Box::pin(self.receive(uploader, &mut upload, declared_size, body)).await;
        if stored.is_err() {
            CLEANUPS.record(Box::pin(upload.abandon()).await);
        }
        stored
    }

    async fn receive(
        &self,
        uploader: &Uploader<'_>,
        upload: &mut FileUpload<'_>,
        mut admitted_bytes: u64,
        mut body: FileBody<'_>,
    ) -> Result<StoredFile, Refusal> {
        while let Some(bytes) = body.next().await.transpose()? {
            let size = upload.received_bytes() + bytes.len() as u64;
            self.check_file_size(size)?;
            if size > admitted_bytes {
                let additional_bytes = QUOTA_STEP_BYTES.max(size - admitted_bytes);
                self.admit_file(uploader, additional_bytes).await?;
                admitted_bytes += additional_bytes;
            }
            upload.push(&bytes).await?;
        }

        upload.finish().await
    }

    /// Stores a file for the task that a worker is running. Like all task output, the file belongs
    /// to the client of the top-level task. The file of a seller's child belongs to the seller.
    pub async fn upload_for_task(
        &self,
        worker: &Agent,
        task: TaskId,
        new_file: &NewFile,
        body: FileBody<'_>,
    ) -> Result<StoredFile, Refusal> {
        let task = self
            .access
            .load_claimed_task(worker, task, "task_id")
            .await?;
        let root = self.access.root_of(task.clone()).await?;
        let (side, external_client) = if root.client_side().trusts(&task.client_viewer()) {
            (root.client_side(), root.external_client)
        } else {
            (task.client_side(), None)
        };

        let uploader = Uploader {
            owner: ConversationOwner {
                client: side.agent,
                external_client,
            },
            quota_owner: side.owner,
            end_user: None,
            is_for_task: true,
        };
        let file = Box::pin(self.upload(&uploader, new_file, body)).await?;

        // The task may have ended during the upload, and its content may have been erased.
        self.access
            .load_claimed_task(worker, task.id, "task_id")
            .await?;
        attach(
            &self.context,
            task.id,
            vec![file.id],
            uploader.party().into(),
        )
        .await
        .map(|()| file)
    }

    /// Stores the content of a `data:` URL as a file. If the owner already has an identical file,
    /// that file is reused. If `name` is `None`, only the files' contents are compared.
    pub async fn store_inline(
        &self,
        uploader: &Uploader<'_>,
        name: Option<String>,
        DataUrl { header, content }: DataUrl,
    ) -> Result<FileReference, Refusal> {
        let match_by = if name.is_some() {
            DuplicateCriteria::ContentNameAndType
        } else {
            DuplicateCriteria::Content
        };
        let media_type = media_type_in(&header).unwrap_or_default().to_owned();
        let new_file = NewFile {
            name: name.unwrap_or_default(),
            media_type,
            size: Some(content.len() as u64),
        };

        let file = match self
            .files
            .find_identical(&uploader.owner, &new_file, &content, match_by)
            .await?
        {
            Some(file) => file,
            None => {
                Box::pin(self.upload(
                    uploader,
                    &new_file,
                    stream::iter([Ok(content.into())]).boxed(),
                ))
                .await?
            }
        };

        Ok(FileReference {
            file: file.id,
            data_url_header: Some(header),
        })
    }

    /// Stores the inline files of a turn, and replaces them with references. If the input contains
    /// a signed download URL from an earlier response, that URL is replaced with a reference too.
    pub(crate) async fn store_attachments(
        &self,
        uploader: &Uploader<'_>,
        input: &mut TurnInput,
    ) -> Result<(), Refusal> {
        let mut attachments = Attachments::parse(input.message.as_ref(), input.context.as_ref());
        for part in attachments.file_parts() {
            if let Some(reference) = Box::pin(self.reference_for(uploader, part)).await? {
                part.set("url", &reference.to_string());
            }
            // Remove any `file_id` that the client has supplied. Workers trust this field, so only
            // the server may set it.
            part.remove("file_id");
        }
        attachments.write_to(&mut input.message, &mut input.context);
        Ok(())
    }

    async fn reference_for(
        &self,
        uploader: &Uploader<'_>,
        part: &StreamPart,
    ) -> Result<Option<FileReference>, Refusal> {
        let url = part.string("url").unwrap_or_default();
        if let Some(inline) = DataUrl::parse_for_storage(&url) {
            // The file stays inline if it exceeds the size limit, which the operator can lower.
            if self.check_file_size(inline.content.len() as u64).is_err() {
                return Ok(None);
            }
            return self
                .store_inline(uploader, part.string("name"), inline)
                .await
                .map(Some);
        }

        let Some(id) = self.files.signer.file_id_from_url(&url) else {
            return Ok(None);
        };

        let file = self
            .context
            .store
            .file(id, Some(uploader.party().into()))
            .await?;

        // The client has sent a file from an earlier turn again. Setting `data_url_header` makes
        // the server inline the file, as a `data:` URL, for the workers that do not ask for
        // references.
        Ok(file.map(|file| FileReference {
            file: id,
            data_url_header: header_for(&file.media_type),
        }))
    }

    /// Rejects a document that refers to a file which the end user may not read.
    pub async fn check_end_user_can_read_files(
        &self,
        owner: &ConversationOwner,
        document: &Json,
    ) -> Result<(), Refusal> {
        let Some(name) = &owner.external_client else {
            return Ok(());
        };

        let reader = FileParty::EndUser(owner.client, name.clone()).into();
        require_readable(&self.context, document, &reader).await
    }

    /// Makes a new task hold the files that it mentions but does not attach.
    async fn hold_mentioned(&self, task: &Task, attached: &[FileId]) -> StoreResult<()> {
        let documents = [&task.input].into_iter().chain(&task.metadata);
        let files = MentionedFiles::in_documents(documents).without(attached);
        if files.is_empty() {
            return Ok(());
        }

        let files = FilesToHold {
            files: files.unshared(),
            author: Some(reader_for(FileParty::Agent(task.client), task)),
            is_task_input: false,
        };
        hold(&self.context, vec![*task.id.as_bytes()], &files).await
    }

    /// Makes a handoff's task hold the files that the handoff's context mentions, and shares them
    /// with the task's worker. Call this before the task is stored.
    pub(crate) async fn hold_context(
        &self,
        task: &Task,
        context: Option<&Json>,
    ) -> StoreResult<()> {
        let files = MentionedFiles::in_documents(context);
        if files.is_empty() {
            return Ok(());
        }

        let files = FilesToHold {
            files,
            author: Some(self.submitter_of(task).await?),
            is_task_input: false,
        };
        hold(&self.context, vec![*task.id.as_bytes()], &files).await
    }

    /// Returns the file permissions of a new task's client. A child's client acts for the parent.
    async fn submitter_of(&self, task: &Task) -> StoreResult<FileReader> {
        let client = FileParty::Agent(task.client);
        let Some(parent) = task.parent() else {
            return Ok(client.into());
        };
        let parent = self.context.store.task_without_input(parent).await?;
        Ok(reader_for(client, &parent))
    }

    /// Attaches the files that a task's input refers to. Call this before the task is stored.
    pub(crate) async fn attach_input(&self, task: &Task) -> Result<(), Refusal> {
        let files = files_in(&task.input);
        self.hold_mentioned(task, &files).await?;
        if files.is_empty() {
            return Ok(());
        }

        let attaching = async {
            let reader = self.submitter_of(task).await?;
            attach(&self.context, task.id, files, reader).await
        };
        Box::pin(attaching).await
    }

    /// Attaches the files of the previous task to its retry, because the inherited step records may
    /// refer to them.
    pub(crate) async fn inherit_files(&self, retry: &Task, previous: &Task) -> Result<(), Refusal> {
        let files: Vec<FileId> = self
            .list_for_task(previous.id)
            .await?
            .iter()
            .map(|file| file.id)
            .collect();
        if files.is_empty() {
            return Ok(());
        }

        attach(
            &self.context,
            retry.id,
            files,
            reader_for(FileParty::Agent(retry.client), previous),
        )
        .await
    }

    /// Loads a file that the caller may read. The caller may have direct access to the file, or
    /// have access through a role in `task`. Fails with `not_found` for any other file.
    pub async fn load_readable(
        &self,
        requester: TaskRequester<'_>,
        id: FileId,
        task: Option<TaskId>,
    ) -> Result<StoredFile, Refusal> {
        let store = &self.context.store;
        let party = file_party_for(requester)?;
        let Some(task) = task else {
            let file = store.file(id, Some(party.clone().into())).await?;
            let file = file.ok_or(ErrorCode::NotFound)?;
            if let FileParty::Agent(agent) = party {
                self.files.warn_of_foreign_read(&file, agent).await?;
            }
            return Ok(file);
        };

        let task = self.access.load_for_history(requester, task).await?;
        let inspector = match requester {
            TaskRequester::Account(principal) | TaskRequester::Forwarded(principal, _) => {
                TaskInspector::from_principal(principal)
            }
            TaskRequester::EndUser(user) => TaskInspector::Agent(user.agent.id),
        };
        // A task's scope includes the files of its children, which a buyer may not read.
        let reader = if self.access.may_see_work(&task, inspector).await? {
            reader_for(party.clone(), &task)
        } else {
            party.clone().into()
        };
        if let Some(file) = store.file(id, Some(reader)).await? {
            return Ok(file);
        }

        // A cleanup receives the results of the task that registered it, so it needs that task's
        // files too.
        if let Some(cleanup) = task.cleanup()
            && let Some(original) = if_found(store.task_without_input(cleanup.task_id).await)?
            && self.access.may_see_work(&original, inspector).await?
            && let Some(file) = store.file(id, Some(reader_for(party, &original))).await?
        {
            return Ok(file);
        }
        Err(ErrorCode::NotFound.into())
    }

    pub async fn list_for_task(&self, task: TaskId) -> StoreResult<Vec<StoredFile>> {
        self.context.store.files_of_task(task).await
    }

    /// Deletes a file. The caller must own the file, and the file must not be attached to a task.
    /// Returns the kinds of holders that still referred to the file.
    pub async fn delete(
        &self,
        requester: TaskRequester<'_>,
        id: FileId,
    ) -> Result<Vec<String>, Refusal> {
        let file = self.load_readable(requester, id, None).await?;
        let is_owner = match file_party_for(requester)? {
            FileParty::Agent(agent) => agent == file.client,
            FileParty::User(user) => {
                self.context.store.agent(file.client).await?.owner == Some(user)
            }
            FileParty::EndUser(agent, name) => {
                agent == file.client && Some(name) == file.external_client
            }
        };

        if !is_owner {
            return Err(ErrorCode::Forbidden.into());
        }

        let now = self.context.environment.now();
        let holder_kinds = self.context.store.holder_kinds(id, now).await?;
        let deleted_count = self
            .files
            .erase(FileSelection::Unattached(id), vec![file.client])
            .await?;
        if deleted_count == 0 {
            let message = "this file is attached to a task. To delete the file, delete that task or its conversation";
            return Err(Refusal::with_message(ErrorCode::ErasureBlocked, message));
        }

        self.context.journals.clear().await?;
        Ok(holder_kinds)
    }
}
