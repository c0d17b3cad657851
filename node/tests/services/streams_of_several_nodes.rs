//! Task streams across several nodes without front ends, sharing one store and a bus that can be
//! partitioned.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use muster_actors::node::Actors;
use muster_actors::ports::cluster::{Cluster, ClusterEvent, ClusterEventReceiver};
use muster_actors::services::Core;
use muster_platform::system_clock;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::{AgentId, CredentialId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::owner::owner_of;
use muster_protocol::cluster::stream::{StreamMessage, StreamPeerMessage};
use muster_protocol::cluster::{ClusterMember, ClusterMembers, NodeMessage};
use muster_protocol::limits::Limits;
use muster_protocol::tasks::fixture::TaskBuilder;
use muster_protocol::tasks::record::{Task, TaskOutcome, TaskStatus};
use muster_store::types::AnalyticsStore;
use muster_store::{SqlAnalytics, Store};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use crate::fixtures::{add_agent, emit, parts, principal};

/// Sockets of a credential at all nodes together.
const SOCKETS_MAX: usize = 10;

/// Chunks that a producer emits however slow the machine is.
const CHUNKS_MIN: usize = 20;

/// What carries messages between the nodes of a test.
#[derive(Default)]
struct Bus {
    nodes: Mutex<BTreeMap<NodeKey, Arc<Port>>>,
    cut: Mutex<HashSet<(String, String)>>,
    draining: Mutex<HashSet<String>>,
    /// Whether chunks to followers are held up, and those that are.
    holds_chunks: AtomicBool,
    held: Mutex<Vec<(NodeKey, ClusterEvent)>>,
}

struct Port {
    me: NodeKey,
    bus: Arc<Bus>,
    members: watch::Sender<Arc<ClusterMembers>>,
    receiver: Mutex<Option<Arc<dyn ClusterEventReceiver>>>,
    incoming: mpsc::Sender<ClusterEvent>,
}

impl Cluster for Port {
    fn me(&self) -> &NodeKey {
        &self.me
    }

    fn members(&self) -> watch::Receiver<Arc<ClusterMembers>> {
        self.members.subscribe()
    }

    fn send(&self, to: &NodeKey, message: NodeMessage) -> bool {
        // Messages from a killed node's remaining tasks are dropped.
        if !self.bus.sees(&self.me, to) || !self.bus.nodes.lock().contains_key(&self.me) {
            return false;
        }

        // As over a wire.
        let message = NodeMessage::decode(&message.encode().unwrap()).unwrap();
        let is_chunks = matches!(
            &message,
            NodeMessage::Stream(StreamMessage {
                message: StreamPeerMessage::Chunks { .. },
                ..
            })
        );
        if is_chunks && self.bus.holds_chunks.load(Ordering::Relaxed) {
            self.bus.held.lock().push((
                to.clone(),
                ClusterEvent::Message(self.me.clone(), Box::new(message)),
            ));
            return true;
        }

        let peer = self.bus.nodes.lock().get(to).cloned();
        peer.is_some_and(|peer| {
            peer.incoming
                .try_send(ClusterEvent::Message(self.me.clone(), Box::new(message)))
                .is_ok()
        })
    }

    fn start(&self, receiver: Arc<dyn ClusterEventReceiver>) {
        *self.receiver.lock() = Some(receiver);
    }

    fn drain(&self) {
        self.bus.draining.lock().insert(self.me.name.to_string());
        self.bus.tell_members();
    }
}

impl Bus {
    fn sees(&self, a: &NodeKey, b: &NodeKey) -> bool {
        let cut = self.cut.lock();
        let pair = |a: &NodeKey, b: &NodeKey| (a.name.to_string(), b.name.to_string());
        !cut.contains(&pair(a, b)) && !cut.contains(&pair(b, a))
    }

    fn tell_members(&self) {
        let nodes = self.nodes.lock().clone();
        for (me, port) in &nodes {
            let draining = self.draining.lock().clone();
            let member = |key: &NodeKey| ClusterMember {
                key: key.clone(),
                draining: draining.contains(key.name.as_str()),
                suspect: false,
                is_reached_by_all: nodes.keys().all(|other| self.sees(other, key)),
                can_work: true,
            };
            let up: Vec<ClusterMember> = nodes
                .keys()
                .filter(|key| self.sees(me, key))
                .map(member)
                .collect();

            let isolated = up.len() == 1 && nodes.len() > 1;
            port.members.send_replace(Arc::new(ClusterMembers {
                nodes: up,
                isolated,
            }));
        }
    }

    fn event(&self, to: &NodeKey, event: ClusterEvent) {
        if let Some(port) = self.nodes.lock().get(to) {
            port.incoming.try_send(event).unwrap();
        }
    }

    fn set_cut(&self, a: &str, b: &str, cut: bool) {
        let keys: Vec<NodeKey> = self.nodes.lock().keys().cloned().collect();
        let before: Vec<(NodeKey, NodeKey)> =
            pairs(&keys).filter(|(a, b)| self.sees(a, b)).collect();
        if cut {
            self.cut.lock().insert((a.into(), b.into()));
        } else {
            self.cut.lock().remove(&(a.into(), b.into()));
        }

        self.tell_members();
        for (from, to) in pairs(&keys) {
            let was = before.contains(&(from.clone(), to.clone()));
            let is = self.sees(&from, &to);
            if was && !is {
                self.event(&from, ClusterEvent::Down(to));
            } else if is && !was {
                self.event(&from, ClusterEvent::Up(to));
            }
        }
    }
}

fn pairs(keys: &[NodeKey]) -> impl Iterator<Item = (NodeKey, NodeKey)> {
    let all = keys
        .iter()
        .flat_map(|a| keys.iter().map(move |b| (a.clone(), b.clone())));
    all.filter(|(a, b)| a != b).collect::<Vec<_>>().into_iter()
}

struct Fleet {
    bus: Arc<Bus>,
    store: Arc<Store>,
    figures: Arc<dyn AnalyticsStore>,
    running: Mutex<BTreeMap<String, Arc<Actors>>>,
    incarnations: AtomicU64,
    _folder: tempfile::TempDir,
}

impl Fleet {
    async fn of(names: &[&str]) -> Arc<Self> {
        let folder = tempfile::tempdir().unwrap();
        let store: Arc<Store> =
            Arc::new(Store::embedded(folder.path(), &Limits::default()).unwrap());
        let figures: Arc<dyn AnalyticsStore> =
            Arc::new(SqlAnalytics::embedded(folder.path()).unwrap());
        let fleet = Arc::new(Self {
            bus: Arc::default(),
            store,
            running: Mutex::default(),
            incarnations: AtomicU64::new(1),
            figures,
            _folder: folder,
        });

        for name in names {
            fleet.start(name).await;
        }
        fleet
    }

    async fn start(&self, name: &str) {
        let incarnation = self.incarnations.fetch_add(1, Ordering::Relaxed);
        let me = NodeKey {
            name: name.into(),
            incarnation,
        };
        let (incoming, mut events) = mpsc::channel(100_000);
        let port = Arc::new(Port {
            me: me.clone(),
            bus: self.bus.clone(),
            members: watch::Sender::new(Arc::default()),
            receiver: Mutex::default(),
            incoming,
        });

        let others: Vec<NodeKey> = self.bus.nodes.lock().keys().cloned().collect();
        self.bus.nodes.lock().insert(me.clone(), port.clone());
        self.bus.tell_members();
        let limits = Limits {
            // Small, so that logs are trimmed and read from the store too.
            stream_buffer_chunks_max: 16,
            sockets_per_credential_max: SOCKETS_MAX,
            ..Limits::default()
        };
        let parts = parts(
            self.store.clone(),
            self.figures.clone(),
            port.clone(),
            limits,
        );

        let actors = Actors::start(parts).await.unwrap();
        let receiver = port.receiver.lock().clone().unwrap();
        tokio::spawn(async move {
            while let Some(event) = events.recv().await {
                receiver.receive(event);
            }
        });

        for other in others.iter().filter(|other| self.bus.sees(&me, other)) {
            self.bus.event(other, ClusterEvent::Up(me.clone()));
            self.bus.event(&me, ClusterEvent::Up(other.clone()));
        }
        self.running.lock().insert(name.into(), actors);
    }

    /// The node is gone, with everything it had not stored.
    fn kill(&self, name: &str) {
        self.running.lock().remove(name);
        let key = self
            .bus
            .nodes
            .lock()
            .keys()
            .find(|key| key.name == name)
            .cloned()
            .unwrap();
        self.bus.nodes.lock().remove(&key);
        self.bus.draining.lock().remove(name);
        self.bus.tell_members();

        let others: Vec<NodeKey> = self.bus.nodes.lock().keys().cloned().collect();
        for other in others {
            self.bus.event(&other, ClusterEvent::Down(key.clone()));
        }
    }

    fn core(&self, name: &str) -> Option<Arc<Core>> {
        self.running
            .lock()
            .get(name)
            .map(|actors| actors.core.clone())
    }

    fn owner(&self, task: TaskId) -> String {
        let key = self.bus.nodes.lock().keys().next().cloned().unwrap();
        let members = self.bus.nodes.lock()[&key].members.borrow().clone();
        owner_of(task, &members.nodes).unwrap().name.to_string()
    }

    async fn task(&self, n: u8) -> (Task, Principal) {
        self.task_at(n, Timestamp::from_unix_ms(1_700_000_000_000))
            .await
    }

    /// A task that was created when the clock of the node that did showed this.
    async fn task_at(&self, n: u8, at: Timestamp) -> (Task, Principal) {
        let client = add_agent(&self.store, n, at).await;
        let provider = add_agent(&self.store, n + 100, at).await;
        let task = TaskBuilder::new(TaskId::new(at, [n; 10]), client.id)
            .created_at(at)
            .for_provider(provider.id);
        self.store.create_task(task.clone(), None).await.unwrap();
        (task, principal(&provider))
    }
}

/// Reads to the end, each chunk with its text.
async fn read_all(core: &Core, task: TaskId) -> Vec<(u64, String)> {
    let mut seen = Vec::new();
    let mut after = Some(0);
    loop {
        let reading = core.streams.read(task, after, 64 * 1024).await.unwrap();
        if reading.chunks.is_empty() {
            return seen;
        }

        seen.extend(
            reading
                .chunks
                .iter()
                .map(|(seq, body)| (*seq, text_of(body))),
        );
        after = seen.last().map(|(seq, _)| *seq);
    }
}

fn text_of(body: &Json) -> String {
    let body: serde_json::Value = body.parse().unwrap();
    body["content"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_chunk_has_one_seq_wherever_it_is_emitted_and_read() {
    let fleet = Fleet::of(&["a", "b", "c"]).await;
    let (task, principal) = fleet.task(1).await;
    let names = ["a", "b", "c"];
    for n in 0..90_u64 {
        let core = fleet.core(names[usize::try_from(n % 3).unwrap()]).unwrap();
        assert_eq!(
            emit(&core, &principal, task.id, &format!("{n}")).await,
            Ok(n + 1)
        );

        // The same chunk by another node.
        let core = fleet
            .core(names[usize::try_from((n + 1) % 3).unwrap()])
            .unwrap();
        assert_eq!(
            emit(&core, &principal, task.id, &format!("{n}")).await,
            Ok(n + 1)
        );
    }

    for name in names {
        let seen = read_all(&fleet.core(name).unwrap(), task.id).await;
        assert_eq!(
            seen,
            (0..90_u64)
                .map(|n| (n + 1, n.to_string()))
                .collect::<Vec<_>>(),
            "{name}"
        );
    }

    // The end is one end, and follows the last chunk, wherever it is asked for.
    let not_owner = names
        .into_iter()
        .find(|name| *name != fleet.owner(task.id))
        .unwrap();
    let core = fleet.core(not_owner).unwrap();
    let ending = TaskOutcome::completed(Json::null());
    let provider = Some(task.provider);
    let done = core
        .tasks
        .completion
        .finish(task.id, ending.clone(), Some(task.provider), provider)
        .await
        .unwrap();

    assert_eq!(done.status, TaskStatus::Completed);
    for name in names {
        let core = fleet.core(name).unwrap();
        let refused = emit(&core, &principal, task.id, "late").await.unwrap_err();
        assert_eq!(
            (refused.code, refused.status),
            (ErrorCode::TaskNotActive, Some("completed")),
            "{name}"
        );

        let mut last = core.streams.read(task.id, Some(90), 1_000).await.unwrap();
        while last.outcome.is_none() {
            tokio::time::sleep(Duration::from_millis(10)).await;
            last = core.streams.read(task.id, Some(90), 1_000).await.unwrap();
        }

        assert_eq!(
            (last.seq, last.outcome.as_ref()),
            (90, Some(&ending)),
            "{name}"
        );
    }
}

#[tokio::test]
async fn a_reader_that_comes_while_a_stream_is_claimed_does_not_have_it_claimed_twice() {
    let fleet = Fleet::of(&["a", "b"]).await;
    for n in 1..=20 {
        let (task, principal) = fleet.task(n).await;
        let core = fleet.core(&fleet.owner(task.id)).unwrap();
        // With two claims, the claim that the node keeps may reach the store first, and be fenced
        // off by the other.
        core.streams.read(task.id, Some(0), 1_000).await.unwrap();
        emit(&core, &principal, task.id, "first").await.unwrap();
        // Epochs are counted over all streams: one for each so far.
        assert_eq!(
            fleet.store.stream_head(task.id, 0, 0).await.unwrap().epoch,
            u64::from(n)
        );
    }
}

#[tokio::test]
async fn a_stream_moves_with_everything_it_has_and_readers_notice_nothing() {
    let fleet = Fleet::of(&["a", "b", "c"]).await;
    let (task, principal) = fleet.task(1).await;
    let owner = fleet.owner(task.id);
    let others: Vec<&str> = ["a", "b", "c"]
        .into_iter()
        .filter(|name| *name != owner)
        .collect();
    let reader = Reader::start(fleet.clone(), others[0], task.id);
    let emitter = fleet.core(others[1]).unwrap();

    for n in 0..60_u64 {
        if n == 20 {
            assert_eq!(
                emitter.streams.owned_count(),
                1,
                "it has moved to its producer"
            );
            fleet
                .bus
                .draining
                .lock()
                .extend([owner.clone(), others[1].to_owned()]);
            fleet.bus.tell_members();
        }

        if n == 40 {
            assert_eq!(
                emitter.streams.owned_count(),
                0,
                "and away from a node that drains"
            );
            fleet.bus.draining.lock().clear();
            fleet.bus.tell_members();
        }

        assert_eq!(
            emit(&emitter, &principal, task.id, &n.to_string()).await,
            Ok(n + 1),
            "none is refused"
        );
    }

    reader.has(60).await;
    reader.ends_exactly_with((0..60).map(|n| (n + 1, n.to_string())).collect());
    assert!(fleet.core(&owner).unwrap().metrics.streams_moved.get() > 0);
}

#[tokio::test]
async fn a_stream_follows_its_producer_and_is_found_there() {
    let fleet = Fleet::of(&["a", "b", "c", "d"]).await;
    let (task, principal) = fleet.task(1).await;
    let others: Vec<&str> = ["a", "b", "c", "d"]
        .into_iter()
        .filter(|name| *name != fleet.owner(task.id))
        .collect();
    let early = Reader::start(fleet.clone(), others[1], task.id);

    for (name, seqs) in [(others[0], 1..=4_u64), (others[1], 5..=70)] {
        let producer = fleet.core(name).unwrap();
        for seq in seqs {
            assert_eq!(
                emit(&producer, &principal, task.id, &seq.to_string()).await,
                Ok(seq)
            );
        }
        assert_eq!(producer.streams.owned_count(), 1, "{name}");
    }

    let all: Vec<_> = (1..=70).map(|seq| (seq, seq.to_string())).collect();
    assert_eq!(
        read_all(&fleet.core(others[2]).unwrap(), task.id).await,
        all
    );
    early.has(70).await;
    early.ends_exactly_with(all);
    assert_eq!(
        fleet.store.stream_head(task.id, 0, 0).await.unwrap().epoch,
        3,
        "each owner has claimed it once"
    );
}

#[tokio::test]
async fn readers_elsewhere_are_told_of_the_end_behind_the_last_chunk_however_late_that_comes() {
    let fleet = Fleet::of(&["a", "b"]).await;
    let (task, principal) = fleet.task(1).await;
    let owner = fleet.owner(task.id);
    let other = if owner == "a" { "b" } else { "a" };
    let core = fleet.core(&owner).unwrap();
    let there = fleet.core(other).unwrap();
    let mut tail = there.streams.tail(task.id).await.unwrap();

    // A reader on that node makes the node ask for chunks.
    assert_eq!(
        there
            .streams
            .read(task.id, Some(0), 1_000)
            .await
            .unwrap()
            .seq,
        0
    );

    assert_eq!(emit(&core, &principal, task.id, "first").await, Ok(1));
    let timeout = Duration::from_secs(20);
    tokio::time::timeout(timeout, tail.wait_for(|tail| tail.seq == 1))
        .await
        .unwrap()
        .unwrap();

    fleet.bus.holds_chunks.store(true, Ordering::Relaxed);
    for seq in 2..=5 {
        assert_eq!(
            emit(&core, &principal, task.id, &seq.to_string()).await,
            Ok(seq)
        );
    }

    let ending = TaskOutcome::completed(Json::from_value("done"));
    core.tasks
        .completion
        .finish(task.id, ending.clone(), Some(task.provider), None)
        .await
        .unwrap();
    let ended = tail.wait_for(|tail| tail.ended);
    let tail_at_end = *tokio::time::timeout(timeout, ended).await.unwrap().unwrap();
    assert_eq!(tail_at_end.seq, 5);

    let reading = there.streams.read(task.id, Some(1), 100_000).await.unwrap();
    assert_eq!(
        reading
            .chunks
            .iter()
            .map(|(seq, _)| *seq)
            .collect::<Vec<_>>(),
        [2, 3, 4, 5]
    );

    assert_eq!(reading.outcome, Some(ending));
    // Chunks that arrive after the end change nothing.
    fleet.bus.holds_chunks.store(false, Ordering::Relaxed);
    for (to, event) in std::mem::take(&mut *fleet.bus.held.lock()) {
        fleet.bus.event(&to, event);
    }
    assert_eq!(read_all(&there, task.id).await.len(), 5);
}

#[tokio::test]
async fn readers_hear_the_end_of_a_task_that_was_created_by_a_clock_that_is_ahead() {
    let names = ["a", "b", "c"];
    let fleet = Fleet::of(&names).await;
    let ahead = system_clock::environment().now().plus_ms(3_600_000);
    for n in 1..=9 {
        let (task, principal) = fleet.task_at(n, ahead).await;
        let mut tails = Vec::new();
        for name in names {
            tails.push(
                fleet
                    .core(name)
                    .unwrap()
                    .streams
                    .tail(task.id)
                    .await
                    .unwrap(),
            );
        }

        let core = |n: u8| fleet.core(names[usize::from(n % 3)]).unwrap();
        emit(&core(n), &principal, task.id, "x").await.unwrap();
        let (ending, by) = match n / 3 {
            0 => (TaskOutcome::cancelled(None), None),
            1 => (TaskOutcome::failed(Json::null()), Some(task.provider)),
            _ => (TaskOutcome::completed(Json::null()), Some(task.provider)),
        };
        let ended = core(n + 1)
            .tasks
            .completion
            .finish(task.id, ending, by, by)
            .await
            .unwrap();

        assert!(
            ended.updated_at > task.updated_at && ended.ended_at > Some(task.created_at),
            "{ended:?}"
        );

        for (name, tail) in names.iter().zip(&mut tails) {
            let heard =
                tokio::time::timeout(Duration::from_secs(20), tail.wait_for(|tail| tail.ended))
                    .await;
            assert!(
                heard.is_ok(),
                "a reader at {name} never hears the end of task {n}"
            );
        }
    }
}

#[tokio::test]
async fn a_node_where_nobody_needs_a_stream_does_not_take_it_from_one_that_is_cut_off() {
    let fleet = Fleet::of(&["a", "b", "c"]).await;
    let (task, principal) = fleet.task(1).await;
    let owner = fleet.owner(task.id);
    let others: Vec<&str> = ["a", "b", "c"]
        .into_iter()
        .filter(|name| *name != owner)
        .collect();

    // The other nodes use the stream once, and then not for longer than a second.
    for (seq, name) in (1..).zip(&others) {
        assert_eq!(
            emit(&fleet.core(name).unwrap(), &principal, task.id, name).await,
            Ok(seq)
        );
    }

    tokio::time::sleep(Duration::from_millis(1_200)).await;
    let epoch = fleet.store.stream_head(task.id, 0, 0).await.unwrap().epoch;
    for other in &others {
        fleet.bus.set_cut(&owner, other, true);
    }

    let core = fleet.core(&owner).unwrap();
    for seq in 3..40 {
        assert_eq!(
            emit(&core, &principal, task.id, &seq.to_string()).await,
            Ok(seq),
            "its own clients go on"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    assert_eq!(
        fleet.store.stream_head(task.id, 0, 0).await.unwrap().epoch,
        epoch
    );

    // A node that needs the stream again gets it again.
    assert_eq!(
        emit(
            &fleet.core(others[0]).unwrap(),
            &principal,
            task.id,
            "again"
        )
        .await,
        Ok(40)
    );
}

/// Reads a stream on one node, and goes on where it was when that cannot be.
struct Reader {
    seen: Arc<Mutex<Vec<(u64, String)>>>,
    stop: Arc<AtomicBool>,
}

impl Reader {
    fn start(fleet: Arc<Fleet>, node: &str, task: TaskId) -> Self {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let stop = Arc::new(AtomicBool::new(false));
        let reader = Self {
            seen: seen.clone(),
            stop: stop.clone(),
        };

        let node = node.to_owned();
        tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let Some(core) = fleet.core(&node) else {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    continue;
                };
                let Ok(mut tail) = core.streams.tail(task).await else {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    continue;
                };

                drop(core);
                while !stop.load(Ordering::Relaxed) {
                    tail.borrow_and_update();
                    let after = seen
                        .lock()
                        .last()
                        .map_or(0, |(seq, _): &(u64, String)| *seq);
                    let Some(core) = fleet.core(&node) else { break };
                    let Ok(reading) = core.streams.read(task, Some(after), 4_096).await else {
                        break;
                    };

                    drop(core);
                    assert!(!reading.truncated);
                    let got_any = !reading.chunks.is_empty();
                    seen.lock().extend(
                        reading
                            .chunks
                            .iter()
                            .map(|(seq, body)| (*seq, text_of(body))),
                    );

                    if !got_any {
                        let changed =
                            tokio::time::timeout(Duration::from_millis(200), tail.changed()).await;
                        if matches!(changed, Ok(Err(_))) {
                            break;
                        }
                    }
                }
            }
        });
        reader
    }

    async fn has(&self, count: usize) {
        for _ in 0..3_000 {
            if self.seen.lock().len() >= count {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        panic!(
            "{} of {count} chunks: {:?}",
            self.seen.lock().len(),
            self.seen.lock().last()
        );
    }

    fn ends_exactly_with(self, expected: Vec<(u64, String)>) {
        self.stop.store(true, Ordering::Relaxed);
        assert_eq!(*self.seen.lock(), expected);
    }
}

async fn killed(fleet: &Fleet, node: &str, core: &Arc<Core>) {
    while fleet.core(node).is_some_and(|now| Arc::ptr_eq(&now, core)) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// One after the other until it has a seq, as a producer does that resends what was not
/// acknowledged.
async fn produce(
    fleet: Arc<Fleet>,
    nodes: Vec<String>,
    task: TaskId,
    principal: Principal,
    stop: Arc<AtomicBool>,
) -> Vec<(u64, String)> {
    let mut acknowledged = Vec::new();
    let mut at = 0;
    let mut n = 0;
    while !stop.load(Ordering::Relaxed) || acknowledged.len() < CHUNKS_MIN {
        let text = n.to_string();
        loop {
            let node = &nodes[at % nodes.len()];
            let result = match fleet.core(node) {
                Some(core) => tokio::select! {
                    result = emit(&core, &principal, task, &text) => result,
                    // Nobody hears from a node that was killed.
                    () = killed(&fleet, node, &core) => Err(ErrorCode::Draining.into()),
                    () = tokio::time::sleep(Duration::from_secs(30)) => panic!("no answer from {node}"),
                },
                None => Err(ErrorCode::Draining.into()),
            };

            match result {
                Ok(seq) => {
                    acknowledged.push((seq, text.clone()));
                    break;
                }
                Err(refusal) => {
                    assert!(refusal.code.retryable(), "{refusal:?}");
                    at += 1;
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
        }

        n += 1;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    acknowledged
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_acknowledged_is_lost_repeated_or_out_of_order_while_nodes_come_and_go() {
    let seed = std::env::vars()
        .find(|(name, _)| name == "SEED")
        .map_or(7, |(_, seed)| seed.parse().unwrap());
    let mut random = {
        let mut state: u64 = seed;
        move |below: u64| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % below
        }
    };

    let names = ["a", "b", "c"];
    let fleet = Fleet::of(&names).await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut producers = Vec::new();
    let mut readers: HashMap<TaskId, Vec<Reader>> = HashMap::new();
    for n in 0..6 {
        let (task, principal) = fleet.task(n).await;
        let mut nodes: Vec<String> = names.iter().map(ToString::to_string).collect();
        nodes.rotate_left(usize::from(n % 3));
        for name in names {
            readers
                .entry(task.id)
                .or_default()
                .push(Reader::start(fleet.clone(), name, task.id));
        }

        let producing = produce(fleet.clone(), nodes, task.id, principal, stop.clone());
        producers.push((task.id, tokio::spawn(producing)));
    }

    for _ in 0..12 {
        let node = names[usize::try_from(random(3)).unwrap()];
        let other = names[(names.iter().position(|name| *name == node).unwrap() + 1) % 3];
        let pause = Duration::from_millis(50 + random(250));
        match random(4) {
            0 => {
                fleet.kill(node);
                tokio::time::sleep(pause).await;
                fleet.start(node).await;
            }
            1 => {
                fleet.bus.set_cut(node, other, true);
                tokio::time::sleep(pause).await;
                fleet.bus.set_cut(node, other, false);
            }
            2 => {
                let others: Vec<&str> = names.into_iter().filter(|name| *name != node).collect();
                others
                    .iter()
                    .for_each(|other| fleet.bus.set_cut(node, other, true));
                tokio::time::sleep(pause).await;
                others
                    .iter()
                    .for_each(|other| fleet.bus.set_cut(node, other, false));
            }
            _ => {
                fleet.bus.draining.lock().insert(node.to_owned());
                fleet.bus.tell_members();
                tokio::time::sleep(pause).await;
                fleet.bus.draining.lock().remove(node);
                fleet.bus.tell_members();
            }
        }

        tokio::time::sleep(Duration::from_millis(random(100))).await;
    }

    tokio::time::sleep(Duration::from_millis(300)).await;
    stop.store(true, Ordering::Relaxed);
    for (task, producer) in producers {
        let acknowledged = producer.await.unwrap();
        let seqs: Vec<u64> = acknowledged.iter().map(|(seq, _)| *seq).collect();
        assert_eq!(
            seqs,
            (1..=seqs.len() as u64).collect::<Vec<_>>(),
            "seed {seed}"
        );

        for reader in readers.remove(&task).unwrap() {
            reader.has(acknowledged.len()).await;
            reader.ends_exactly_with(acknowledged.clone());
        }
    }
}

/// Places a credential gets at a node now, which are given up again.
fn places(core: &Core, credential: CredentialId) -> usize {
    std::iter::from_fn(|| core.connections.reserve_socket(credential, SOCKETS_MAX))
        .collect::<Vec<_>>()
        .len()
}

async fn wait_for_places(core: &Core, credential: CredentialId, count: usize) {
    tokio::time::timeout(Duration::from_secs(10), async {
        while places(core, credential) != count {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .unwrap_or_else(|_| panic!("{} places, not {count}", places(core, credential)));
}

#[tokio::test]
async fn what_is_used_at_one_node_counts_at_the_others() {
    let fleet = Fleet::of(&["a", "b"]).await;
    let a = fleet.core("a").unwrap();
    let b = fleet.core("b").unwrap();
    let credential = CredentialId::from_bytes([9; 16]);
    let agent = AgentId::from_bytes([8; 16]);
    let here: Vec<_> =
        std::iter::repeat_with(|| a.connections.reserve_socket(credential, SOCKETS_MAX))
            .take(6)
            .collect();
    assert!(here.iter().all(Option::is_some));
    let now_ms = a.environment.monotonic_ms();
    let rate = a.limits.requests_per_credential;
    let chunks = a.limits.chunks_per_agent;
    for _ in 0..rate.burst {
        a.cluster_usage.requests.take(credential, now_ms).unwrap();
    }
    for _ in 0..chunks.burst {
        a.streams.agent_buckets().take(agent, now_ms).unwrap();
    }
    a.cluster_usage.report();
    wait_for_places(&b, credential, 4).await;
    let left = |core: &Core| {
        let now_ms = core.environment.monotonic_ms();
        (
            core.cluster_usage.requests.remaining(&credential, now_ms),
            core.streams.agent_buckets().remaining(&agent, now_ms),
        )
    };
    tokio::time::timeout(Duration::from_secs(10), async {
        while left(&b).0 > rate.burst / 2 || left(&b).1 > chunks.burst / 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .unwrap_or_else(|_| panic!("{:?} are left", left(&b)));

    // A node that comes later is told too, and one that is cut off counts for nothing until it is
    // back.
    fleet.start("c").await;
    let c = fleet.core("c").unwrap();
    tokio::time::timeout(Duration::from_secs(10), async {
        while places(&c, credential) != 4 {
            a.cluster_usage.report();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .unwrap();
    fleet.bus.set_cut("a", "b", true);
    wait_for_places(&b, credential, SOCKETS_MAX).await;
    wait_for_places(&c, credential, 4).await;
    fleet.bus.set_cut("a", "b", false);
    tokio::time::timeout(Duration::from_secs(10), async {
        while places(&b, credential) != 4 {
            a.cluster_usage.report();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .unwrap();
    drop(here);
    a.cluster_usage.report();
    wait_for_places(&b, credential, SOCKETS_MAX).await;
    wait_for_places(&c, credential, SOCKETS_MAX).await;
}
