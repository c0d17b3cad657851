//! Reads secret files again when they change, so that passwords and certificates can be rotated
//! without a restart.

use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use parking_lot::Mutex;

/// A file's inode, size and change time (seconds and nanoseconds), or `None` if the file cannot be
/// found. The modification time is not used, because copying a file can preserve it.
type FileVersion = Option<(u64, u64, i64, i64)>;

type LoadFunction<T> = Box<dyn Fn() -> Result<T, String> + Send + Sync>;

/// A value that is loaded from files. When one of the files changes, the value is loaded again the
/// next time it is used.
pub struct Reloading<T> {
    name: &'static str,
    files: Vec<PathBuf>,
    load: LoadFunction<T>,
    state: Mutex<ReloadState<T>>,
}

struct ReloadState<T> {
    value: T,
    loaded_versions: Vec<FileVersion>,
    /// The versions of the files at the last logged failure. Loading is retried on each use, but
    /// the same failure is logged only once.
    failed_versions: Vec<FileVersion>,
}

/// Returns the current version of each file. This follows symbolic links, because Kubernetes and
/// Certbot replace the links instead of the files.
fn file_versions(files: &[PathBuf]) -> Vec<FileVersion> {
    let metadata = files.iter().map(|file| file.metadata().ok());
    metadata
        .map(|file| file.map(|file| (file.ino(), file.size(), file.ctime(), file.ctime_nsec())))
        .collect()
}

impl<T: Clone> Reloading<T> {
    /// Loads the value for the first time. `name` describes it in the log.
    ///
    /// # Errors
    /// Fails with the error of `load`, which must not contain a secret.
    pub fn new(
        name: &'static str,
        files: Vec<PathBuf>,
        load: impl Fn() -> Result<T, String> + Send + Sync + 'static,
    ) -> Result<Self, String> {
        let loaded_versions = file_versions(&files);
        let state = Mutex::new(ReloadState {
            value: load()?,
            loaded_versions,
            failed_versions: Vec::new(),
        });

        Ok(Self {
            name,
            files,
            load: Box::new(load),
            state,
        })
    }

    /// Returns the value from the current files. If the files cannot be loaded, returns the last
    /// valid value.
    pub fn current(&self) -> T {
        let versions = file_versions(&self.files);
        let mut state = self.state.lock();
        if versions != state.loaded_versions {
            match (self.load)() {
                Ok(value) => {
                    tracing::info!("reloaded {}", self.name);
                    *state = ReloadState {
                        value,
                        loaded_versions: versions,
                        failed_versions: Vec::new(),
                    };
                }
                Err(_) if versions == state.failed_versions => {}
                Err(error) => {
                    tracing::error!(%error, "cannot reload {}; the previous version stays in use", self.name);
                    state.failed_versions = versions;
                }
            }
        }

        state.value.clone()
    }
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}
