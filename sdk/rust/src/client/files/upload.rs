//! Describes a file to upload, and turns its content into a request body that can be sent
//! repeatedly.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use parking_lot::Mutex;
use reqwest::Body;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::disk::{OpenFile, TemporaryFile};
use super::media_types::media_type_of;
use crate::error::{Error, Result};

const PIECE_BYTES: usize = 256 * 1024;

enum UploadData {
    Bytes(Bytes),
    Path(PathBuf),
    Stream(Pin<Box<dyn AsyncRead + Send>>),
}

/// A file to upload.
#[must_use]
pub struct Upload {
    data: UploadData,
    pub(crate) name: String,
    media_type: Option<String>,
}

impl Upload {
    /// Creates an upload from bytes or a string.
    pub fn bytes(name: &str, content: impl Into<Bytes>) -> Self {
        Self {
            data: UploadData::Bytes(content.into()),
            name: name.to_owned(),
            media_type: None,
        }
    }

    /// Creates an upload from a file on disk, using the same file name. The file is read during the
    /// upload.
    pub fn path(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();

        Self {
            data: UploadData::Path(path),
            name,
            media_type: None,
        }
    }

    /// Creates an upload from a reader. The data is first copied to a temporary file, so that the
    /// upload can be retried.
    pub fn stream(name: &str, reader: impl AsyncRead + Send + 'static) -> Self {
        Self {
            data: UploadData::Stream(Box::pin(reader)),
            name: name.to_owned(),
            media_type: None,
        }
    }

    /// Overrides the file name.
    pub fn name(self, name: &str) -> Self {
        Self {
            name: name.to_owned(),
            ..self
        }
    }

    /// Sets the media type. By default, it is guessed from the file name.
    pub fn media_type(self, media_type: &str) -> Self {
        Self {
            media_type: Some(media_type.to_owned()),
            ..self
        }
    }

    pub(crate) async fn open(self) -> Result<UploadContent> {
        let Self {
            data,
            name,
            media_type,
        } = self;
        let media_type = media_type.unwrap_or_else(|| media_type_of(&name).to_owned());
        if !media_type.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
            return Err(Error::coded(
                "invalid_payload",
                format!(
                    "{media_type:?} is not a valid media type: use a value such as application/pdf"
                ),
            ));
        }

        let (source, size, temporary) = match data {
            UploadData::Bytes(bytes) => (
                ContentSource::Bytes(bytes.clone()),
                bytes.len() as u64,
                None,
            ),
            UploadData::Path(path) => {
                let opened = OpenFile::open(path.clone()).await;
                let (file, size) = opened.map_err(|error| unreadable(path.display(), &error))?;
                (ContentSource::File(file), size, None)
            }
            UploadData::Stream(reader) => {
                let (temporary, size) = copy_to_temporary_file(reader)
                    .await
                    .map_err(|error| unreadable(&name, &error))?;
                (
                    ContentSource::File(temporary.file.clone()),
                    size,
                    Some(temporary),
                )
            }
        };

        Ok(UploadContent {
            name,
            media_type,
            size,
            source,
            progress: Arc::default(),
            _temporary: temporary,
        })
    }
}

fn unreadable(name: impl std::fmt::Display, error: &io::Error) -> Error {
    Error::coded("unreadable_file", format!("{name} cannot be read: {error}"))
}

async fn copy_to_temporary_file(
    mut reader: Pin<Box<dyn AsyncRead + Send>>,
) -> io::Result<(TemporaryFile, u64)> {
    let temporary = TemporaryFile::private().await?;
    let mut size = 0;
    loop {
        let mut piece = BytesMut::with_capacity(PIECE_BYTES);
        if reader.read_buf(&mut piece).await? == 0 {
            return Ok((temporary, size));
        }
        size += piece.len() as u64;
        temporary.file.append(piece.freeze()).await?;
    }
}

#[derive(Clone)]
enum ContentSource {
    Bytes(Bytes),
    File(OpenFile),
}

#[derive(Default)]
struct UploadProgress {
    /// The number of pieces that were sent, over all tries.
    pieces: u64,
    failure: Option<io::Error>,
}

pub struct UploadContent {
    pub name: String,
    pub media_type: String,
    pub size: u64,
    source: ContentSource,
    progress: Arc<Mutex<UploadProgress>>,
    _temporary: Option<TemporaryFile>,
}

impl UploadContent {
    /// Returns a new request body that starts at the first byte.
    pub fn body(&self) -> Body {
        let first = BodyReader {
            source: self.source.clone(),
            progress: self.progress.clone(),
            start: 0,
            end: self.size,
        };
        Body::wrap_stream(stream::try_unfold(first, BodyReader::next))
    }

    /// Returns a counter that increases while a body is being sent.
    pub fn pieces_sent(&self) -> u64 {
        self.progress.lock().pieces
    }

    /// Returns an error if the local file could not be read, for example because it has shrunk.
    /// Call this after an upload request fails. Otherwise a problem with the file would look like a
    /// network failure.
    pub fn check(&self) -> Result {
        self.progress
            .lock()
            .failure
            .as_ref()
            .map_or(Ok(()), |error| Err(unreadable(&self.name, error)))
    }
}

struct BodyReader {
    source: ContentSource,
    progress: Arc<Mutex<UploadProgress>>,
    start: u64,
    end: u64,
}

impl BodyReader {
    async fn next(self) -> io::Result<Option<(Bytes, Self)>> {
        let length = (self.end - self.start).min(PIECE_BYTES as u64) as usize;
        if length == 0 {
            return Ok(None);
        }

        let read = match &self.source {
            ContentSource::Bytes(bytes) => {
                Ok(bytes.slice(self.start as usize..self.start as usize + length))
            }
            ContentSource::File(file) => file.read_at(self.start, length).await,
        };
        match read {
            Ok(piece) => {
                self.progress.lock().pieces += 1;
                let rest = Self {
                    start: self.start + length as u64,
                    ..self
                };
                Ok(Some((piece, rest)))
            }
            Err(error) => {
                let kind = error.kind();
                self.progress.lock().failure = Some(error);
                Err(kind.into())
            }
        }
    }
}
