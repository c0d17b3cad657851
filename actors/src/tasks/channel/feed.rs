//! Delivers the events of a task channel to one subscriber. Events are sent live while the
//! subscriber keeps up, and are read from the store otherwise.
//!
//! Chunks are numbered in order of arrival. After sending chunk n, a feed sends chunk n + 1 as soon
//! as it is published. A replay, a lost publication or a full connection leaves a gap in the
//! numbers. A separate tokio task then reads from the store until the feed has caught up. Other
//! events, such as the end of the task, are buffered until then.
//!
//! A replay sends the other side's chunks in the order of `seq`, the number that their sender
//! chose. Chunks that are stored during the replay follow in order of arrival. A sender knows what
//! it has sent, so its own chunks are replayed only if it requests a `seq` to start after.

mod live;

use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::tasks::channel::payloads::JoinRequest;
use muster_protocol::tasks::channel::task_view::task_payload;
use muster_protocol::tasks::channel::{Closing, Direction, Side};
use muster_protocol::tasks::record::Task;
use muster_protocol::wire::topic::event;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::{Shared, end_event, facts_of};
use crate::egress::liveness::PeerLiveness;
use crate::egress::{Class, Outlet};
use crate::ports::store::{ChannelState, ChunkRange, StoreError, StoredChunk};
use crate::runtime::span;

/// The maximum number of events that are buffered during a catch-up. Beyond this, the subscription
/// fails and the client must join again.
const HELD_EVENTS_MAX: usize = 256;

/// The delivery state of one subscriber.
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

/// The delivery position in the input stream or the output stream.
#[derive(Clone, Copy, Default)]
struct Cursor {
    /// Whether the subscriber is on the receiving side of this stream.
    is_heard: bool,
    /// The number of the last chunk that was sent.
    told: u64,
    /// The number of the newest chunk that is known to exist.
    newest: u64,
    /// Whether the stream's completion was sent.
    is_complete: bool,
    /// Whether this stream has never been delivered to the agent, neither by an earlier
    /// subscription nor by this one.
    is_new: bool,
}

struct Inner {
    /// Whether [`Feed::begin`] has determined the subscriber's side.
    is_begun: bool,
    /// Whether the feed is catching up from the store. Also set until [`Feed::begin`].
    is_behind: bool,
    /// Whether events may have been lost without leaving a gap in the chunk numbers.
    is_unsure: bool,
    streams: [Cursor; 2],
    /// The events that wait for the catch-up to finish, in order.
    held: Vec<BufferedEvent>,
    /// Whether the end of the task has been sent or buffered.
    is_ended: bool,
    /// The attempt that restarted the output being delivered.
    restart: Option<u32>,
}

impl Inner {
    fn has_buffered_completion(&self, direction: Direction) -> bool {
        self.held
            .iter()
            .any(|event| event.completed_stream == Some(direction))
    }
}

struct BufferedEvent {
    name: SmolStr,
    payload: Json,
    /// The stream whose completion this event reports, if any.
    completed_stream: Option<Direction>,
}

impl BufferedEvent {
    fn stream_completed(direction: Direction, closing: &Closing) -> Self {
        Self {
            name: direction.complete_event().into(),
            payload: Json::of(closing),
            completed_stream: Some(direction),
        }
    }

    fn task_ended(name: &str, payload: Json) -> Self {
        Self {
            name: name.into(),
            payload,
            completed_stream: None,
        }
    }
}

const fn place(direction: Direction) -> usize {
    match direction {
        Direction::Input => 0,
        Direction::Output => 1,
    }
}

/// A range of chunks to replay to a new subscriber.
struct Replay {
    direction: Direction,
    range: ChunkRange,
}

impl Replay {
    /// Returns the ranges that cover the chunks after a `seq`, and the chunks with a lower `seq`
    /// that arrived after that one. The client may already have those late chunks. Sending them is
    /// safer, because the client can detect a duplicate but cannot detect an omission.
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
    /// Creates a feed, which sends nothing until [`Self::begin`] is called.
    pub fn new(
        shared: &Arc<Shared>,
        task: TaskId,
        agent: AgentId,
        subscriber: Arc<Outlet>,
        liveness: Arc<PeerLiveness>,
    ) -> Arc<Self> {
        let streams = [Cursor::default(); 2];
        let feed_state = Inner {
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
            outlet: subscriber,
            life: liveness,
            shared: Arc::downgrade(shared),
            stall_timeout: Duration::from_millis(shared.context.limits.reader_stall_timeout_ms),
            read_bytes_max: shared.context.limits.stream_read_bytes_max,
            inner: Mutex::new(feed_state),
            myself: myself.clone(),
        })
    }

    /// Replays the requested chunks, and then starts live delivery. Call this after replying to the
    /// join request.
    pub fn begin(&self, state: &ChannelState, mut request: JoinRequest) {
        let facts = facts_of(&state.task);
        let mut replays = Vec::new();
        {
            let mut feed_state = self.inner.lock();
            feed_state.is_begun = true;
            feed_state.restart = restart_of(&state.task);
            let replays_output = request
                .replay
                .unwrap_or_else(|| state.is_new_to(self.agent, Direction::Output));
            if replays_output
                && facts.is(self.agent, Side::Client)
                && let Some(attempt) = feed_state.restart
            {
                // The requested `seq` may belong to an earlier attempt.
                request.output_after_seq = None;
                self.outlet.push(
                    Class::Control,
                    event::OUTPUT_RESTART,
                    &super::restart(attempt),
                );
            }

            for direction in Direction::ALL {
                let stream = state.stream(direction);
                let cursor = &mut feed_state.streams[place(direction)];
                cursor.is_heard = facts.is(self.agent, direction.sender().other());
                cursor.told = stream.chunks;
                cursor.newest = cursor.newest.max(stream.chunks);
                cursor.is_new = cursor.is_heard && state.is_new_to(self.agent, direction);

                // A side's own chunks are replayed only if the request has a `seq` to start after.
                let may_replay = cursor.is_heard || request.after_seq(direction).is_some();
                let should_replay = request.replay.unwrap_or(cursor.is_new) && may_replay;
                if should_replay {
                    let after = request.after_seq(direction);
                    replays.extend(Replay::after(direction, after, stream.chunks));
                }

                let Some(closing) = &stream.closing else {
                    continue;
                };

                if !(should_replay && cursor.is_heard) {
                    // The stream was completed before the agent joined. Only a replay repeats the
                    // completion event.
                    cursor.is_complete = true;
                } else if !feed_state.has_buffered_completion(direction) {
                    feed_state
                        .held
                        .insert(0, BufferedEvent::stream_completed(direction, closing));
                }
            }

            if let Some(event) = end_event(state.task.status) {
                let was_already_ended = std::mem::replace(&mut feed_state.is_ended, true);
                // A client that asks for a replay also missed the task's end.
                if request.replay == Some(true) && !was_already_ended {
                    let payload = self.end_payload(&state.task);
                    feed_state
                        .held
                        .push(BufferedEvent::task_ended(event, payload));
                }
            }
        }
        self.catch_up(replays);
    }

    /// Catches up from the store, because publications may have been lost.
    pub fn missed(&self) {
        let should_start_catch_up = {
            let mut feed_state = self.inner.lock();
            feed_state.is_unsure = true;
            !std::mem::replace(&mut feed_state.is_behind, true)
        };
        if should_start_catch_up {
            self.catch_up(Vec::new());
        }
    }

    /// Spawns a tokio task that catches up from the store. The caller must have set
    /// `is_catching_up`.
    fn catch_up(&self, replays: Vec<Replay>) {
        let Some(feed) = self.myself.upgrade() else {
            return;
        };

        span::spawn(async move {
            let mut guard = CatchUpGuard {
                feed: &feed,
                is_done: false,
            };
            let error_code = feed.read_on(replays).await.err();
            guard.is_done = true;
            if let Some(error_code) = error_code {
                feed.outlet.fail(error_code.reason());
            }
        });
    }

    /// Sends the replays, then the missing chunks, and then the buffered events. An error ends the
    /// subscription.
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
                    let mut feed_state = self.inner.lock();
                    let cursor = &mut feed_state.streams[place(direction)];
                    cursor.told = cursor.newest;
                }

                for stored in &chunks {
                    if !self
                        .push(direction.chunk_event(), &stored.chunk.payload())
                        .await?
                    {
                        return Ok(());
                    }

                    let mut feed_state = self.inner.lock();
                    let cursor = &mut feed_state.streams[place(direction)];
                    cursor.told = stored.nth;
                    cursor.newest = cursor.newest.max(stored.nth);
                    self.sent(&mut feed_state, direction);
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

    /// Returns the first direction that has unsent chunks, and the number of the last chunk that
    /// was sent in that direction.
    fn next_missing(&self) -> Option<(Direction, u64)> {
        let feed_state = self.inner.lock();
        Direction::ALL.into_iter().find_map(|direction| {
            let cursor = feed_state.streams[place(direction)];
            (cursor.is_heard && cursor.told < cursor.newest).then_some((direction, cursor.told))
        })
    }

    /// Removes and returns the next buffered event. If none is left, the feed switches to live
    /// delivery while it still holds the lock, so that no event is missed.
    fn next_held(&self) -> NextItem {
        let mut feed_state = self.inner.lock();
        let has_unsent_chunks = feed_state
            .streams
            .iter()
            .any(|cursor| cursor.is_heard && cursor.told < cursor.newest);
        if feed_state.is_unsure || has_unsent_chunks {
            return NextItem::More;
        }

        if feed_state.held.is_empty() {
            feed_state.is_behind = false;
            self.note_if_over(&feed_state);
            return NextItem::None;
        }

        let event = feed_state.held.remove(0);
        if let Some(direction) = event.completed_stream {
            feed_state.streams[place(direction)].is_complete = true;
            self.sent(&mut feed_state, direction);
        }
        NextItem::Event(event.name, event.payload)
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

        let mut feed_state = self.inner.lock();
        if facts.is(self.agent, Side::Client) && feed_state.restart != restart_of(&state.task) {
            return Err(ErrorCode::ChannelCrash);
        }

        for direction in Direction::ALL {
            let stream = state.stream(direction);
            let cursor = &mut feed_state.streams[place(direction)];
            cursor.newest = cursor.newest.max(stream.chunks);

            let awaits_completion = cursor.is_heard && !cursor.is_complete;
            if awaits_completion
                && let Some(closing) = &stream.closing
                && !feed_state.has_buffered_completion(direction)
            {
                feed_state
                    .held
                    .push(BufferedEvent::stream_completed(direction, closing));
            }
        }

        if !feed_state.is_ended
            && let Some(event) = end_event(state.task.status)
        {
            feed_state.is_ended = true;
            let payload = self.end_payload(&state.task);
            feed_state
                .held
                .push(BufferedEvent::task_ended(event, payload));
        }

        Ok(())
    }

    /// Marks the subscription as finished if the task has ended. Call this only when nothing is
    /// left to send.
    fn note_if_over(&self, feed_state: &Inner) {
        if feed_state.is_ended {
            self.outlet.note_over();
        }
    }

    /// Returns the task as this agent may see it.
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

    /// Call this after sending an event of a stream. The first time, it arranges for the delivery
    /// to be recorded once the client's later activity shows that the event has arrived.
    fn sent(&self, feed_state: &mut Inner, direction: Direction) {
        if std::mem::take(&mut feed_state.streams[place(direction)].is_new) {
            let shared = self.shared.clone();
            let task = self.task;
            let agent = self.agent;
            let record_delivery = move || {
                if let Some(shared) = shared.upgrade() {
                    shared.note_heard(task, agent, direction);
                }
            };
            self.life
                .when_acted(self.outlet.sink(), Box::new(record_delivery));
        }
    }
}

/// Returns the attempt that last restarted the task's output, if any.
fn restart_of(task: &Task) -> Option<u32> {
    task.queue.as_ref()?.output_restart
}

fn unread(error: &StoreError) -> ErrorCode {
    tracing::warn!(%error, "cannot read a task's events from the store; the client must rejoin the task's topic");
    // This error makes the client join again, and the reply to that join reports the cause.
    ErrorCode::ChannelCrash
}

enum NextItem {
    Event(SmolStr, Json),
    /// The feed must read from the store before it sends a buffered event.
    More,
    None,
}

/// Fails the subscription if its catch-up task panics.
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
