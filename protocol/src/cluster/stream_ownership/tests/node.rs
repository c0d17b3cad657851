//! A simulated node. It runs the real state machine as the stream's actor does, and has one reader.

use std::collections::VecDeque;

use smol_str::SmolStr;

use super::store::Store;
use crate::base::ids::{AgentId, TaskId};
use crate::base::node_key::NodeKey;
use crate::base::time::Timestamp;
use crate::cluster::ClusterMembers;
use crate::cluster::stream::{StreamPeerMessage, StreamRequest, StreamResponse, WireNewChunk};
use crate::cluster::stream_ownership::{
    OwnershipEffect, OwnershipEvent, OwnershipSetup, StreamAccess, StreamOwnership,
    StreamSituation, WriteFailure, needs_loaded_stream, reply_without_stream,
};
use crate::streams::chunk::{Chunk, NewChunk};
use crate::streams::log::{LogMemoryLimits, LogRead};
use crate::streams::witness::StreamWitness;

pub const TASK: TaskId = TaskId::from_bytes([7; 16]);

/// A local producer is identified by its chunk's idempotency key.
pub type Event = OwnershipEvent<SmolStr>;

#[derive(Clone)]
pub struct Packet {
    pub from: NodeKey,
    pub to: NodeKey,
    pub number: u64,
    pub message: StreamPeerMessage,
}

/// What the nodes share.
#[derive(Default)]
pub struct Surroundings {
    pub now_ms: u64,
    pub store: Store,
    pub packets: VecDeque<Packet>,
    last_number: u64,
}

impl Surroundings {
    pub fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

pub enum Command {
    Write(SmolStr),
    Read,
    Receive(Packet),
    Apply(Event),
}

enum StoreCall {
    Append { epoch: u64, chunks: Vec<Chunk> },
    Claim(StreamWitness),
    Check { number: u64, witness: StreamWitness },
    RecordMove { epoch: u64, producer_node: SmolStr },
    ReadProducerNode,
}

/// How a store call goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CallFate {
    Succeeds,
    FailsBeforeCommit,
    FailsAfterCommit,
}

enum Producer {
    Local(SmolStr),
    /// The packet has the forwarded request.
    Remote(Packet, u64),
}

pub struct LoadedStream {
    pub ownership: StreamOwnership<SmolStr>,
    /// Distinguishes this load's store results from those of an earlier load.
    id: u64,
    pub deferred: Vec<Command>,
    is_deferred_due: bool,
    acks: Vec<(u64, Producer)>,
    pub timer_due_ms: Option<u64>,
    active_at_ms: u64,
    is_reader_attached: bool,
    has_ended: bool,
}

pub struct Node {
    pub key: NodeKey,
    pub members: ClusterMembers,
    pub era: u64,
    pub has_store: bool,
    pub stream: Option<LoadedStream>,
    saved_witness: StreamWitness,
    calls: VecDeque<(u64, StoreCall)>,
    results: VecDeque<(u64, Event)>,
    /// What the reader has received since it was last told to start over.
    pub received: Vec<Chunk>,
    /// The chunks that local producers were told are stored, since the node last reported a loss.
    pub acknowledged: Vec<(SmolStr, u64)>,
    pub reported_losses: usize,
}

impl Node {
    pub fn new(key: NodeKey) -> Self {
        Self {
            key,
            members: ClusterMembers::default(),
            era: 0,
            has_store: true,
            stream: None,
            saved_witness: StreamWitness::default(),
            calls: VecDeque::new(),
            results: VecDeque::new(),
            received: Vec::new(),
            acknowledged: Vec::new(),
            reported_losses: 0,
        }
    }

    pub fn is_owner(&self) -> bool {
        let stream = self.stream.as_ref();
        stream.is_some_and(|stream| stream.ownership.is_owner())
    }

    pub fn awaits_store(&self) -> bool {
        !self.calls.is_empty() || !self.results.is_empty()
    }

    /// Runs one pass of the actor. Without a command, only timeouts and a new era are noticed.
    pub fn run(&mut self, command: Option<Command>, around: &mut Surroundings) {
        let needs_stream = match &command {
            Some(Command::Write(_) | Command::Read) => true,
            Some(Command::Receive(packet)) => needs_loaded_stream(&packet.message),
            Some(Command::Apply(_)) | None => false,
        };
        if needs_stream && self.stream.is_none() && self.has_store {
            self.open(around);
        }

        let Some(stream) = &mut self.stream else {
            if let Some(Command::Receive(packet)) = command
                && let Some(reply) = reply_without_stream(&packet.message)
            {
                self.send(packet.from, packet.number, reply, around);
            }
            return;
        };
        if needs_stream {
            stream.active_at_ms = around.now_ms;
        }
        stream
            .timer_due_ms
            .take_if(|due_ms| *due_ms <= around.now_ms);

        self.apply(Event::BatchStarted, around);
        let mut commands = Vec::from_iter(command);
        loop {
            for command in commands {
                self.run_command(command, around);
            }
            self.apply(Event::BatchEnded { may_move: true }, around);

            let Some(stream) = &mut self.stream else {
                return;
            };
            if !std::mem::take(&mut stream.is_deferred_due) {
                let limits = LogMemoryLimits {
                    chunks_max: (stream.id % 4) as usize,
                    bytes_max: usize::MAX,
                };
                stream.ownership.replica_mut().log.trim(limits);
                return;
            }
            commands = std::mem::take(&mut stream.deferred);
        }
    }

    fn open(&mut self, around: &mut Surroundings) {
        self.era = around.store.era;
        let stored = around.store.read(&std::mem::take(&mut self.saved_witness));
        if stored.has_lost_chunks {
            self.report_loss();
        }

        let id = around.next_number();
        let setup = OwnershipSetup {
            task: TASK,
            me: self.key.clone(),
            is_alone: false,
            are_acks_durable: true,
            first_number: id << 32,
        };
        let has_ended = stored.has_ended;
        self.stream = Some(LoadedStream {
            ownership: StreamOwnership::new(setup, stored, has_ended, self.era, around.now_ms),
            id,
            deferred: Vec::new(),
            is_deferred_due: false,
            acks: Vec::new(),
            timer_due_ms: None,
            active_at_ms: around.now_ms,
            is_reader_attached: false,
            has_ended,
        });
        self.apply(Event::Opened, around);
    }

    fn run_command(&mut self, command: Command, around: &mut Surroundings) {
        let Some(stream) = &mut self.stream else {
            return;
        };
        let access = match &command {
            Command::Write(_) => Some(StreamAccess::Write),
            Command::Read => Some(StreamAccess::Read),
            Command::Receive(packet) if needs_loaded_stream(&packet.message) => {
                Some(StreamAccess::Peer)
            }
            _ => None,
        };
        if access.is_some_and(|access| stream.ownership.must_defer(access)) {
            stream.deferred.push(command);
            if access == Some(StreamAccess::Read) {
                self.apply(Event::ReadDeferred, around);
            }
            return;
        }

        match command {
            Command::Write(key) if stream.ownership.is_owner() => {
                stream.ownership.record_local_chunk();
                self.append(key.clone(), Producer::Local(key), around);
            }
            Command::Write(key) => {
                let request = StreamRequest {
                    by: AgentId::from_bytes([1; 16]),
                    chunk: WireNewChunk::new(new_chunk(&key), SmolStr::default),
                };
                let recipient = key;
                self.apply(Event::Forward { request, recipient }, around);
            }
            Command::Read => {
                stream.is_reader_attached = true;
                self.catch_up_reader(around);
            }
            Command::Receive(packet) => self.receive(packet, around),
            Command::Apply(event) => {
                self.apply(event, around);
                self.acknowledge_committed(around);
            }
        }
    }

    fn receive(&mut self, packet: Packet, around: &mut Surroundings) {
        if let Some(stream) = &mut self.stream
            && let StreamPeerMessage::Request {
                number,
                request: StreamRequest { chunk, .. },
            } = &packet.message
            && stream
                .ownership
                .accepts_requests_from(&packet.from, packet.number)
        {
            stream.ownership.record_forwarded_chunk(&packet.from);
            let producer = Producer::Remote(packet.clone(), *number);
            return self.append(chunk.key.clone(), producer, around);
        }

        let event = Event::Received {
            from: packet.from,
            number: packet.number,
            message: packet.message,
        };
        self.apply(event, around);
    }

    fn append(&mut self, key: SmolStr, producer: Producer, around: &mut Surroundings) {
        let stream = self.stream.as_mut().unwrap();
        assert!(stream.ownership.may_write());
        let log = &mut stream.ownership.replica_mut().log;
        let evicted_seq = around
            .store
            .seq_of_key(&key)
            .filter(|seq| *seq < log.first_in_memory() && self.era == around.store.era);
        if let Some(seq) = log.seq_of_key(&key).or(evicted_seq) {
            stream.acks.push((seq, producer));
            return self.acknowledge_committed(around);
        }

        // Each chunk has its own time, so that no two chunks have the same body.
        let now = Timestamp::from_unix_ms(around.next_number().cast_signed());
        let chunk = log.append(new_chunk(&key), now);
        stream.acks.push((chunk.seq, producer));
        stream.ownership.record_append();
        let call = StoreCall::Append {
            epoch: stream.ownership.epoch(),
            chunks: vec![chunk],
        };
        self.calls.push_back((stream.id, call));
    }

    fn acknowledge_committed(&mut self, around: &mut Surroundings) {
        self.apply(Event::RevealCommitted, around);
        let Some(stream) = &mut self.stream else {
            return;
        };

        let durable_seq = stream.ownership.replica().log.durable_seq();
        let acks = Vec::from_iter(stream.acks.extract_if(.., |(seq, _)| *seq <= durable_seq));
        for (seq, producer) in acks {
            match producer {
                Producer::Local(key) => self.acknowledged.push((key, seq)),
                Producer::Remote(request, number) => {
                    let responses = vec![(number, StreamResponse::Seq(seq))];
                    let message = StreamPeerMessage::Responses(responses);
                    self.send(request.from, request.number, message, around);
                }
            }
        }
    }

    fn apply(&mut self, event: Event, around: &mut Surroundings) {
        let Some(stream) = &mut self.stream else {
            return;
        };
        let has_readers = stream.is_reader_attached || !stream.deferred.is_empty();
        let situation = StreamSituation {
            now_ms: around.now_ms,
            members: &self.members,
            era: self.era,
            has_ended: stream.has_ended,
            task_updated_at: Timestamp::default(),
            has_readers,
            is_idle: !has_readers && around.now_ms - stream.active_at_ms >= 1_000,
        };
        stream.ownership.handle(event, &situation);

        while let Some(stream) = &mut self.stream
            && let Some(effect) = stream.ownership.next_effect()
        {
            self.perform(effect, around);
        }
    }

    fn perform(&mut self, effect: OwnershipEffect<SmolStr>, around: &mut Surroundings) {
        let stream = self.stream.as_mut().unwrap();
        let mut call = |call| self.calls.push_back((stream.id, call));
        match effect {
            OwnershipEffect::Send {
                to,
                number,
                message,
            } => self.send(to, number, message, around),
            OwnershipEffect::WakeIn(ms) => stream.timer_due_ms = Some(around.now_ms + ms),
            OwnershipEffect::Deliver(chunks) => {
                if stream.is_reader_attached && chunks[0].seq == self.received.len() as u64 + 1 {
                    self.give_to_reader(chunks, &around.store);
                }
                self.catch_up_reader(around);
            }
            OwnershipEffect::CatchUpReaders => self.catch_up_reader(around),
            OwnershipEffect::Respond {
                recipient,
                response: StreamResponse::Seq(seq),
            } => self.acknowledged.push((recipient, seq)),
            OwnershipEffect::Respond { .. }
            | OwnershipEffect::Refuse { .. }
            | OwnershipEffect::ReadTask => {}
            OwnershipEffect::RunDeferred => stream.is_deferred_due = true,
            OwnershipEffect::RefuseDeferred => stream.deferred.clear(),
            OwnershipEffect::Claim(witness) => {
                assert!(self.members.can_work(&self.key), "a broken node claims");
                call(StoreCall::Claim(witness));
            }
            OwnershipEffect::CheckStore { number, witness } => {
                call(StoreCall::Check { number, witness });
            }
            OwnershipEffect::RecordMove {
                epoch,
                producer_node,
            } => call(StoreCall::RecordMove {
                epoch,
                producer_node,
            }),
            OwnershipEffect::ReadProducerNode => call(StoreCall::ReadProducerNode),
            OwnershipEffect::TookOver(requests) => {
                let writes = requests
                    .into_iter()
                    .map(|forwarded| Command::Write(forwarded.recipient));
                stream.deferred.splice(0..0, writes);
            }
            OwnershipEffect::SteppedDown => stream.acks.clear(),
            OwnershipEffect::Unload | OwnershipEffect::Close => {
                self.saved_witness = stream.ownership.witness();
                self.unload(around);
            }
            OwnershipEffect::ChunksLost => {
                self.report_loss();
                self.unload(around);
            }
        }
    }

    fn unload(&mut self, around: &mut Surroundings) {
        self.apply(Event::Unloading, around);
        self.stream = None;
    }

    fn report_loss(&mut self) {
        self.reported_losses += 1;
        self.acknowledged.clear();
        self.received.clear();
    }

    fn send(
        &self,
        to: NodeKey,
        number: u64,
        message: StreamPeerMessage,
        around: &mut Surroundings,
    ) {
        around.packets.push_back(Packet {
            from: self.key.clone(),
            to,
            number,
            message,
        });
    }

    pub fn detach_reader(&mut self) {
        if let Some(stream) = &mut self.stream {
            stream.is_reader_attached = false;
        }
    }

    fn catch_up_reader(&mut self, around: &mut Surroundings) {
        while let Some(stream) = &self.stream
            && stream.is_reader_attached
        {
            let replica = stream.ownership.replica();
            let cursor = self.received.len();
            let chunks = match replica.log.read(cursor as u64, replica.visible_seq, 0) {
                LogRead::Chunks(chunks) => chunks.into_iter().cloned().collect(),
                LogRead::Stored { upto } => {
                    // A store call reveals a new era, and the actor then discards the call's result.
                    self.era = around.store.era;
                    if !stream.ownership.is_checked_in(self.era) {
                        return;
                    }
                    let stored = around.store.row.chunks.get(cursor..upto as usize);
                    stored.expect("visible chunks are missing").to_vec()
                }
                LogRead::End => return,
            };
            self.give_to_reader(chunks, &around.store);
        }
    }

    fn give_to_reader(&mut self, chunks: Vec<Chunk>, store: &Store) {
        for chunk in chunks {
            let expected_seq = self.received.len() as u64 + 1;
            assert_eq!(chunk.seq, expected_seq, "a reader sees a hole");
            assert!(
                store.has_committed(self.received.last(), &chunk),
                "a reader gets an uncommitted chunk, or a reused seq without a restart"
            );
            self.received.push(chunk);
        }
    }

    /// Runs the oldest store call. Its result waits for [`Self::receive_result`].
    pub fn run_store_call(&mut self, mut fate: CallFate, store: &mut Store) {
        let Some((id, call)) = self.calls.pop_front() else {
            return;
        };
        if self.has_store {
            self.era = store.era;
        } else {
            fate = CallFate::FailsBeforeCommit;
        }

        let is_run = fate != CallFate::FailsBeforeCommit;
        let is_answered = fate == CallFate::Succeeds;
        let result = match call {
            StoreCall::Append { epoch, chunks } => {
                let last_seq = chunks.last().unwrap().seq;
                let appended = is_run.then(|| store.append(epoch, chunks));
                let result = appended.filter(|_| is_answered);
                let result = result.unwrap_or(Err(WriteFailure::Uncertain));
                Event::AppendFinished { last_seq, result }
            }
            StoreCall::Claim(witness) => {
                if is_run {
                    store.claim();
                }
                Event::Claimed(is_answered.then(|| store.read(&witness)))
            }
            StoreCall::Check { number, witness } => {
                let stored = is_answered.then(|| store.read(&witness));
                Event::StoreChecked { number, stored }
            }
            StoreCall::RecordMove {
                epoch,
                producer_node,
            } => Event::MoveRecorded {
                is_recorded: is_run && store.record_move(epoch, producer_node) && is_answered,
            },
            StoreCall::ReadProducerNode if is_answered => {
                Event::ProducerNodeRead(store.row.producer_node.clone())
            }
            StoreCall::ReadProducerNode => Event::ProducerNodeUnreadable,
        };
        self.results.push_back((id, result));
    }

    pub fn receive_result(&mut self, around: &mut Surroundings) {
        if let Some((id, result)) = self.results.pop_front()
            && self.stream.as_ref().is_some_and(|stream| stream.id == id)
        {
            self.run(Some(Command::Apply(result)), around);
        }
    }

    /// Reads the stream of the task, which has ended in the store.
    pub fn learn_of_ending(&mut self, around: &mut Surroundings) {
        let Some(stream) = &self.stream else {
            return;
        };
        let stored = around.store.read(&stream.ownership.witness());
        self.apply(Event::Ended(stored), around);
        if let Some(stream) = &mut self.stream {
            stream.has_ended = true;
        }
        self.catch_up_reader(around);
    }
}

fn new_chunk(key: &SmolStr) -> NewChunk {
    let mut chunk = NewChunk::empty();
    chunk.content.text = key.to_string();
    chunk.idempotency_key = Some(key.clone());
    chunk
}
