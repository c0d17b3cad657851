//! Sets variables in a folder's `.env` file, and preserves the rest of the file.
//!
//! The file is modified in place, because a replacement file would not have the same owner, mode,
//! access control list and hard links. Also, a file that is mounted into a container cannot be
//! replaced.

mod assignments;

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use muster_agents::settings::{ENV_FILE, env_file_text, value_in};

use self::assignments::with_variable;
use crate::cli::RunError;
use crate::cli::common::output;
use crate::config;

pub(super) const URL_VARIABLE: &str = "MUSTER_URL";
pub(super) const KEY_VARIABLE: &str = "MUSTER_KEY";
pub(super) const CLIENT_KEY_VARIABLE: &str = "MUSTER_CLIENT_KEY";
pub(super) const SIGNING_KEY_VARIABLE: &str = "MUSTER_SIGNING_KEY";

const OWNER_ONLY: u32 = 0o600;
const OTHERS_MAY_READ: u32 = 0o004;

pub(crate) struct EnvFile {
    path: PathBuf,
    /// The bytes on disk.
    stored_bytes: Vec<u8>,
    /// The file's text without a byte order mark.
    content: Vec<u8>,
}

impl fmt::Display for EnvFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.path.display())
    }
}

impl EnvFile {
    /// Reads the `.env` file in `folder`. A missing file is treated as empty.
    pub(crate) fn read(folder: &Path) -> io::Result<Self> {
        let path = folder.join(ENV_FILE);
        let with_file_name = |error: io::Error| with_path(&path, &error);
        if fs::metadata(&path).is_ok_and(|metadata| metadata.is_dir()) {
            return Err(with_file_name(io::Error::other(
                "is a folder, but Muster needs to save its keys in a file with that name. Rename the \
                 folder. If the folder is a Python virtual environment, recreate the environment with \
                 `python -m venv .venv`.",
            )));
        }

        // Reading a named pipe could block forever.
        if fs::metadata(&path).is_ok_and(|metadata| !metadata.is_file()) {
            return Err(with_file_name(io::Error::other(
                "is not a regular file, so Muster cannot save its keys there. Run this command in \
                 another folder.",
            )));
        }

        let stored = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read.map_err(with_file_name)?,
        };
        let content = env_file_text(&stored).map_err(with_file_name)?.into();
        Ok(Self {
            path,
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

        let new_bytes = with_mark_of(&self.stored_bytes, &self.content);
        if new_bytes != self.stored_bytes {
            open_for_writing(&self.path)
                .and_then(|file| overwrite(&file, &new_bytes))
                .map_err(|error| with_path(&self.path, &error))?;
            self.stored_bytes = new_bytes;
        }

        Ok(())
    }

    /// Fails if the file exists but is not writable. Callers check this before they create a key,
    /// because a key that cannot be saved is lost.
    pub(crate) fn require_writable(&self) -> io::Result<()> {
        match OpenOptions::new().write(true).open(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(with_path(&self.path, &error))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn warn_if_readable_by_all(&self) {
        if fs::metadata(&self.path).is_ok_and(|metadata| metadata.mode() & OTHERS_MAY_READ != 0) {
            let short_path = self.path.strip_prefix(".").unwrap_or(&self.path);
            output::print_to_stderr(&format!(
                "Every user of this machine can read the keys in {self}: run `chmod o-r {}`.",
                short_path.display()
            ));
        }
    }

    /// Warns about variables in the shell's environment that override the values in the file.
    pub(crate) fn warn_about_overrides(&self) -> Result<(), RunError> {
        for (name, exported) in config::environment()? {
            let is_written = [URL_VARIABLE, KEY_VARIABLE, CLIENT_KEY_VARIABLE]
                .contains(&name.as_str())
                || name == SIGNING_KEY_VARIABLE && self.value(SIGNING_KEY_VARIABLE).is_some();
            if is_written
                && !exported.is_empty()
                && self.value(&name) != config::clean_value(&exported)
            {
                output::print_to_stderr(&format!(
                    "{name} has another value in this shell, which overrides {self}. Unset the variable."
                ));
            }
        }

        Ok(())
    }
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Adds a byte order mark to `content` if `stored` has one.
fn with_mark_of(stored: &[u8], content: &[u8]) -> Vec<u8> {
    match stored {
        [0xef, 0xbb, 0xbf, ..] => [&stored[..3], content].concat(),
        _ => content.to_vec(),
    }
}

/// Opens the file for writing, and creates it if necessary.
///
/// A new file is readable only by its owner, because it contains keys. When running as root, this
/// function gives a new file to the folder's owner, so that this user's programs can read it.
fn open_for_writing(path: &Path) -> io::Result<File> {
    let is_new = fs::symlink_metadata(path).is_err();
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .create_new(is_new)
        .truncate(false)
        .mode(OWNER_ONLY)
        .open(path)?;

    if is_new && rustix::process::geteuid().is_root() {
        let folder = fs::metadata(path.with_file_name("."))?;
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
