//! A real PostgreSQL server for tests, in a folder of its own, on a port of its own. It ends with
//! whoever started it.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on ends"
)]
#![allow(
    clippy::disallowed_methods,
    reason = "tests measure real time and read the environment"
)]

mod template;

use std::net::{TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

/// The superuser's password: whoever has it can only reach what a test has made.
pub const PASSWORD: &str = "only-for-tests";
/// How long the server may take to start, or to end.
const PATIENCE: Duration = Duration::from_secs(60);

/// A running server. It is ended, and its folder removed, when this is dropped.
pub struct Server {
    /// Where it listens, on 127.0.0.1.
    pub port: u16,
    folder: tempfile::TempDir,
    settings: Vec<String>,
    child: Option<Child>,
}

impl Server {
    /// Starts an empty server whose commits wait for the disk, as benchmarks need.
    #[must_use]
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// The same for tests. Even a server that is killed loses nothing, because the kernel has its
    /// writes.
    #[must_use]
    pub fn start_without_fsync() -> Self {
        Self::start_with(&["fsync=off", "full_page_writes=off"])
    }

    /// The same with settings such as `ssl=on`.
    #[must_use]
    pub fn start_with(settings: &[&str]) -> Self {
        let folder = server_folder();
        template::copy_to(&folder.path().join("data"));
        let settings = settings
            .iter()
            .map(|setting| (*setting).to_owned())
            .collect();

        let mut server = Self {
            port: free_port(),
            folder,
            settings,
            child: None,
        };
        server.launch();
        server
    }

    /// Starts a standby that follows this server from now on. It answers questions, and takes no
    /// writes until it is promoted.
    #[must_use]
    pub fn standby(&self) -> Self {
        let folder = server_folder();
        let mut copy = unprivileged_command(&program("pg_basebackup"));
        copy.args([
            "--write-recovery-conf",
            "--wal-method=stream",
            "--checkpoint=fast",
            "--no-sync",
        ]);

        copy.arg("--pgdata")
            .arg(folder.path().join("data"))
            .arg("--dbname")
            .arg(self.url("postgres"));
        check(&mut copy);
        let mut standby = Self {
            port: free_port(),
            folder,
            settings: self.settings.clone(),
            child: None,
        };
        standby.launch();
        standby
    }

    /// Has commits wait until a standby has them too, or no longer; comes back when that holds.
    pub fn confirm_by_standby(&self, confirmed: bool) {
        self.set(
            "synchronous_standby_names",
            if confirmed { "*" } else { "" },
        );
        let sql = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync'";
        let end = Instant::now() + PATIENCE;
        while confirmed && self.query("postgres", sql) != "1" {
            assert!(Instant::now() < end, "no standby follows:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Changes a setting of the running server, for the connections that are open, too.
    pub fn set(&self, name: &str, value: &str) {
        let _none = self.query("postgres", &format!("ALTER SYSTEM SET {name} = '{value}'"));
        let _none = self.query("postgres", "SELECT pg_reload_conf()");
    }

    /// Makes a standby the server that takes writes.
    pub fn promote(&self) {
        assert_eq!(
            self.query("postgres", "SELECT pg_promote(true, 60)"),
            "t",
            "{}",
            self.log()
        );
    }

    /// Its folder, which belongs to whoever the server runs as.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Starts it, after it was stopped, on the same port and data.
    pub fn launch(&mut self) {
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.log_path())
            .unwrap();
        let mut command = server_command();
        command
            .arg("-D")
            .arg(self.folder.path().join("data"))
            .arg("-k")
            .arg(self.folder.path());

        command.args([
            "-p",
            &self.port.to_string(),
            "-c",
            "listen_addresses=127.0.0.1",
        ]);

        command.args(["-c", "max_connections=200", "-c", "shared_buffers=32MB"]);
        for setting in &self.settings {
            command.args(["-c", setting]);
        }

        self.child = Some(
            command
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(log)
                .spawn()
                .unwrap(),
        );

        let end = Instant::now() + PATIENCE;
        while !self.psql("postgres", "SELECT 1").status.success() {
            let exited = self.child.as_mut().unwrap().try_wait().unwrap();
            assert!(
                exited.is_none() && Instant::now() < end,
                "PostgreSQL did not start:\n{}",
                self.log()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Ends it at once, without a checkpoint, as a crash would.
    pub fn stop_immediately(&mut self) {
        self.stop("immediate");
    }

    fn stop(&mut self, mode: &str) {
        let Some(mut child) = self.child.take() else {
            return;
        };

        let mut command = unprivileged_command(&program("pg_ctl"));
        command
            .args(["stop", "--silent", "--mode", mode, "--pgdata"])
            .arg(self.folder.path().join("data"));
        let stopped = command.output();
        if !stopped.is_ok_and(|output| output.status.success()) {
            let _gone = child.kill();
        }
        let _status = child.wait();
    }

    /// Adds a database; gives its URL.
    #[must_use]
    pub fn database(&self, name: &str) -> String {
        let output = self.psql(
            "postgres",
            &format!("CREATE DATABASE {name} TEMPLATE template0"),
        );
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        self.url(name)
    }

    /// Adds a copy of a database, whose connections are ended for that; gives the copy's URL.
    #[must_use]
    pub fn copy_database(&self, original: &str, name: &str) -> String {
        let end = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{original}'"
        );
        let _ended = self.query("postgres", &end);
        let _none = self.query(
            "postgres",
            &format!("CREATE DATABASE {name} TEMPLATE {original}"),
        );
        self.url(name)
    }

    /// The URL of a database.
    #[must_use]
    pub fn url(&self, database: &str) -> String {
        format!(
            "postgres://postgres:{PASSWORD}@127.0.0.1:{}/{database}",
            self.port
        )
    }

    /// Runs SQL in a database, as its superuser; gives what it printed.
    #[must_use]
    pub fn query(&self, database: &str, sql: &str) -> String {
        let output = self.psql(database, sql);
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn psql(&self, database: &str, sql: &str) -> Output {
        Command::new(program("psql"))
            .args([
                "--no-psqlrc",
                "--quiet",
                "--tuples-only",
                "--no-align",
                "--command",
                sql,
            ])
            .arg(self.url(database))
            .output()
            .unwrap()
    }

    fn log_path(&self) -> PathBuf {
        self.folder.path().join("log")
    }

    /// Everything it has logged.
    #[must_use]
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.log_path()).unwrap_or_default()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop("immediate");
    }
}

/// A temporary folder that belongs to whoever the server runs as.
fn server_folder() -> tempfile::TempDir {
    let folder = tempfile::Builder::new()
        .prefix("muster-postgres-")
        .tempdir()
        .unwrap();
    hand_over(folder.path());
    folder
}

/// Gives a file or folder to whoever the server runs as.
pub fn hand_over(path: &Path) {
    if let Some((user, group)) = unprivileged() {
        std::os::unix::fs::chown(path, Some(user), Some(group)).unwrap();
    }
}

/// Somebody else, if this is root, whom PostgreSQL does not run as.
fn unprivileged() -> Option<(u32, u32)> {
    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let ids = |name: &str| {
        let mut fields = users
            .lines()
            .find(|line| line.starts_with(&format!("{name}:")))?
            .split(':')
            .skip(2);
        Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
    };

    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let is_root = status
        .lines()
        .any(|line| line.starts_with("Uid:") && line.split_whitespace().nth(2) == Some("0"));
    is_root.then(|| {
        ids("postgres")
            .or_else(|| ids("nobody"))
            .expect("a user other than root")
    })
}

fn unprivileged_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    if let Some((user, group)) = unprivileged() {
        command.uid(user).gid(group);
    }
    command.current_dir("/");
    command
}

/// The server, told by the kernel when whoever started it has ended, however that was.
fn server_command() -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "INT"]);
    if let Some((user, group)) = unprivileged() {
        command.args([
            format!("--reuid={user}"),
            format!("--regid={group}"),
            "--clear-groups".into(),
        ]);
    }

    command.arg("--").arg(program("postgres")).current_dir("/");
    command
}

/// A program of the newest PostgreSQL that is installed.
fn program(name: &str) -> PathBuf {
    let versions = std::fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten();
    let mut versions: Vec<(u32, PathBuf)> = versions
        .filter_map(|entry| {
            Some((
                entry.file_name().to_str()?.parse().ok()?,
                entry.path().join("bin").join(name),
            ))
        })
        .filter(|(_, path)| path.exists())
        .collect();
    versions.sort();
    versions.pop().map_or_else(|| name.into(), |(_, path)| path)
}

/// Runs a command that must succeed; gives its output.
fn check(command: &mut Command) -> Vec<u8> {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}: is PostgreSQL installed?"));
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    output.stdout
}

/// A port of 127.0.0.1 that nobody listens on now.
#[must_use]
pub fn free_port() -> u16 {
    free_ports(1)[0]
}

/// So many of them, no two the same.
#[must_use]
pub fn free_ports(count: usize) -> Vec<u16> {
    (0..count).map(|_| reserve_port()).collect()
}

/// Leaves a connection in TIME_WAIT on a port. For a minute the kernel then gives the port to no
/// other test, while a server that sets `SO_REUSEADDR` can bind it.
fn reserve_port() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let client = TcpStream::connect(address).unwrap();
    // TIME_WAIT is at the end that closes first.
    drop(listener.accept().unwrap());
    drop(client);
    address.port()
}
