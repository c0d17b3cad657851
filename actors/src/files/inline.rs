//! Turns stored files back into the `data:` URLs that a client sent. A reader receives such files
//! inline, unless it asks for references.
//!
//! A *part* is one item of a message, such as a text or a file. A file's reference has a
//! `data_url_header` if the file arrived inline.

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::json::Json;
use muster_protocol::conversations::attachments::{Attachments, InlineFileFormat};
use muster_protocol::conversations::request::TurnInput;
use muster_protocol::conversations::view::TurnView;
use muster_protocol::files::data_urls::{DataUrl, encoded_bytes};
use muster_protocol::files::references::FileReference;
use muster_protocol::streams::part::StreamPart;
use muster_protocol::tasks::record::Task;

use super::Files;

impl Files {
    /// Replaces a part's file reference with a `data:` URL, and returns whether it did so. This
    /// happens only if the client originally sent the file as a `data:` URL, and if the file fits
    /// into `remaining_bytes`.
    ///
    /// If the file is deleted or damaged, the part keeps its reference. The client then gets an
    /// error only when it tries to download the file.
    pub async fn inline_part(
        &self,
        part: &mut StreamPart,
        remaining_bytes: &mut u64,
    ) -> Result<bool, Refusal> {
        let Some(FileReference {
            file,
            data_url_header: Some(header),
        }) = FileReference::from_part(part)
        else {
            return Ok(false);
        };

        part.set("url", &FileReference::new(file).to_string());
        let found = if *remaining_bytes == 0 {
            None
        } else {
            self.context.store.file(file, None).await?
        };
        let Some(file) = found.filter(|file| encoded_bytes(file.size) <= *remaining_bytes) else {
            return Ok(false);
        };

        let mut content = Vec::with_capacity(file.size as usize);
        for number in 0..file.piece_count() {
            match self.read_piece(&file, number).await {
                Err(refusal) if !refusal.code.retryable() => return Ok(false),
                piece => content.extend_from_slice(&piece?),
            }
        }

        *remaining_bytes -= encoded_bytes(file.size);
        part.set("url", &DataUrl { header, content }.encode());
        part.set("file_id", &file.id);
        Ok(true)
    }

    /// Converts the files of a turn's message and context to the requested format.
    ///
    /// The total size of the inlined files is limited to the maximum size of a task's input.
    async fn format_attachments(
        &self,
        message: &mut Option<Json>,
        context: &mut Option<Json>,
        format: InlineFileFormat,
    ) -> Result<(), Refusal> {
        let mut attachments = Attachments::parse(message.as_ref(), context.as_ref());
        let mut remaining_bytes = match format {
            InlineFileFormat::Inline => self.context.limits.task_document_bytes_max as u64,
            InlineFileFormat::Reference => 0,
        };
        for part in attachments.file_parts() {
            Box::pin(self.inline_part(part, &mut remaining_bytes)).await?;
        }
        attachments.write_to(message, context);
        Ok(())
    }

    pub async fn format_turn_files(
        &self,
        mut turn: TurnView,
        format: InlineFileFormat,
    ) -> Result<TurnView, Refusal> {
        self.format_attachments(&mut turn.message, &mut turn.context, format)
            .await
            .map(|()| turn)
    }

    /// Returns the task with its inline files restored, as the client sent them.
    pub async fn restore_inline_files(&self, task: Task) -> Result<Task, Refusal> {
        if !task.has_stored_inline_files() {
            return Ok(task);
        }
        let mut input = TurnInput::from_task(&task);
        self.format_attachments(
            &mut input.message,
            &mut input.context,
            InlineFileFormat::Inline,
        )
        .await?;
        Ok(Task {
            input: Json::from_value(&input),
            ..task
        })
    }
}
