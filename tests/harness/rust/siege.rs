//! A node under attack: what it grows by, whether an innocent client is served meanwhile, and what
//! stays afterwards.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use http::Method;

use crate::raw::{Raw, text};
use crate::{Agent, Node, links};

/// 1,024 bytes.
pub const KIB: u64 = 1_024;
/// 1,024 KiB.
pub const MIB: u64 = 1_024 * KIB;
/// What a joined socket may take besides what its peer makes it hold: tasks, actors, their
/// mailboxes, and what the allocator loses between them. In a build without optimisation.
pub const SOCKET_BYTES: u64 = 48 * KIB;
/// What a node may grow by besides, whatever is done to it: buffers of threads, pages of the store,
/// arenas.
pub const NODE_BYTES: u64 = 8 * MIB;
/// How long memory may take to come back.
const RETURN_TIME: Duration = Duration::from_secs(60);
/// What may stay of what a node grew by, besides half of it: pages that hold a little of something
/// else.
const KEPT_BYTES: u64 = 4 * MIB;
/// How long the node may take to notice that peers are gone.
const PATIENCE: Duration = Duration::from_secs(60);

/// Timeouts that no test outlasts. A test of one of them sets it.
const LONG_TIMEOUTS: [&str; 4] = [
    "limits.handshake_timeout_ms=600000",
    "limits.http_idle_timeout_ms=600000",
    "limits.longpoll_window_ms=600000",
    "limits.socket_idle_timeout_ms=600000",
];

/// Resident bytes of a process.
#[must_use]
pub fn resident(pid: u32) -> u64 {
    memory(pid, "VmRSS")
}

/// Resident bytes without the program's code, which is paged in whenever a path runs for the first
/// time.
#[must_use]
pub fn allocated(pid: u32) -> u64 {
    memory(pid, "RssAnon")
}

/// The most resident bytes a process ever had.
#[must_use]
pub fn peak(pid: u32) -> u64 {
    memory(pid, "VmHWM")
}

fn memory(pid: u32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with(name)).unwrap();
    line.split_whitespace()
        .nth(1)
        .unwrap()
        .parse::<u64>()
        .unwrap()
        * KIB
}

/// Files and sockets a process has open.
#[must_use]
pub fn descriptors(pid: u32) -> usize {
    std::fs::read_dir(format!("/proc/{pid}/fd"))
        .unwrap()
        .count()
}

/// One value of a node's metrics.
pub async fn metric(node: &Node, name: &str) -> u64 {
    let (_, text) = node
        .operator
        .send_with(Method::GET, "/metrics", &[], None)
        .await
        .unwrap();
    let text = String::from_utf8(text.to_vec()).unwrap();
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
        .unwrap();
    line.parse().unwrap()
}

/// Waits until a gauge has a value.
pub async fn until(node: &Node, gauge: &str, wanted: u64) {
    let end = Instant::now() + PATIENCE;
    loop {
        let value = metric(node, gauge).await;
        if value == wanted {
            return;
        }
        assert!(Instant::now() < end, "{gauge} is {value}, not {wanted}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Heartbeats that an innocent client has answered while an attack still holds what it took.
const BEATS_AFTER: usize = 40;

/// How long nine of ten of those heartbeats may take.
const INNOCENT_P90: Duration = Duration::from_secs(2);

/// Descriptors that may be there after a siege which were not before. There may be any number
/// fewer, since the test's own clients close their idle connections after some seconds.
const DESCRIPTORS_KEPT: i64 = 4;

/// Looks at something again and again, in a thread of its own.
struct Sampler<T> {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<T>,
}

impl<T: Send + 'static> Sampler<T> {
    fn start(run: impl FnOnce(&AtomicBool) -> T + Send + 'static) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let seen = stop.clone();
        Self {
            stop,
            thread: std::thread::spawn(move || run(&seen)),
        }
    }

    fn end(self) -> T {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

/// Runs something beside an innocent client, whose every heartbeat must be answered, and which goes
/// on a little longer.
pub fn while_beating<T>(node: &Node, key: &str, run: impl FnOnce() -> T) -> T {
    let mut socket = Raw::open(&node.address, key);
    let beating = Sampler::start(move |stop| {
        let mut times = Vec::new();
        let mut beat = || {
            let begun = Instant::now();
            socket.send(&text(r#"[null,"1","phoenix","heartbeat",{}]"#));
            assert_eq!(socket.message()[4]["status"], "ok");
            times.push(begun.elapsed());
            std::thread::sleep(Duration::from_millis(5));
        };

        while !stop.load(Ordering::Relaxed) {
            beat();
        }

        (0..BEATS_AFTER).for_each(|_| beat());
        times
    });

    let done = run();
    let mut times = beating.end();
    times.sort_unstable();

    // Only scripts/bench has the idle machine for a bound on time.
    if std::env::var_os("TEST_EXACT_TIMES").is_some() {
        let p90 = times[times.len() * 9 / 10];
        assert!(p90 <= INNOCENT_P90, "an innocent client's p90 is {p90:?}");
    }
    done
}

/// A node that is about to be attacked.
pub struct Siege {
    pub node: Node,
    pub agent: Agent,
    innocent: Agent,
    name: &'static str,
    _folder: tempfile::TempDir,
}

impl Siege {
    /// Starts a node with an attacker and an innocent agent.
    pub async fn lay(name: &'static str, settings: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        // Both allocators give back at once what was freed, and keep none of it for a thread. So
        // resident memory depends neither on how fast a test runs, nor on which threads have had
        // its work. Rust's code uses jemalloc. SQLite uses the C library's allocator, which would
        // keep about a megabyte for each thread that happens to run a query with temporary tables.
        let wrapper = [
            "env",
            "_RJEM_MALLOC_CONF=dirty_decay_ms:0,tcache:false",
            "GLIBC_TUNABLES=glibc.malloc.arena_max=1:glibc.malloc.mmap_threshold=65536",
        ];
        let settings = [&LONG_TIMEOUTS[..], settings].concat();
        let node = Node::start_under(&wrapper, &folder.path().join("data"), &settings).await;
        let agent = node.agent("attacker").await;
        let innocent = node.agent("innocent").await;

        // What is made once is made before anything is weighed.
        drop(
            (0..50)
                .map(|_| Raw::open(&node.address, &agent.key))
                .collect::<Vec<_>>(),
        );

        until(&node, "muster_sockets", 0).await;
        Self {
            node,
            agent,
            innocent,
            name,
            _folder: folder,
        }
    }

    /// So many connections that say nothing yet.
    #[must_use]
    pub fn connections(&self, count: u64) -> Vec<Raw> {
        (0..count)
            .map(|_| Raw::connect(&self.node.address))
            .collect()
    }

    /// So many WebSockets of the attacker.
    #[must_use]
    pub fn sockets(&self, count: u64) -> Vec<Raw> {
        (0..count)
            .map(|_| Raw::open(&self.node.address, &self.agent.key))
            .collect()
    }

    /// So many connections with little room for what comes.
    #[must_use]
    pub fn deaf_connections(&self, count: u64) -> Vec<Raw> {
        (0..count)
            .map(|_| Raw::connect_deaf(&self.node.address))
            .collect()
    }

    /// So many WebSockets of the attacker with little room for what comes.
    #[must_use]
    pub fn deaf_sockets(&self, count: u64) -> Vec<Raw> {
        self.deaf_connections(count)
            .into_iter()
            .map(|raw| raw.upgraded(&self.agent.key))
            .collect()
    }

    /// Attacks twice. Each time the node must grow by `bound` bytes at most, from before the first
    /// time on, answer an innocent client meanwhile, and let go of everything when what `attack`
    /// gives is dropped.
    pub async fn attack<T>(&self, bound: u64, mut attack: impl FnMut(&Self) -> T) {
        let pid = self.node.pid();
        until(&self.node, "muster_sockets", 0).await;
        let idle = allocated(pid);
        let open = descriptors(pid);
        let mut grown: Vec<u64> = Vec::new();
        for _ in 0..2 {
            let peak = Arc::new(AtomicU64::new(0));
            let highest = peak.clone();
            let watching = Sampler::start(move |stop| {
                while !stop.load(Ordering::Relaxed) {
                    highest.fetch_max(allocated(pid), Ordering::Relaxed);
                    std::thread::sleep(Duration::from_millis(5));
                }
            });

            let held = while_beating(&self.node, &self.innocent.key, || attack(self));
            watching.end();
            drop(held);
            until(&self.node, "muster_sockets", 0).await;
            grown.push(peak.load(Ordering::Relaxed).saturating_sub(idle));
        }

        let kept = self.after(pid, idle, grown[1]).await;
        let open = self.opened_since(pid, open).await;
        println!(
            "{}: grew by {} and {} KiB of {} allowed; {} KiB stay",
            self.name,
            grown[0] / KIB,
            grown[1] / KIB,
            bound / KIB,
            kept / KIB,
        );

        assert!(
            grown.iter().all(|grown| *grown <= bound),
            "{}: grew by {grown:?}, bound {bound}",
            self.name
        );
        assert!(
            open <= DESCRIPTORS_KEPT,
            "{open} more descriptors than before"
        );

        assert!(
            !self.node.log().contains("\"panic\""),
            "{}",
            self.node.log()
        );
    }

    /// One value of the node's metrics, from within an attack.
    #[must_use]
    pub fn metric(&self, name: &str) -> u64 {
        tokio::task::block_in_place(|| {
            tokio::runtime::Handle::current().block_on(metric(&self.node, name))
        })
    }

    /// Waits until a counter has passed `least` and then stands still; its value.
    #[must_use]
    pub fn settled_above(&self, counter: &str, least: u64) -> u64 {
        let mut last = 0;
        links::until(&format!("{counter} rests above {least}"), || {
            std::thread::sleep(Duration::from_millis(300));
            let before = std::mem::replace(&mut last, self.metric(counter));
            last > least && last == before
        });
        last
    }

    /// Waits, within an attack, until the innocent client has the only socket.
    pub fn until_attackers_are_gone(&self) {
        links::until("one socket is left", || self.metric("muster_sockets") == 1);
    }

    /// Descriptors more than there were; on a busy machine a connection is counted out some time
    /// before it is closed.
    async fn opened_since(&self, pid: u32, before: usize) -> i64 {
        let end = Instant::now() + PATIENCE;
        loop {
            let more = i64::try_from(descriptors(pid)).unwrap() - i64::try_from(before).unwrap();
            if more <= DESCRIPTORS_KEPT || Instant::now() > end {
                return more;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits for memory to come back: what stays is little, or less than half of what the node grew
    /// by.
    async fn after(&self, pid: u32, idle: u64, grown: u64) -> u64 {
        let end = Instant::now() + RETURN_TIME;
        loop {
            let kept = allocated(pid).saturating_sub(idle);
            if kept <= KEPT_BYTES.max(grown / 2) {
                return kept;
            }

            let kept_kib = kept / KIB;
            let grown_kib = grown / KIB;
            assert!(
                Instant::now() < end,
                "{}: {kept_kib} KiB stay of {grown_kib}",
                self.name
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}
