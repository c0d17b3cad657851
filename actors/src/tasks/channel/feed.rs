//! A *feed* delivers the events of a task channel to one subscriber. Events are sent live while the
//! subscriber keeps up, and are read from the store otherwise.
//!
//! Chunks are numbered in order of arrival. After sending chunk n, a feed sends chunk n + 1 as soon
//! as it is published. A feed can fall behind, because a publication is lost, the connection is
//! full, or a new subscriber needs the earlier chunks. A separate tokio task then reads from the
//! store until the feed has caught up. Other events, such as the end of the task, are buffered
//! until then.
//!
//! Sending the stored chunks to a new subscriber is called a *replay*. The task's client gets the
//! provider's chunks, and the provider gets the client's. The chunks are sent in the order of
//! `seq`, the number that their sender chose. Chunks that are stored during the replay follow in
//! order of arrival. A subscriber gets its own chunks too only if it specifies a `seq` to start
//! after.
//!
//! Terms used here:
//!
//! * `needs_notification` is true if the agent has never received anything from the stream.
//! * A new attempt of the task can *restart* the output, which discards the earlier output.

mod live;

use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_protocol::base::delivery_cursor::{DeliveryCursor, SeqRange};
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::tasks::channel::payloads::ChannelJoinRequest;
use muster_protocol::tasks::channel::task_view::task_payload;
use muster_protocol::tasks::channel::{ChannelDirection, StreamTrailer, TaskSide};
use muster_protocol::tasks::record::Task;
use muster_protocol::wire::topic::event;
use muster_store::StoreError;
use muster_store::types::{ChannelState, ChunkRange, StoredChunk};
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::{TaskChannelsState, end_event, task_facts};
use crate::egress::liveness::PeerLiveness;
use crate::egress::{SubscriberHandle, WriteClass};
use crate::runtime::span;

/// The maximum number of events that are buffered during a catch-up. Beyond this, the subscription
/// fails and the client must join again.
const BUFFERED_EVENTS_MAX: usize = 256;

/// The delivery state of one subscriber.
pub(super) struct ChannelFeed {
    task: TaskId,
    agent: AgentId,
    subscriber: Arc<SubscriberHandle>,
    liveness: Arc<PeerLiveness>,
    shared: Weak<TaskChannelsState>,
    stall_timeout: Duration,
    read_bytes_max: usize,
    state: Mutex<ChannelFeedState>,
    weak_self: Weak<Self>,
}

/// The delivery state of the input stream or the output stream.
#[derive(Clone, Copy, Default)]
struct StreamDelivery {
    /// Whether the subscriber is on the receiving side of this stream.
    is_receiver: bool,
    /// Tracks which chunks have been sent. It counts the chunks in their order of arrival.
    cursor: DeliveryCursor,
    /// Whether the stream's completion was sent.
    is_complete: bool,
    /// True if the agent has never received anything from this stream, on any subscription.
    is_first_delivery: bool,
}

struct ChannelFeedState {
    /// Whether [`ChannelFeed::begin`] has determined the subscriber's side.
    has_begun: bool,
    /// Whether the feed is catching up from the store. Also set until [`ChannelFeed::begin`].
    is_catching_up: bool,
    /// Whether events may have been lost without leaving a gap in the chunk numbers.
    needs_reload: bool,
    streams: [StreamDelivery; 2],
    /// The events that wait for the catch-up to finish, in order.
    buffered_events: Vec<BufferedEvent>,
    /// Whether the end of the task has been sent or buffered.
    is_ended: bool,
    /// The attempt of the task that last restarted the output, if the output has been restarted.
    restart_attempt: Option<u32>,
}

impl ChannelFeedState {
    /// Returns the first direction that has unsent chunks, and the numbers of those chunks.
    fn next_unsent_chunks(&self) -> Option<(ChannelDirection, SeqRange)> {
        ChannelDirection::ALL.into_iter().find_map(|direction| {
            let delivery = self.streams[stream_index(direction)];
            let unsent = delivery.cursor.unsent()?;
            delivery.is_receiver.then_some((direction, unsent))
        })
    }

    fn has_buffered_completion(&self, direction: ChannelDirection) -> bool {
        self.buffered_events
            .iter()
            .any(|event| event.completed_stream == Some(direction))
    }
}

struct BufferedEvent {
    name: SmolStr,
    payload: Json,
    /// The stream whose completion this event reports, if any.
    completed_stream: Option<ChannelDirection>,
}

impl BufferedEvent {
    fn stream_completed(direction: ChannelDirection, closing: &StreamTrailer) -> Self {
        Self {
            name: direction.complete_event().into(),
            payload: Json::from_value(closing),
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

const fn stream_index(direction: ChannelDirection) -> usize {
    match direction {
        ChannelDirection::Input => 0,
        ChannelDirection::Output => 1,
    }
}

/// A range of chunks to replay to a new subscriber.
struct ChunkReplay {
    direction: ChannelDirection,
    range: ChunkRange,
}

impl ChunkReplay {
    /// Returns the chunk ranges to replay to a client. `after` is the `seq` of the last chunk that
    /// the client has seen. The ranges cover every chunk with a higher `seq`. They also cover late
    /// chunks, which have a lower `seq` but arrived after that chunk.
    ///
    /// The client may already have the late chunks. Resending them is safer, because the client can
    /// detect a duplicate but cannot detect an omission.
    fn ranges_after(
        direction: ChannelDirection,
        after: Option<u64>,
        arrival_number_max: u64,
    ) -> impl Iterator<Item = Self> {
        let late = after.map(|before_seq| ChunkRange::Late {
            before_seq,
            after: None,
            arrival_number_max,
        });
        let ranges = late.into_iter().chain([ChunkRange::BySeq {
            after,
            arrival_number_max,
        }]);
        ranges.map(move |range| Self { direction, range })
    }
}

impl ChannelFeed {
    /// Creates a feed, which sends nothing until [`Self::begin`] is called.
    pub fn new(
        shared: &Arc<TaskChannelsState>,
        task: TaskId,
        agent: AgentId,
        subscriber: Arc<SubscriberHandle>,
        liveness: Arc<PeerLiveness>,
    ) -> Arc<Self> {
        let feed_state = ChannelFeedState {
            has_begun: false,
            is_catching_up: true,
            needs_reload: false,
            streams: [StreamDelivery::default(); 2],
            buffered_events: Vec::new(),
            is_ended: false,
            restart_attempt: None,
        };

        Arc::new_cyclic(|myself| Self {
            task,
            agent,
            subscriber,
            liveness,
            shared: Arc::downgrade(shared),
            stall_timeout: Duration::from_millis(shared.context.limits.reader_stall_timeout_ms),
            read_bytes_max: shared.context.limits.stream_read_bytes_max,
            state: Mutex::new(feed_state),
            weak_self: myself.clone(),
        })
    }

    /// Replays the requested chunks, and then starts live delivery. Call this after replying to the
    /// join request.
    pub fn begin(&self, state: &ChannelState, mut request: ChannelJoinRequest) {
        let facts = task_facts(&state.task);
        let mut replays = Vec::new();
        {
            let mut feed_state = self.state.lock();
            feed_state.has_begun = true;
            feed_state.restart_attempt = state.task.queue.output_restart;
            let replays_output = request
                .replay
                .unwrap_or_else(|| state.needs_notification(self.agent, ChannelDirection::Output));
            if replays_output
                && facts.is_on_side(self.agent, TaskSide::Client)
                && let Some(attempt) = feed_state.restart_attempt
            {
                // The output was restarted, and the requested `seq` may refer to the discarded
                // output. Replay from the beginning instead.
                request.output_after_seq = None;
                self.subscriber.push(
                    WriteClass::Control,
                    event::OUTPUT_RESTART,
                    &super::restart_payload(attempt),
                );
            }

            for direction in ChannelDirection::ALL {
                let stream = state.stream(direction);
                let delivery = &mut feed_state.streams[stream_index(direction)];
                delivery.is_receiver = facts.is_on_side(self.agent, direction.sender().other());
                delivery.cursor.record_sent(stream.chunks);
                delivery.is_first_delivery =
                    delivery.is_receiver && state.needs_notification(self.agent, direction);

                // By default, a subscriber is not sent the chunks that its own side wrote. To get
                // them, it must give a `seq` to start after.
                let may_replay = delivery.is_receiver || request.after_seq(direction).is_some();
                let should_replay =
                    request.replay.unwrap_or(delivery.is_first_delivery) && may_replay;
                if should_replay {
                    let after = request.after_seq(direction);
                    replays.extend(ChunkReplay::ranges_after(direction, after, stream.chunks));
                }

                let Some(closing) = &stream.trailer else {
                    continue;
                };

                if !(should_replay && delivery.is_receiver) {
                    // The stream was completed before the agent joined. Only a replay repeats the
                    // completion event.
                    delivery.is_complete = true;
                } else if !feed_state.has_buffered_completion(direction) {
                    feed_state
                        .buffered_events
                        .insert(0, BufferedEvent::stream_completed(direction, closing));
                }
            }

            if let Some(event) = end_event(state.task.status) {
                let was_already_ended = std::mem::replace(&mut feed_state.is_ended, true);
                // The task has already ended. Assume that a subscriber that asks for a replay has
                // also missed the end event, and send that event too.
                if request.replay == Some(true) && !was_already_ended {
                    let payload = self.end_payload(&state.task);
                    feed_state
                        .buffered_events
                        .push(BufferedEvent::task_ended(event, payload));
                }
            }
        }
        self.catch_up(replays);
    }

    /// Catches up from the store, because publications may have been lost.
    pub fn resync(&self) {
        let should_start_catch_up = {
            let mut feed_state = self.state.lock();
            feed_state.needs_reload = true;
            !std::mem::replace(&mut feed_state.is_catching_up, true)
        };
        if should_start_catch_up {
            self.catch_up(Vec::new());
        }
    }

    /// Spawns a tokio task that catches up from the store. The caller must have set
    /// `is_catching_up`.
    fn catch_up(&self, replays: Vec<ChunkReplay>) {
        let Some(feed) = self.weak_self.upgrade() else {
            return;
        };

        span::spawn(async move {
            let mut guard = CatchUpGuard {
                feed: &feed,
                is_done: false,
            };
            let error_code = feed.send_backlog(replays).await.err();
            guard.is_done = true;
            if let Some(error_code) = error_code {
                feed.subscriber.fail(error_code.reason());
            }
        });
    }

    /// Sends the replays, then the missing chunks, and then the buffered events. An error ends the
    /// subscription.
    async fn send_backlog(&self, replays: Vec<ChunkReplay>) -> Result<(), ErrorCode> {
        for ChunkReplay {
            direction,
            mut range,
        } in replays
        {
            loop {
                let chunks = self.read_chunks(direction, range).await?;
                let Some(last) = chunks.last() else { break };
                range = range.remaining_after(last);
                for stored in &chunks {
                    if !self
                        .push(direction.chunk_event(), &stored.chunk.payload())
                        .await?
                    {
                        return Ok(());
                    }
                }

                self.record_first_delivery(&mut self.state.lock(), direction);
            }
        }

        loop {
            self.reload_if_needed().await?;
            let unsent_chunks = self.state.lock().next_unsent_chunks();
            if let Some((direction, SeqRange { after, up_to })) = unsent_chunks {
                let chunks = self
                    .read_chunks(direction, ChunkRange::ByArrival { after })
                    .await?;
                if chunks.is_empty() {
                    // The chunks have expired.
                    let mut feed_state = self.state.lock();
                    let delivery = &mut feed_state.streams[stream_index(direction)];
                    delivery.cursor.record_sent(up_to);
                }

                for stored in &chunks {
                    if !self
                        .push(direction.chunk_event(), &stored.chunk.payload())
                        .await?
                    {
                        return Ok(());
                    }

                    let mut feed_state = self.state.lock();
                    let delivery = &mut feed_state.streams[stream_index(direction)];
                    delivery.cursor.record_sent(stored.arrival_number);
                    self.record_first_delivery(&mut feed_state, direction);
                }

                continue;
            }

            match self.next_buffered_event() {
                CatchUpStep::Event(event, payload) => {
                    if !self.push(&event, &payload).await? {
                        return Ok(());
                    }
                }
                CatchUpStep::ReadStore => {}
                CatchUpStep::Done => return Ok(()),
            }
        }
    }

    /// Removes and returns the next buffered event. If none is left, the feed switches to live
    /// delivery while it still holds the lock, so that no event is missed.
    fn next_buffered_event(&self) -> CatchUpStep {
        let mut feed_state = self.state.lock();
        if feed_state.needs_reload || feed_state.next_unsent_chunks().is_some() {
            return CatchUpStep::ReadStore;
        }

        if feed_state.buffered_events.is_empty() {
            feed_state.is_catching_up = false;
            self.mark_finished_if_ended(&feed_state);
            return CatchUpStep::Done;
        }

        let event = feed_state.buffered_events.remove(0);
        if let Some(direction) = event.completed_stream {
            feed_state.streams[stream_index(direction)].is_complete = true;
            self.record_first_delivery(&mut feed_state, direction);
        }
        CatchUpStep::Event(event.name, event.payload)
    }

    /// Reloads the channel's state if events may have been lost.
    async fn reload_if_needed(&self) -> Result<(), ErrorCode> {
        if !std::mem::take(&mut self.state.lock().needs_reload) {
            return Ok(());
        }

        let shared = self.shared.upgrade().ok_or(ErrorCode::Draining)?;
        let state = shared
            .context
            .store
            .task_channel(self.task)
            .await
            .map_err(|error| log_read_failure(&error))?;
        let facts = task_facts(&state.task);
        if !facts.is_on_side(self.agent, TaskSide::Client)
            && !facts.is_on_side(self.agent, TaskSide::Provider)
        {
            self.subscriber.close();
            return Ok(());
        }

        let mut feed_state = self.state.lock();
        // The client has missed a restart of the output. `ChannelCrash` makes it join again.
        if facts.is_on_side(self.agent, TaskSide::Client)
            && feed_state.restart_attempt != state.task.queue.output_restart
        {
            return Err(ErrorCode::ChannelCrash);
        }

        for direction in ChannelDirection::ALL {
            let stream = state.stream(direction);
            let delivery = &mut feed_state.streams[stream_index(direction)];
            delivery.cursor.record_stored(stream.chunks);

            let awaits_completion = delivery.is_receiver && !delivery.is_complete;
            if awaits_completion
                && let Some(closing) = &stream.trailer
                && !feed_state.has_buffered_completion(direction)
            {
                feed_state
                    .buffered_events
                    .push(BufferedEvent::stream_completed(direction, closing));
            }
        }

        if !feed_state.is_ended
            && let Some(event) = end_event(state.task.status)
        {
            feed_state.is_ended = true;
            let payload = self.end_payload(&state.task);
            feed_state
                .buffered_events
                .push(BufferedEvent::task_ended(event, payload));
        }

        Ok(())
    }

    /// Marks the subscription as finished if the task has ended. Call this only when nothing is
    /// left to send.
    fn mark_finished_if_ended(&self, feed_state: &ChannelFeedState) {
        if feed_state.is_ended {
            self.subscriber.mark_finished();
        }
    }

    /// Returns the task as this agent may see it.
    fn end_payload(&self, task: &Task) -> Json {
        let side = if task_facts(task).is_on_side(self.agent, TaskSide::Client) {
            TaskSide::Client
        } else {
            TaskSide::Provider
        };
        task_payload(task, side)
    }

    async fn read_chunks(
        &self,
        direction: ChannelDirection,
        range: ChunkRange,
    ) -> Result<Vec<StoredChunk>, ErrorCode> {
        let shared = self.shared.upgrade().ok_or(ErrorCode::Draining)?;
        let read = shared.context.store.read_channel_chunks(
            self.task,
            direction,
            range,
            self.read_bytes_max,
        );
        read.await.map_err(|error| log_read_failure(&error))
    }

    async fn push(&self, event: &str, payload: &Json) -> Result<bool, ErrorCode> {
        self.subscriber
            .push_when_ready(event, payload, self.stall_timeout)
            .await
    }

    /// Records in the store that the agent has received its first event of a stream. Call this
    /// after sending any event of the stream. Sending an event does not prove that it has arrived,
    /// so the write waits until the connection shows activity.
    fn record_first_delivery(
        &self,
        feed_state: &mut ChannelFeedState,
        direction: ChannelDirection,
    ) {
        // A closed subscription drops its events, although its connection may stay open. Activity
        // on that connection would therefore not prove that the event has arrived.
        if self.subscriber.is_closed() {
            return;
        }

        if std::mem::take(&mut feed_state.streams[stream_index(direction)].is_first_delivery) {
            let shared = self.shared.clone();
            let task = self.task;
            let agent = self.agent;
            let record_delivery = move || {
                if let Some(shared) = shared.upgrade() {
                    shared.record_delivery(task, agent, direction);
                }
            };
            self.liveness
                .when_read_and_active(self.subscriber.sink(), Box::new(record_delivery));
        }
    }
}

fn log_read_failure(error: &StoreError) -> ErrorCode {
    tracing::warn!(%error, "cannot read a task's events from the store; the client must rejoin the task's topic");
    // `ChannelCrash` makes the client rejoin. If the store is still failing, the reply to the new
    // join reports the real error.
    ErrorCode::ChannelCrash
}

enum CatchUpStep {
    Event(SmolStr, Json),
    /// The feed must read from the store before it sends a buffered event.
    ReadStore,
    Done,
}

/// Fails the subscription if its catch-up task panics.
struct CatchUpGuard<'a> {
    feed: &'a ChannelFeed,
    is_done: bool,
}

impl Drop for CatchUpGuard<'_> {
    fn drop(&mut self) {
        if !self.is_done {
            self.feed.subscriber.fail(ErrorCode::ChannelCrash.reason());
        }
    }
}
