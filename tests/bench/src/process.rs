//! A server under test as a process, and what the kernel has counted for it and its descendants.

use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use muster_tests::{free_port, siege};
use rustix::process::{Pid, Signal};

/// How long a server may take to listen.
const PATIENCE: Duration = Duration::from_secs(20);

/// A process, killed with its descendants when this is dropped.
pub struct Process {
    child: Child,
    pub address: SocketAddr,
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.has_ended() {
            return;
        }
        for pid in family(self.child.id())
            .into_iter()
            .filter_map(|pid| Pid::from_raw(pid.cast_signed()))
        {
            let _gone = rustix::process::kill_process(pid, Signal::KILL);
        }
        let _gone = self.child.wait();
    }
}

impl Process {
    /// Starts a server that is going to listen at `address`.
    pub fn spawn(command: &mut Command, address: SocketAddr) -> Self {
        let child = command
            .spawn()
            .unwrap_or_else(|error| panic!("{:?}: {error}", command.get_program()));
        Self { child, address }
    }

    /// Starts one of this program's own baseline servers.
    pub fn baseline(name: &str) -> Self {
        let address = free_address();
        let mut command = Command::new(std::env::current_exe().unwrap());
        Self::spawn(command.args([name, &address.to_string()]), address).listening()
    }

    /// Waits until it accepts connections.
    pub fn listening(mut self) -> Self {
        let end = Instant::now() + PATIENCE;
        while TcpStream::connect(self.address).is_err() {
            assert!(
                !self.has_ended(),
                "the server ended before it listened at {}",
                self.address
            );
            assert!(Instant::now() < end, "nothing listens at {}", self.address);
            std::thread::sleep(Duration::from_millis(5));
        }

        self
    }

    pub fn has_ended(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    /// Ends it at once, as a crash would.
    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        let _status = self.child.wait().unwrap();
    }

    /// Asks it to end.
    pub fn terminate(&self) {
        rustix::process::kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
    }

    /// Seconds of CPU so far.
    pub fn cpu(&self) -> f64 {
        family(self.child.id()).into_iter().map(cpu_of).sum()
    }

    /// How often one of its threads has gone to sleep, and so had to be woken.
    pub fn wakeups(&self) -> u64 {
        let of_thread = |status: String| {
            let count = status
                .lines()
                .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
            count.trim().parse::<u64>().ok()
        };
        let threads = family(self.child.id())
            .into_iter()
            .flat_map(|pid| of_threads(pid, "status"));
        threads.filter_map(of_thread).sum()
    }

    /// Resident bytes.
    pub fn resident(&self) -> u64 {
        family(self.child.id())
            .into_iter()
            .map(siege::resident)
            .sum()
    }

    /// The most resident bytes it ever had.
    pub fn peak(&self) -> u64 {
        siege::peak(self.child.id())
    }

    /// Files and sockets it has open.
    pub fn descriptors(&self) -> usize {
        siege::descriptors(self.child.id())
    }
}

/// Seconds of CPU of the load generator.
pub fn own_cpu() -> f64 {
    cpu_of(std::process::id())
}

/// Seconds of CPU of one process.
pub fn cpu_of(pid: u32) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let fields: Vec<&str> = stat
        .rsplit_once(')')
        .unwrap()
        .1
        .split_whitespace()
        .collect();
    let ticks = |at: usize| fields[at].parse::<f64>().unwrap();
    let nanos = |schedstat: &String| schedstat.split_whitespace().next()?.parse::<f64>().ok();
    let of_live_threads: f64 = of_threads(pid, "schedstat").iter().filter_map(nanos).sum();

    // Both fall short: user and system time are rounded down to 10 ms, and the exact sum lacks
    // threads that have ended.
    ((ticks(11) + ticks(12)) / 100.0).max(of_live_threads / 1e9)
}

/// A process and its descendants: a peer may be a shell's child, or have workers.
fn family(pid: u32) -> Vec<u32> {
    let parent_of = |pid: u32| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        stat.rsplit_once(')')?
            .1
            .split_whitespace()
            .nth(1)?
            .parse::<u32>()
            .ok()
    };

    let names = std::fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .map(|entry| entry.file_name());
    let pids = names.filter_map(|name| name.to_str()?.parse::<u32>().ok());
    let all: Vec<(u32, u32)> = pids
        .filter_map(|pid| Some((pid, parent_of(pid)?)))
        .collect();
    let mut found = vec![pid];
    let mut next = 0;

    while let Some(&known) = found.get(next) {
        found.extend(
            all.iter()
                .filter(|(_, parent)| *parent == known)
                .map(|(child, _)| *child),
        );
        next += 1;
    }

    found
}

/// One file of `/proc` for each thread of a process.
fn of_threads(pid: u32, file: &str) -> Vec<String> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    threads
        .filter_map(|thread| std::fs::read_to_string(thread.path().join(file)).ok())
        .collect()
}

/// An address of loopback that nobody listens on.
pub fn free_address() -> SocketAddr {
    ([127, 0, 0, 1], free_port()).into()
}
