//! Reads secret files again when they change, so that passwords and certificates can be rotated
//! without a restart.

use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use parking_lot::Mutex;

/// A file's inode, size and change time (seconds and nanoseconds), or `None` if the file cannot be
/// found. The modification time is not used, because copying a file can preserve it.
type Stamp = Option<(u64, u64, i64, i64)>;

type Load<T> = Box<dyn Fn() -> Result<T, String> + Send + Sync>;

/// A value that is loaded from files, and loaded again on its first use after one of them has
/// changed.
pub struct Reloading<T> {
    name: &'static str,
    files: Vec<PathBuf>,
    load: Load<T>,
    state: Mutex<State<T>>,
}

struct State<T> {
    value: T,
    loaded: Vec<Stamp>,
    /// The versions of the files at the last logged failure. Loading is retried on each use, but
    /// the same failure is logged only once.
    failed: Vec<Stamp>,
}

/// Returns the current version of each file. This follows symbolic links, because Kubernetes and
/// Certbot replace the links instead of the files.
fn stamps(files: &[PathBuf]) -> Vec<Stamp> {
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
        let loaded_versions = stamps(&files);
        let state = Mutex::new(State {
            value: load()?,
            loaded: loaded_versions,
            failed: Vec::new(),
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
        let versions = stamps(&self.files);
        let mut state = self.state.lock();
        if versions != state.loaded {
            match (self.load)() {
                Ok(value) => {
                    tracing::info!("reloaded {}", self.name);
                    *state = State {
                        value,
                        loaded: versions,
                        failed: Vec::new(),
                    };
                }
                Err(_) if versions == state.failed => {}
                Err(error) => {
                    tracing::error!(%error, "cannot reload {}; the previous version stays in use", self.name);
                    state.failed = versions;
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
