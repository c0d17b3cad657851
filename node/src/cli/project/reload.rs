//! `muster watch`: runs a worker, and restarts it when its source files change.
//!
//! The command polls the files, because change notifications do not work on many container mounts
//! and network file systems.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use clap::Args;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process_group};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use crate::cli::common::output;
use crate::cli::{RunError, wait_for_shutdown_signal};

const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// The files must stay unchanged for this long before the worker starts, so that a checkout or a
/// formatter causes only one restart.
const SETTLE_INTERVAL: Duration = Duration::from_millis(100);
const SETTLE_ROUNDS_MAX: usize = 20;
/// How long the worker may take to exit before it is killed. This must exceed the five seconds that
/// the libraries give a stopped handler to clean up.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const ENTRIES_MAX: usize = 100_000;
const EXTENSIONS: [&str; 11] = [
    "py", "js", "mjs", "cjs", "jsx", "ts", "mts", "cts", "tsx", "rs", "toml",
];
const GENERATED_FOLDERS: [&str; 5] = ["node_modules", "__pycache__", "target", "dist", "build"];

#[derive(Args)]
pub(crate) struct ReloadArguments {
    #[command(flatten)]
    sources: WatchedPaths,
    /// The command that starts the worker, such as `python worker.py`.
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
}

#[derive(Args)]
struct WatchedPaths {
    /// A folder or file to watch. You can repeat this flag.
    #[arg(long = "path", value_name = "PATH", default_value = ".")]
    paths: Vec<PathBuf>,
    /// Additional file extensions to watch, such as md,json. Python, JavaScript, TypeScript, Rust and TOML files are
    /// always watched.
    #[arg(long = "ext", value_name = "LIST", value_delimiter = ',')]
    extensions: Vec<String>,
    /// A folder or file to ignore, such as the worker's output folder. You can repeat this flag.
    #[arg(long = "ignore", value_name = "PATH")]
    ignored: Vec<PathBuf>,
}

/// The modification time and size of each watched file.
type FileSnapshot = BTreeMap<PathBuf, (Option<SystemTime>, u64)>;

impl WatchedPaths {
    fn is_watched(&self, path: &Path, is_folder: bool) -> bool {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with('.') {
            return name == ".env" && !is_folder;
        }
        if is_folder {
            return !GENERATED_FOLDERS.contains(&&*name) && !path.join("pyvenv.cfg").exists();
        }

        let extension = path.extension().unwrap_or_default();
        let extra_extensions = self
            .extensions
            .iter()
            .map(|argument| argument.trim().trim_start_matches(['*', '.']));
        extra_extensions
            .chain(EXTENSIONS)
            .any(|watched| extension.eq_ignore_ascii_case(watched))
    }

    /// Records the current state of the watched files. Files that disappear during the scan are
    /// skipped. Symbolic links to folders are not followed, because they may form a cycle.
    fn snapshot(&self) -> Result<FileSnapshot, RunError> {
        let resolved = |paths: &[PathBuf]| -> Vec<PathBuf> {
            paths.iter().flat_map(std::fs::canonicalize).collect()
        };
        let mut unvisited = resolved(&self.paths);
        let ignored = resolved(&self.ignored);
        let mut files = FileSnapshot::new();
        let mut entry_count = 0;

        while let Some(path) = unvisited.pop() {
            if ignored.contains(&path) {
                continue;
            }
            let Ok(metadata) = path.metadata() else {
                continue;
            };

            if metadata.is_file() {
                files.insert(path, (metadata.modified().ok(), metadata.len()));
            } else if !path.is_symlink() {
                for entry in path.read_dir().into_iter().flatten().flatten() {
                    entry_count += 1;
                    let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
                    let entry_path = entry.path();
                    if self.is_watched(&entry_path, is_folder) {
                        unvisited.push(entry_path);
                    }
                }
            }

            if entry_count > ENTRIES_MAX {
                return Err(format!(
                    "there are more than {ENTRIES_MAX} files to check for changes. Use --path or --ignore to watch fewer files."
                )
                .into());
            }
        }

        Ok(files)
    }

    /// Waits until a file is added, changed or removed, and returns its path.
    async fn wait_for_change(&self, before: &FileSnapshot) -> Result<PathBuf, RunError> {
        loop {
            sleep(POLL_INTERVAL).await;
            let current = self.snapshot()?;
            if let Some(path) = current
                .keys()
                .chain(before.keys())
                .find(|path| current.get(*path) != before.get(*path))
            {
                return Ok(path.clone());
            }
        }
    }

    /// Waits a limited time for the files to stop changing, and returns their latest state.
    async fn wait_until_settled(&self) -> Result<FileSnapshot, RunError> {
        let mut files = self.snapshot()?;
        for _ in 0..SETTLE_ROUNDS_MAX {
            sleep(SETTLE_INTERVAL).await;
            let previous = std::mem::replace(&mut files, self.snapshot()?);
            if previous == files {
                break;
            }
        }
        Ok(files)
    }
}

/// The process group of the worker command. Dropping this value kills any remaining processes.
struct WorkerProcessGroup {
    child: Child,
    group: Pid,
}

impl WorkerProcessGroup {
    fn start(command: &[OsString]) -> Result<Self, RunError> {
        let (program, arguments) = command.split_first().ok_or(
            "the worker's command is missing. For example, run `muster watch -- python worker.py`.",
        )?;
        let child = Command::new(program)
            .args(arguments)
            .env("MUSTER_DRAIN_SECONDS", "0")
            // A background process group would be suspended if it read from the terminal.
            .stdin(Stdio::null())
            .process_group(0)
            .spawn()
            .map_err(|error| format!("cannot start {}: {error}", Path::new(program).display()))?;

        let group = child.id().and_then(|id| Pid::from_raw(id.cast_signed())).ok_or(
            "`muster watch` started the worker, but could not get its process id. Run the command again",
        )?;
        Ok(Self { child, group })
    }

    /// Sends SIGTERM and waits for the process group to exit. The worker gets the signal first. Its
    /// subprocesses get the signal only after the worker has exited. Otherwise a task handler could
    /// see its subprocess die, and report the task as failed.
    async fn terminate(&mut self) {
        if self.child.id().is_some() {
            let _ = kill_process(self.group, Signal::TERM);
        }
        let _ = self.child.wait().await;

        // A wrapper such as a shell may have exited without passing the signal on.
        let _ = kill_process_group(self.group, Signal::TERM);
        while test_kill_process_group(self.group).is_ok() {
            sleep(SETTLE_INTERVAL).await;
        }
    }
}

impl Drop for WorkerProcessGroup {
    fn drop(&mut self) {
        let _ = kill_process_group(self.group, Signal::KILL);
    }
}

async fn stop_worker(running: &mut Option<WorkerProcessGroup>) {
    if let Some(worker) = running
        && timeout(STOP_TIMEOUT, worker.terminate()).await.is_err()
    {
        output::print_to_stderr(&format!(
            "muster: killing the worker, which did not exit within {} s.",
            STOP_TIMEOUT.as_secs()
        ));
    }
    *running = None;
}

/// Starts the worker, and restarts it after each change. Returns only if an error occurs.
async fn supervise(
    ReloadArguments { sources, command }: &ReloadArguments,
    running: &mut Option<WorkerProcessGroup>,
) -> Result<(), RunError> {
    loop {
        let files = sources.wait_until_settled().await?;
        let worker = running.insert(WorkerProcessGroup::start(command)?);
        let changed = tokio::select! {
            changed = sources.wait_for_change(&files) => changed?,
            status = worker.child.wait() => {
                output::print_to_stderr(&format!("muster: the worker ended ({}). Waiting for a file to change.", status?));
                stop_worker(running).await;
                sources.wait_for_change(&files).await?
            }
        };

        output::print_to_stderr(&format!(
            "muster: {} changed. Restarting the worker.",
            changed.display()
        ));
        stop_worker(running).await;
    }
}

pub(crate) async fn run(arguments: ReloadArguments) -> Result<(), RunError> {
    for path in &arguments.sources.paths {
        path.metadata()
            .map_err(|error| format!("cannot watch {}: {error}", path.display()))?;
    }

    // When the terminal closes, this process receives SIGHUP. The worker does not, because it is in
    // its own process group. So this process has to handle the signal and stop the worker.
    let mut hangup = signal(SignalKind::hangup())?;
    let mut running = None;
    let result = tokio::select! {
        () = wait_for_shutdown_signal() => Ok(()),
        _ = hangup.recv() => Ok(()),
        result = Box::pin(supervise(&arguments, &mut running)) => result,
    };

    // A second signal skips the graceful stop.
    tokio::select! {
        () = stop_worker(&mut running) => {}
        () = wait_for_shutdown_signal() => {}
    }
    result
}
