//! The task's methods for reading and uploading files.

use std::path::Path;
use std::time::Duration;

use super::handle::{Task, task_transfers};
use crate::client::files::file::{File, files_in};
use crate::client::files::streams::FileStream;
use crate::client::files::transfers::URL_LIFETIME;
use crate::client::files::upload::Upload;
use crate::error::Result;
use crate::json::view;
use crate::typed_values::InputView;
use crate::worker::operations::steps::Step;
use crate::worker::replay::digests::digest;

impl Task {
    /// The files that are attached to the message that this task answers. For a task outside a
    /// conversation, the list contains all files in the input.
    #[must_use]
    pub fn files(&self) -> Vec<File> {
        let input: InputView<'_> = view(self.input());
        let is_turn = input.text.is_some() && input.has_message_parts();
        files_in(if is_turn {
            &self.input()["message"]
        } else {
            self.input()
        })
    }

    /// Returns the content of a stored file or a `data:` URL. External URLs are rejected.
    pub async fn read(&self, file: &File) -> Result<Vec<u8>> {
        self.read_stream(file).await?.read_to_end().await
    }

    /// Like [`Self::read`], but streams the content in chunks.
    pub async fn read_stream(&self, file: &File) -> Result<FileStream> {
        task_transfers(&self.0).read_stream(file).await
    }

    /// Downloads a file to `path`. The write is atomic, so a failed download does not leave a
    /// partial file.
    pub async fn download(&self, file: &File, path: impl AsRef<Path>) -> Result {
        task_transfers(&self.0).download(file, path.as_ref()).await
    }

    /// Uploads a file and attaches it to the answer. The upload is recorded as a step, so a replay
    /// returns the file that was already uploaded.
    pub async fn file(&self, upload: Upload) -> Result<File> {
        Box::pin(self.store(upload, true)).await
    }

    /// Like [`Self::file`], but does not attach the file to the answer.
    pub async fn upload(&self, upload: Upload) -> Result<File> {
        Box::pin(self.store(upload, false)).await
    }

    /// Returns a signed URL for downloading the file without a key. The URL is valid for one hour.
    /// If the file is not stored in Muster, its URL is returned unchanged.
    pub async fn file_url(&self, file: &File) -> Result<String> {
        self.file_url_for(file, URL_LIFETIME).await
    }

    /// Like [`Self::file_url`], but with a custom lifetime.
    pub async fn file_url_for(&self, file: &File, expires_in: Duration) -> Result<String> {
        task_transfers(&self.0).url(file, expires_in).await
    }

    /// Uploads a file as a step. The step is identified by the file's name and not its content,
    /// because a replay may generate different content, for example with a timestamp.
    async fn store(&self, upload: Upload, is_attached: bool) -> Result<File> {
        let step = Step::new(if is_attached {
            "write a file"
        } else {
            "upload a file"
        });
        let name_digest = digest(upload.name.as_str().into());
        let step = step.with_digest(name_digest).reverses_nothing();
        let mut work = Some(async move {
            let file = task_transfers(&self.0).upload(upload).await?;
            if is_attached {
                self.0.write(file.part()).await?;
            }
            Ok(file)
        });
        step.run(&self.0, || work.take()).await
    }
}
