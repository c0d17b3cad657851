//! Uploads and downloads files, on behalf of a client or of a handler's task.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde_json::json;

use super::data_urls::{after_scheme, inline_bytes};
use super::disk::TemporaryFile;
use super::file::File;
use super::streams::FileStream;
use super::upload::Upload;
use crate::client::base::Client;
use crate::client::transport::api::{Api, percent_encoded};
use crate::client::transport::responses::parse_url;
use crate::error::{Error, Result};

pub const URL_LIFETIME: Duration = Duration::from_secs(3_600);

tokio::task_local! {
    /// The id of the task whose handler or `on_task` hook is running. It is not set in Tokio tasks
    /// that they spawn.
    pub static HANDLER_TASK_ID: String;
}

/// A task's input may name another client's file, so a handler reads only the files of its task.
fn handler_task_id() -> Option<String> {
    HANDLER_TASK_ID.try_with(String::clone).ok()
}

#[derive(Clone, Copy)]
pub struct Transfers<'a> {
    pub api: &'a Arc<Api>,
    pub task: Option<&'a str>,
}

impl<'a> Transfers<'a> {
    pub fn upload(self, upload: Upload) -> BoxFuture<'a, Result<File>> {
        Box::pin(async move {
            let content = upload.open().await?;
            let name = if content.name.is_empty() {
                "file"
            } else {
                content.name.as_str()
            };
            let path = format!(
                "/api/v1/files?name={}{}",
                percent_encoded(name),
                self.task_query('&')
            );
            Ok(File::from(self.api.upload(&path, &content).await?))
        })
    }

    pub async fn metadata(self, id: &str) -> Result<File> {
        Ok(File::from(self.api.get(&self.path(id, "/metadata")).await?))
    }

    /// Returns the encoding of a stored text file, unless it is UTF-8. `media_type` is the type
    /// under which the file was attached, which may declare a charset.
    pub async fn charset(self, file: &File, media_type: &str) -> Result<Option<String>> {
        let path = format!(
            "/api/v1/files/{}/charset?media_type={}{}",
            percent_encoded(stored_id(file)?),
            percent_encoded(media_type),
            self.task_query('&')
        );
        let response = self.api.get(&path).await?;
        Ok(response["charset"].as_str().map(str::to_owned))
    }

    /// Streams the content of a stored file. `file` must come from [`Self::metadata`], which
    /// includes the size.
    pub fn content(self, file: &File) -> Result<FileStream> {
        let size = file.size.ok_or_else(|| {
            Error::coded(
                "invalid_response",
                "cannot download the file, because Muster's response does not include the file's size",
            )
        })?;
        Ok(FileStream::stored(
            self.api.clone(),
            self.path(stored_id(file)?, ""),
            size,
        ))
    }

    pub async fn read_stream(self, file: &File) -> Result<FileStream> {
        if let Some(inline) = after_scheme(&file.url, "data:") {
            return inline_bytes(inline).map(FileStream::inline);
        }
        self.content(&self.metadata(stored_id(file)?).await?)
    }

    pub fn download(self, file: &'a File, path: &'a Path) -> BoxFuture<'a, Result> {
        Box::pin(async move {
            let unwritable = |error: std::io::Error| {
                Error::coded(
                    "unwritable_file",
                    format!("{} cannot be written: {error}", path.display()),
                )
            };

            let mut pieces = self.read_stream(file).await?;
            let unfinished = TemporaryFile::beside(path).await.map_err(unwritable)?;
            while let Some(piece) = pieces.next().await? {
                unfinished.file.append(piece).await.map_err(unwritable)?;
            }
            unfinished.rename(path).await.map_err(unwritable)
        })
    }

    pub async fn url(self, file: &File, expires_in: Duration) -> Result<String> {
        let has_scheme = |scheme: &&str| after_scheme(&file.url, scheme).is_some();
        if file.id.is_none() && ["data:", "http://", "https://"].iter().any(has_scheme) {
            return Ok(file.url.clone());
        }

        let body =
            json!({ "expires_in_ms": u64::try_from(expires_in.as_millis()).unwrap_or(u64::MAX) });
        let signed = self
            .api
            .post(&self.path(stored_id(file)?, "/url"), &body)
            .await?;
        parse_url("a signed URL", signed)
    }

    fn path(self, id: &str, rest: &str) -> String {
        format!(
            "/api/v1/files/{}{rest}{}",
            percent_encoded(id),
            self.task_query('?')
        )
    }

    fn task_query(self, separator: char) -> String {
        self.task
            .map(|task| format!("{separator}task_id={task}"))
            .unwrap_or_default()
    }
}

fn stored_id(file: &File) -> Result<&str> {
    file.id.as_deref().ok_or_else(|| {
        let link = &file.url[..file.url.floor_char_boundary(200)];
        Error::coded(
            "foreign_file",
            // Do not reword this error message. A handler may catch the error and pass its text to
            // a step or a child task. After an upgrade, a replay with different text would not
            // match the saved record.
            format!("{link:?} is no file that Muster stores, and Muster fetches no links"),
        )
    })
}

impl Client {
    fn transfers<'a>(&'a self, task: Option<&'a str>) -> Transfers<'a> {
        Transfers {
            api: &self.api,
            task,
        }
    }

    /// Uploads a file that you can attach to a task or include in its input. The file expires after
    /// one day if no task uses it.
    pub async fn upload(&self, upload: Upload) -> Result<File> {
        self.transfers(None).upload(upload).await
    }

    /// Returns the content of a stored file or a `data:` URL. External URLs are rejected. Inside a
    /// handler, the client can read only the files of the handler's task.
    pub async fn read(&self, file: &File) -> Result<Vec<u8>> {
        self.read_stream(file).await?.read_to_end().await
    }

    /// Like [`Self::read`], but streams the content in chunks.
    pub async fn read_stream(&self, file: &File) -> Result<FileStream> {
        let task = handler_task_id();
        self.transfers(task.as_deref()).read_stream(file).await
    }

    /// Downloads a file to `path`. The write is atomic, so a failed download does not leave a
    /// partial file.
    pub async fn download(&self, file: &File, path: impl AsRef<Path>) -> Result {
        let task = handler_task_id();
        let transfers = self.transfers(task.as_deref());
        transfers.download(file, path.as_ref()).await
    }

    /// Returns a signed URL for downloading the file without a key. The URL is valid for one hour.
    /// If the file is not stored in Muster, its URL is returned unchanged.
    pub async fn file_url(&self, file: &File) -> Result<String> {
        self.file_url_for(file, URL_LIFETIME).await
    }

    /// Like [`Self::file_url`], but with a custom lifetime.
    pub async fn file_url_for(&self, file: &File, expires_in: Duration) -> Result<String> {
        let task = handler_task_id();
        self.transfers(task.as_deref()).url(file, expires_in).await
    }
}
