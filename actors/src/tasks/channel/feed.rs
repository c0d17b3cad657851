//! Delivers a task channel to one join: live while it keeps up, otherwise from the store.
//!
//! Chunks are numbered in order of arrival. After number n a feed takes n + 1 as it is published.
//! On a gap (a replay, a lost publication, a full connection) a separate task reads the store until
//! it has caught up, and events about the whole task wait for that.
//!
//! A replay sends the other side's chunks by seq; chunks stored meanwhile follow in order of
//! arrival. A sender knows what it sent, so its own chunks are replayed only if it names a seq to
//! start after.

mod live;

use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::tasks::channel::payloads::JoinRequest;
use muster_protocol::tasks::channel::task_view::task_payload;
use muster_protocol::tasks::channel::{Direction, Side};
use muster_protocol::tasks::record::Task;
use muster_protocol::wire::topic::event;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::{Shared, end_event, facts_of};
use crate::egress::liveness::PeerLiveness;
use crate::egress::{Class, Outlet};
use crate::ports::store::{ChannelState, ChunkRange, StoreError, StoredChunk};
use crate::runtime::span;

/// Events buffered while a feed catches up. Beyond this the join fails and the client rejoins.
const HELD_EVENTS_MAX: usize = 256;

/// Delivery state of one join.
pub(super) struct Feed {
    task: TaskId,
    agent: AgentId,
    outlet: Arc<Outlet>,
    life: Arc<PeerLiveness>,
    shared: Weak<Shared>,
    stall_timeout: Duration,
    read_bytes_max: usize,
    inner: Mutex<Inner>,
    myself: Weak<Self>,
}

/// Delivery position in one direction.
#[derive(Clone, Copy, Default)]
struct Cursor {
    /// Whether the join is on the receiving side of this stream.
    is_heard: bool,
    /// Number of the last chunk sent.
    told: u64,
    /// Number of the newest chunk that is known to exist.
    newest: u64,
    /// Whether the stream's completion was sent.
    is_complete: bool,
    /// Whether the agent has no recorded delivery of this stream, and this join has sent none of
    /// it.
    is_new: bool,
}

struct Inner {
    /// Whether [`Feed::begin`] has determined the join's side.
    is_begun: bool,
    /// Whether the feed is catching up from the store. Also set until [`Feed::begin`].
    is_behind: bool,
    /// Whether events may have been lost without leaving a gap in the chunk numbers.
    is_unsure: bool,
    streams: [Cursor; 2],
    /// Events buffered during catch-up, in order. Stream completions carry their direction.
    held: Vec<(SmolStr, Json, Option<Direction>)>,
    is_ended: bool,
    /// The attempt that restarted the output being delivered.
    restart: Option<u32>,
}

const fn place(direction: Direction) -> usize {
    match direction {
        Direction::Input => 0,
        Direction::Output => 1,
    }
}

/// A range of chunks replayed at the start of a join.
struct Replay {
    direction: Direction,
    range: ChunkRange,
}

impl Replay {
    /// Chunks after a seq, plus lower seqs that arrived later than it. The client may already have
    /// those, but it can detect a duplicate by its seq and cannot detect an omission.
    fn after(direction: Direction, after: Option<u64>, nth_max: u64) -> impl Iterator<Item = Self> {
        let late = after.map(|than| ChunkRange::Late {
            than,
            after: None,
            nth_max,
        });
        let ranges = late
            .into_iter()
            .chain([ChunkRange::BySeq { after, nth_max }]);
        ranges.map(move |range| Self { direction, range })
    }
}

impl Feed {
    /// Silent until [`Self::begin`].
    pub fn new(
        shared: &Arc<Shared>,
        task: TaskId,
        agent: AgentId,
        outlet: Arc<Outlet>,
        life: Arc<PeerLiveness>,
    ) -> Arc<Self> {
        let streams = [Cursor::default(); 2];
        let inner = Inner {
            is_begun: false,
            is_behind: true,
            is_unsure: false,
            streams,
            held: Vec::new(),
            is_ended: false,
            restart: None,
        };

        Arc::new_cyclic(|myself| Self {
            task,
            agent,
            outlet,
            life,
            shared: Arc::downgrade(shared),
            stall_timeout: Duration::from_millis(shared.context.limits.reader_stall_timeout_ms),
            read_bytes_max: shared.context.limits.stream_read_bytes_max,
            inner: Mutex::new(inner),
            myself: myself.clone(),
        })
    }

    /// Called after the join's reply: replays what was requested, then goes live.
    pub fn begin(&self, state: &ChannelState, mut request: JoinRequest) {
        let facts = facts_of(&state.task);
        let mut replays = Vec::new();
        {
            let mut inner = self.inner.lock();
            inner.is_begun = true;
            inner.restart = restart_of(&state.task);
            let replays_output = request
                .replay
                .unwrap_or_else(|| state.is_new_to(self.agent, Direction::Output));
            if let Some(attempt) = inner
                .restart
                .filter(|_| replays_output && facts.is(self.agent, Side::Client))
            {
                // The requested seq may belong to an earlier attempt.
                request.output_after_seq = None;
                self.outlet.push(
                    Class::Control,
                    event::OUTPUT_RESTART,
                    &super::restart(attempt),
                );
            }

            for direction in Direction::ALL {
                let stream = state.stream(direction);
                let cursor = &mut inner.streams[place(direction)];
                cursor.is_heard = facts.is(self.agent, direction.sender().other());
                cursor.told = stream.chunks;
                cursor.newest = cursor.newest.max(stream.chunks);
                cursor.is_new = cursor.is_heard && state.is_new_to(self.agent, direction);

                // A side's own chunks are replayed only if it names a starting seq.
                let is_wanted = cursor.is_heard || request.after_seq(direction).is_some();
                let is_sent_again = request.replay.unwrap_or(cursor.is_new) && is_wanted;
                if is_sent_again {
                    let after = request.after_seq(direction);
                    replays.extend(Replay::after(direction, after, stream.chunks));
                }

                let Some(closing) = &stream.closing else {
                    continue;
                };

                if !(is_sent_again && cursor.is_heard) {
                    // Completed before this join; only a replay repeats the completion event.
                    cursor.is_complete = true;
                } else if !inner.held.iter().any(|(_, _, of)| *of == Some(direction)) {
                    let event = direction.complete_event().into();
                    inner
                        .held
                        .insert(0, (event, Json::of(closing), Some(direction)));
                }
            }

            if let Some(event) = end_event(state.task.status) {
                let was_told = std::mem::replace(&mut inner.is_ended, true);
                // A client that asks for a replay also missed the task's end.
                if request.replay == Some(true) && !was_told {
                    inner
                        .held
                        .push((event.into(), self.end_payload(&state.task), None));
                }
            }
        }
        self.catch_up(replays);
    }

    /// Resyncs from the store because publications may have been lost.
    pub fn missed(&self) {
        let starts = {
            let mut inner = self.inner.lock();
            inner.is_unsure = true;
            !std::mem::replace(&mut inner.is_behind, true)
        };
        if starts {
            self.catch_up(Vec::new());
        }
    }

    /// Spawns a task that catches up from the store. The caller must have set `is_behind`.
    fn catch_up(&self, replays: Vec<Replay>) {
        let Some(feed) = self.myself.upgrade() else {
            return;
        };

        span::spawn(async move {
            let mut watched = CatchUpGuard {
                feed: &feed,
                is_done: false,
            };
            let reason = feed.read_on(replays).await.err();
            watched.is_done = true;
            if let Some(reason) = reason {
                feed.outlet.fail(reason.reason());
            }
        });
    }

    /// Sends the replays, then missing chunks and buffered events. An error ends the join.
    async fn read_on(&self, replays: Vec<Replay>) -> Result<(), ErrorCode> {
        for Replay {
            direction,
            mut range,
        } in replays
        {
            loop {
                let chunks = self.read(direction, range).await?;
                let Some(last) = chunks.last() else { break };
                range = range.behind(last);
                for stored in &chunks {
                    if !self
                        .push(direction.chunk_event(), &stored.chunk.payload())
                        .await?
                    {
                        return Ok(());
                    }
                }

                self.sent(&mut self.inner.lock(), direction);
            }
        }

        loop {
            self.make_sure().await?;
            if let Some((direction, after)) = self.next_missing() {
                let chunks = self
                    .read(direction, ChunkRange::ByArrival { after })
                    .await?;
                if chunks.is_empty() {
                    // The chunks have expired.
                    let mut inner = self.inner.lock();
                    let cursor = &mut inner.streams[place(direction)];
                    cursor.told = cursor.newest;
                }

                for stored in &chunks {
                    if !self
                        .push(direction.chunk_event(), &stored.chunk.payload())
                        .await?
                    {
                        return Ok(());
                    }

                    let mut inner = self.inner.lock();
                    let cursor = &mut inner.streams[place(direction)];
                    cursor.told = stored.nth;
                    cursor.newest = cursor.newest.max(stored.nth);
                    self.sent(&mut inner, direction);
                }

                continue;
            }

            match self.next_held() {
                NextItem::Event(event, payload) => {
                    if !self.push(&event, &payload).await? {
                        return Ok(());
                    }
                }
                NextItem::More => {}
                NextItem::None => return Ok(()),
            }
        }
    }

    /// The first direction with unsent chunks, and the last number sent in it.
    fn next_missing(&self) -> Option<(Direction, u64)> {
        let inner = self.inner.lock();
        Direction::ALL.into_iter().find_map(|direction| {
            let cursor = inner.streams[place(direction)];
            (cursor.is_heard && cursor.told < cursor.newest).then_some((direction, cursor.told))
        })
    }

    /// Pops the next buffered event. If none is left, the feed goes live under the same lock.
    fn next_held(&self) -> NextItem {
        let mut inner = self.inner.lock();
        if inner.is_unsure
            || inner
                .streams
                .iter()
                .any(|cursor| cursor.is_heard && cursor.told < cursor.newest)
        {
            return NextItem::More;
        }

        if inner.held.is_empty() {
            inner.is_behind = false;
            self.note_if_over(&inner);
            return NextItem::None;
        }

        let (event, payload, of) = inner.held.remove(0);
        if let Some(direction) = of {
            inner.streams[place(direction)].is_complete = true;
            self.sent(&mut inner, direction);
        }
        NextItem::Event(event, payload)
    }

    /// Reloads the channel's state if events may have been lost.
    async fn make_sure(&self) -> Result<(), ErrorCode> {
        if !std::mem::take(&mut self.inner.lock().is_unsure) {
            return Ok(());
        }

        let shared = self.shared.upgrade().ok_or(ErrorCode::Draining)?;
        let state = shared
            .context
            .store
            .task_channel(self.task)
            .await
            .map_err(|error| unread(&error))?;
        let facts = facts_of(&state.task);
        if !facts.is(self.agent, Side::Client) && !facts.is(self.agent, Side::Provider) {
            self.outlet.close();
            return Ok(());
        }

        let mut inner = self.inner.lock();
        if facts.is(self.agent, Side::Client) && inner.restart != restart_of(&state.task) {
            return Err(ErrorCode::ChannelCrash);
        }

        for direction in Direction::ALL {
            let stream = state.stream(direction);
            let cursor = &mut inner.streams[place(direction)];
            cursor.newest = cursor.newest.max(stream.chunks);
            let is_told = !cursor.is_heard || cursor.is_complete;
            let Some(closing) = stream.closing.as_ref().filter(|_| !is_told) else {
                continue;
            };

            if !inner.held.iter().any(|(_, _, of)| *of == Some(direction)) {
                inner.held.push((
                    direction.complete_event().into(),
                    Json::of(closing),
                    Some(direction),
                ));
            }
        }

        if let Some(event) = end_event(state.task.status).filter(|_| !inner.is_ended) {
            inner.is_ended = true;
            inner
                .held
                .push((event.into(), self.end_payload(&state.task), None));
        }

        Ok(())
    }

    /// Marks the outlet as finished if the task has ended. Call only when nothing is left to send.
    fn note_if_over(&self, inner: &Inner) {
        if inner.is_ended {
            self.outlet.note_over();
        }
    }

    /// The task as this agent sees it.
    fn end_payload(&self, task: &Task) -> Json {
        let side = if facts_of(task).is(self.agent, Side::Client) {
            Side::Client
        } else {
            Side::Provider
        };
        task_payload(task, side)
    }

    async fn read(
        &self,
        direction: Direction,
        range: ChunkRange,
    ) -> Result<Vec<StoredChunk>, ErrorCode> {
        let shared = self.shared.upgrade().ok_or(ErrorCode::Draining)?;
        let read = shared.context.store.read_channel_chunks(
            self.task,
            direction,
            range,
            self.read_bytes_max,
        );
        read.await.map_err(|error| unread(&error))
    }

    async fn push(&self, event: &str, payload: &Json) -> Result<bool, ErrorCode> {
        self.outlet
            .push_when_ready(event, payload, self.stall_timeout)
            .await
    }

    /// After the first send on a stream, records the delivery once the agent has acted on it.
    fn sent(&self, inner: &mut Inner, direction: Direction) {
        if std::mem::take(&mut inner.streams[place(direction)].is_new) {
            let shared = self.shared.clone();
            let task = self.task;
            let agent = self.agent;
            let note = move || {
                if let Some(shared) = shared.upgrade() {
                    shared.note_heard(task, agent, direction);
                }
            };
            self.life.when_acted(self.outlet.sink(), Box::new(note));
        }
    }
}

fn restart_of(task: &Task) -> Option<u32> {
    task.queue.as_ref()?.output_restart
}

fn unread(error: &StoreError) -> ErrorCode {
    tracing::warn!(%error, "cannot read a task's events from the store; the client must rejoin the task's topic");
    // The client rejoins and learns the cause then.
    ErrorCode::ChannelCrash
}

enum NextItem {
    Event(SmolStr, Json),
    /// The store must be read first.
    More,
    None,
}

/// Fails the join if its catch-up task panics.
struct CatchUpGuard<'a> {
    feed: &'a Feed,
    is_done: bool,
}

impl Drop for CatchUpGuard<'_> {
    fn drop(&mut self) {
        if !self.is_done {
            self.feed.outlet.fail(ErrorCode::ChannelCrash.reason());
        }
    }
}
