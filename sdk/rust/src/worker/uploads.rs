//! A handler's files: reading them, and the steps that store them.

use std::path::Path;
use std::time::Duration;

use super::Task;
use super::attempt::Attempt;
use super::steps::Step;
use super::waits::digest;
use crate::client::file::files_in;
use crate::client::transfers::{Transfers, URL_LIFETIME};
use crate::client::{File, FileStream, Upload};
use crate::error::Result;

pub(super) fn transfers_of(attempt: &Attempt) -> Transfers<'_> {
    Transfers {
        api: &attempt.api,
        task: Some(attempt.id()),
    }
}

impl Task {
    /// The files that are attached to this turn's message. For a task outside a conversation, the
    /// list contains all files in the input.
    #[must_use]
    pub fn files(&self) -> Vec<File> {
        let is_turn =
            self.input()["text"].is_string() && self.input()["message"]["parts"].is_array();
        files_in(if is_turn {
            &self.input()["message"]
        } else {
            self.input()
        })
    }

    /// Returns the content of a stored file or a `data:` URL. External URLs are rejected.
    pub async fn read(&self, file: &File) -> Result<Vec<u8>> {
        self.read_stream(file).await?.whole().await
    }

    /// Like [`Self::read`], but streams the content in chunks.
    pub async fn read_stream(&self, file: &File) -> Result<FileStream> {
        transfers_of(&self.0).read_stream(file).await
    }

    /// Downloads a file to `path`. The write is atomic, so a failed download does not leave a
    /// partial file.
    pub async fn download(&self, file: &File, path: impl AsRef<Path>) -> Result {
        transfers_of(&self.0).download(file, path.as_ref()).await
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
        transfers_of(&self.0).url(file, expires_in).await
    }

    /// The content does not identify the step, since a replay may make it anew, with another time
    /// in it.
    async fn store(&self, upload: Upload, is_shown: bool) -> Result<File> {
        let step = Step::new(if is_shown {
            "write a file"
        } else {
            "upload a file"
        });
        let step = step.recognised_by(digest(upload.name.as_str().into()));
        let mut work = Some(async move {
            let file = transfers_of(&self.0).upload(upload).await?;
            if is_shown {
                self.0.write(file.part()).await?;
            }
            Ok(file)
        });
        step.run(&self.0, || work.take()).await
    }
}
