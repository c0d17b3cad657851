//! Sets variables in `./.env`, and preserves the rest of the file.
//!
//! The file is modified in place, because a replacement file would not have the same owner, mode,
//! access control list and hard links. Also, a file that is mounted into a container cannot be
//! replaced.

mod assignments;

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, fchown};

use muster_agents::settings::{ENV_FILE, read_env_file, value_in};

use self::assignments::with_variable;

const OWNER_ONLY: u32 = 0o600;
const OTHERS_MAY_READ: u32 = 0o004;

pub(crate) struct EnvFile {
    /// The bytes on disk.
    stored_bytes: Vec<u8>,
    /// The file's text without a byte order mark. UTF-16 is converted to UTF-8.
    content: Vec<u8>,
}

impl EnvFile {
    /// Reads `./.env`. A missing file is treated as empty.
    pub(crate) fn read() -> io::Result<Self> {
        if fs::metadata(ENV_FILE).is_ok_and(|metadata| metadata.is_dir()) {
            return Err(with_file_name(io::Error::other(
                "is a folder, but Muster needs to save its keys in a file with that name. Rename the \
                 folder. If the folder is a Python virtual environment, recreate the environment with \
                 `python -m venv .venv`.",
            )));
        }

        // Reading a named pipe could block forever.
        if fs::metadata(ENV_FILE).is_ok_and(|metadata| !metadata.is_file()) {
            return Err(with_file_name(io::Error::other(
                "is not a regular file, so Muster cannot save its keys there. Run this command in \
                 another folder.",
            )));
        }

        let stored = match fs::read(ENV_FILE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read.map_err(with_file_name)?,
        };
        let content = read_env_file().map_err(with_file_name)?;

        // Check that encoding the text again reproduces the original bytes. If it does not, saving
        // an edit would corrupt the file.
        if content.contains(&0) || encode_like(&stored, &content) != stored {
            return Err(with_file_name(io::Error::other(
                "has an unknown encoding; save it as UTF-8",
            )));
        }
        Ok(Self {
            stored_bytes: stored,
            content,
        })
    }

    pub(crate) fn value(&self, name: &str) -> Option<String> {
        value_in(&self.content, name).filter(|value| !value.is_empty())
    }

    pub(crate) fn set(&mut self, variables: &[(&str, String)]) -> io::Result<()> {
        for (name, value) in variables {
            self.content = with_variable(&self.content, name, value);
        }

        let new_bytes = encode_like(&self.stored_bytes, &self.content);
        if new_bytes != self.stored_bytes {
            open_for_writing()
                .and_then(|file| overwrite(&file, &new_bytes))
                .map_err(with_file_name)?;
            self.stored_bytes = new_bytes;
        }

        Ok(())
    }
}

/// Fails if the file exists but is not writable. Callers check this before they create a key,
/// because a key that cannot be saved is lost.
pub(crate) fn require_writable() -> io::Result<()> {
    match OpenOptions::new().write(true).open(ENV_FILE) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(with_file_name(error)),
        _ => Ok(()),
    }
}

pub(crate) fn is_readable_by_all() -> bool {
    fs::metadata(ENV_FILE).is_ok_and(|metadata| metadata.mode() & OTHERS_MAY_READ != 0)
}

fn with_file_name(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("./{ENV_FILE}: {error}"))
}

/// Encodes `content` with the same encoding and byte order mark as `stored`.
fn encode_like(stored: &[u8], content: &[u8]) -> Vec<u8> {
    let to_utf16 = |to_bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
        let text = format!("\u{feff}{}", String::from_utf8_lossy(content));
        text.encode_utf16().flat_map(to_bytes).collect()
    };
    match stored {
        [0xff, 0xfe, ..] => to_utf16(u16::to_le_bytes),
        [0xfe, 0xff, ..] => to_utf16(u16::to_be_bytes),
        [0xef, 0xbb, 0xbf, ..] => [&stored[..3], content].concat(),
        _ => content.to_vec(),
    }
}

/// Opens the file for writing, and creates it if necessary.
///
/// A new file is readable only by its owner, because it contains keys. When running as root, this
/// function gives a new file to the folder's owner, so that this user's programs can read it.
fn open_for_writing() -> io::Result<File> {
    let is_new = fs::symlink_metadata(ENV_FILE).is_err();
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .create_new(is_new)
        .truncate(false)
        .mode(OWNER_ONLY)
        .open(ENV_FILE)?;

    if is_new && rustix::process::geteuid().is_root() {
        let folder = fs::metadata(".")?;
        // An error is ignored, because some mounts have a fixed owner for all files.
        let _ = fchown(&file, Some(folder.uid()), Some(folder.gid()));
    }
    Ok(file)
}

/// Replaces the file's contents. If the file has to grow, the bytes beyond its old end are written
/// first. That way, if the disk is full, the write fails while the old contents are still intact.
fn overwrite(file: &File, content: &[u8]) -> io::Result<()> {
    let old_length = file.metadata()?.len();
    let additional_bytes = usize::try_from(old_length)
        .ok()
        .and_then(|length| content.get(length..))
        .unwrap_or_default();
    if let Err(error) = file
        .write_all_at(additional_bytes, old_length)
        .and_then(|()| file.sync_all())
    {
        file.set_len(old_length)?;
        return Err(error);
    }

    file.write_all_at(content, 0)?;
    file.set_len(content.len() as u64)?;
    file.sync_all()
}
