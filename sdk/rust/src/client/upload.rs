//! What is to be uploaded, and its content as a request's body that can be sent again.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::disk::{OpenFile, Temporary};
use super::media_types::media_type_of;
use crate::dialer::Body;
use crate::error::{Error, Result};

const PIECE_BYTES: usize = 256 * 1024;

enum Data {
    Bytes(Bytes),
    Path(PathBuf),
    Stream(Pin<Box<dyn AsyncRead + Send>>),
}

/// A file to upload.
#[must_use]
pub struct Upload {
    data: Data,
    pub(crate) name: String,
    media_type: Option<String>,
}

impl Upload {
    /// Creates an upload from bytes or a string.
    pub fn bytes(name: &str, content: impl Into<Bytes>) -> Self {
        Self {
            data: Data::Bytes(content.into()),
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
            data: Data::Path(path),
            name,
            media_type: None,
        }
    }

    /// Creates an upload from a reader. The data is first copied to a temporary file, so that the
    /// upload can be retried.
    pub fn stream(name: &str, reader: impl AsyncRead + Send + 'static) -> Self {
        Self {
            data: Data::Stream(Box::pin(reader)),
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

    pub(super) async fn open(self) -> Result<Content> {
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
            Data::Bytes(bytes) => (Source::Bytes(bytes.clone()), bytes.len() as u64, None),
            Data::Path(path) => {
                let opened = OpenFile::open(path.clone()).await;
                let (file, size) = opened.map_err(|error| unreadable(path.display(), &error))?;
                (Source::File(file), size, None)
            }
            Data::Stream(reader) => {
                let (temporary, size) = spool(reader)
                    .await
                    .map_err(|error| unreadable(&name, &error))?;
                (Source::File(temporary.file.clone()), size, Some(temporary))
            }
        };

        Ok(Content {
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

async fn spool(mut reader: Pin<Box<dyn AsyncRead + Send>>) -> io::Result<(Temporary, u64)> {
    let temporary = Temporary::private().await?;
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
enum Source {
    Bytes(Bytes),
    File(OpenFile),
}

#[derive(Default)]
struct Progress {
    /// Of all tries together.
    pieces: u64,
    failure: Option<io::Error>,
}

pub struct Content {
    pub name: String,
    pub media_type: String,
    pub size: u64,
    source: Source,
    progress: Arc<Mutex<Progress>>,
    _temporary: Option<Temporary>,
}

impl Content {
    /// From the first byte.
    pub fn body(&self) -> Body {
        let first = Reading {
            source: self.source.clone(),
            progress: self.progress.clone(),
            start: 0,
            end: self.size,
        };
        StreamBody::new(stream::try_unfold(first, Reading::next)).boxed_unsync()
    }

    /// It grows while a body is being sent.
    pub fn pieces_sent(&self) -> u64 {
        self.progress.lock().pieces
    }

    /// A file that has shrunk fails its request as an outage does, and this tells them apart.
    pub fn check(&self) -> Result {
        self.progress
            .lock()
            .failure
            .as_ref()
            .map_or(Ok(()), |error| Err(unreadable(&self.name, error)))
    }
}

struct Reading {
    source: Source,
    progress: Arc<Mutex<Progress>>,
    start: u64,
    end: u64,
}

impl Reading {
    async fn next(self) -> io::Result<Option<(Frame<Bytes>, Self)>> {
        let length = (self.end - self.start).min(PIECE_BYTES as u64) as usize;
        if length == 0 {
            return Ok(None);
        }

        let read = match &self.source {
            Source::Bytes(bytes) => {
                Ok(bytes.slice(self.start as usize..self.start as usize + length))
            }
            Source::File(file) => file.read_at(self.start, length).await,
        };
        match read {
            Ok(piece) => {
                self.progress.lock().pieces += 1;
                Ok(Some((
                    Frame::data(piece),
                    Self {
                        start: self.start + length as u64,
                        ..self
                    },
                )))
            }
            Err(error) => {
                let kind = error.kind();
                self.progress.lock().failure = Some(error);
                Err(kind.into())
            }
        }
    }
}
