//! Gives readers the files that arrived inline as the `data:` URLs that were sent, as released
//! programs expect.

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::json::Json;
use muster_protocol::conversations::attachments::{Attachments, FileForm};
use muster_protocol::conversations::request::TurnInput;
use muster_protocol::conversations::view::TurnView;
use muster_protocol::files::data_urls::{DataUrl, encoded_bytes};
use muster_protocol::files::references::Reference;
use muster_protocol::streams::part::Part;
use muster_protocol::tasks::record::Task;

use super::Files;

impl Files {
    /// Makes a part inline again, if it arrived so and fits into `room` bytes. Returns whether it
    /// did. A file that is deleted or damaged stays a reference, and reading that says why.
    pub async fn inline_part(&self, part: &mut Part, room: &mut u64) -> Result<bool, Refusal> {
        let Some(Reference {
            file,
            inline: Some(header),
        }) = Reference::in_part(part)
        else {
            return Ok(false);
        };

        part.set("url", &Reference::to(file).to_string());
        let found = if *room == 0 {
            None
        } else {
            self.context.store.file(file, None).await?
        };
        let Some(file) = found.filter(|file| encoded_bytes(file.size) <= *room) else {
            return Ok(false);
        };

        let mut content = Vec::with_capacity(file.size as usize);
        for number in 0..file.piece_count() {
            match self.piece(&file, number).await {
                Err(refusal) if !refusal.code.retryable() => return Ok(false),
                piece => content.extend_from_slice(&piece?),
            }
        }

        *room -= encoded_bytes(file.size);
        part.set("url", &DataUrl { header, content }.encode());
        part.set("file_id", &file.id);
        Ok(true)
    }

    /// A turn that a released program could send has room for all its files.
    async fn present(
        &self,
        message: &mut Option<Json>,
        context: &mut Option<Json>,
        form: FileForm,
    ) -> Result<(), Refusal> {
        let mut attachments = Attachments::of(message.as_ref(), context.as_ref());
        let mut room = match form {
            FileForm::Inline => self.context.limits.task_document_bytes_max as u64,
            FileForm::Reference => 0,
        };
        for part in attachments.parts() {
            Box::pin(self.inline_part(part, &mut room)).await?;
        }
        attachments.write_to(message, context);
        Ok(())
    }

    pub async fn present_turn(
        &self,
        mut turn: TurnView,
        form: FileForm,
    ) -> Result<TurnView, Refusal> {
        self.present(&mut turn.message, &mut turn.context, form)
            .await
            .map(|()| turn)
    }

    /// The task with the input that was sent.
    pub async fn inline_task(&self, task: Task) -> Result<Task, Refusal> {
        if !task.has_stored_inline_files() {
            return Ok(task);
        }
        let mut input = TurnInput::of_task(&task);
        self.present(&mut input.message, &mut input.context, FileForm::Inline)
            .await?;
        Ok(Task {
            input: Json::of(&input),
            ..task
        })
    }
}
