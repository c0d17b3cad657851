//! Reads and writes local files on Tokio's blocking threads.

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::client::transport::api::random_key;

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)?
}

#[derive(Clone)]
pub struct OpenFile(Arc<Mutex<fs::File>>);

impl OpenFile {
    /// Opens a file for reading, and returns it with its size.
    pub async fn open(path: PathBuf) -> io::Result<(Self, u64)> {
        blocking(move || {
            let metadata = fs::metadata(&path)?;
            if !metadata.is_file() {
                return Err(io::Error::other("it is not a regular file"));
            }
            Ok((
                Self(Arc::new(Mutex::new(fs::File::open(path)?))),
                metadata.len(),
            ))
        })
        .await
    }

    pub async fn read_at(&self, start: u64, length: usize) -> io::Result<Bytes> {
        let file = self.0.clone();
        blocking(move || {
            let mut file = file.lock();
            let mut piece = vec![0; length];
            file.seek(SeekFrom::Start(start))?;
            file.read_exact(&mut piece)?;
            Ok(piece.into())
        })
        .await
    }

    pub async fn append(&self, piece: Bytes) -> io::Result<()> {
        let file = self.0.clone();
        blocking(move || file.lock().write_all(&piece)).await
    }
}

/// A temporary file, which is removed on drop unless it has been renamed.
pub struct TemporaryFile {
    pub file: OpenFile,
    path: PathBuf,
}

impl TemporaryFile {
    /// Creates a temporary file that other users of the machine cannot read.
    pub async fn private() -> io::Result<Self> {
        let mut options = OpenOptions::new();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        Self::create(&std::env::temp_dir(), options).await
    }

    pub async fn beside(path: &Path) -> io::Result<Self> {
        Self::create(path.parent().unwrap_or(path), OpenOptions::new()).await
    }

    async fn create(folder: &Path, mut options: OpenOptions) -> io::Result<Self> {
        let path = folder.join(format!(".muster-{}", random_key()));
        blocking(move || {
            let file = options
                .read(true)
                .write(true)
                .create_new(true)
                .open(&path)?;
            Ok(Self {
                file: OpenFile(Arc::new(Mutex::new(file))),
                path,
            })
        })
        .await
    }

    pub async fn rename(self, to: &Path) -> io::Result<()> {
        let from = self.path.clone();
        let to = to.to_owned();
        blocking(move || fs::rename(from, to)).await
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}
