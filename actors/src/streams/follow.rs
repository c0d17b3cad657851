//! Reads a task's stream as a sequence of typed events, which the protocol endpoints encode in
//! their own formats.
//!
//! The next events are read only when the consumer polls for them, so a slow consumer buffers at
//! most one read.
//!
//! The stream's `tail` is a watch channel that changes when there is more to read.

use std::time::Duration;

use futures_util::{Stream, stream};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::streams::chunk::restart_before;
use muster_protocol::streams::generation::start_over_payload;
use muster_protocol::tasks::record::TaskOutcome;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{ReaderOptions, StreamReadResult, StreamService, StreamTail};

/// If no new chunks arrive for this long, the stream is read again. The read reveals whether the
/// node that owns the stream has become unreachable, or the stream's actor has stopped sending
/// updates.
const RECHECK_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamEvent {
    /// The reader has joined the stream. A reader that disconnects now should resume at `after`.
    /// The other fields are as in [`StreamReadResult`].
    ///
    /// This is normally the first event. If the store has lost commits, the reader may have to start
    /// over at any time. It then gets a `Restart`, followed by this event.
    Joined {
        after: u64,
        seq: u64,
        first_seq: u64,
        generation: u64,
        status: &'static str,
        truncated: bool,
    },
    /// A new attempt of the task has begun. The reader must discard the chunks after `keep_seq`, or
    /// all chunks if it does not understand typed parts.
    Restart(Json),
    Chunk {
        seq: u64,
        body: Json,
    },
    /// The provider went offline at `since`. If `is_over` is set, the provider is back.
    Stall {
        since: Timestamp,
        is_over: bool,
    },
    /// The task is held, and the reader has all chunks so far. The event may be repeated.
    Held,
    /// The task has ended. No event follows.
    Ended {
        last_seq: u64,
        ending: TaskOutcome,
    },
    /// The stream cannot be read now, but the reader may resume later. No event follows.
    Interrupted(Refusal),
}

impl StreamService {
    /// The events after the reader's cursor, in batches that are never empty.
    ///
    /// The sequence simply ends, without an `Ended` or `Interrupted` event, if the reader loses
    /// access to the task or the stream cannot be reopened.
    pub async fn follow(
        &self,
        reader: ReaderOptions,
        task: TaskId,
    ) -> Result<impl Stream<Item = Vec<StreamEvent>> + Send + use<>, Refusal> {
        let tail = self.tail(task).await?;
        let cursor = EventCursor {
            streams: self.clone(),
            reader,
            task,
            tail,
            stalled_since: None,
            doubtful_era: None,
            phase: CursorPhase::Joining,
        };
        Ok(stream::unfold(cursor, |mut cursor| async {
            Some((cursor.next().await?, cursor))
        }))
    }
}

struct EventCursor {
    streams: StreamService,
    reader: ReaderOptions,
    task: TaskId,
    tail: watch::Receiver<StreamTail>,
    /// The start of the stall that was last reported to the reader.
    stalled_since: Option<Timestamp>,
    /// The era that was part of the stream's generation when the reader joined.
    doubtful_era: Option<u64>,
    phase: CursorPhase,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CursorPhase {
    Joining,
    Behind,
    CaughtUp,
    Done,
}

impl EventCursor {
    async fn next(&mut self) -> Option<Vec<StreamEvent>> {
        while self.phase != CursorPhase::Done {
            if self.phase == CursorPhase::CaughtUp {
                let change = timeout(RECHECK_INTERVAL, self.tail.changed()).await;
                // The stream's actor may have been evicted or have crashed, so reopen it.
                if !matches!(change, Ok(Ok(()))) && !self.is_rewound() {
                    self.tail = self.streams.tail(self.task).await.ok()?;
                }
            }

            // Mark the tail as seen before the read, so that a concurrent append is not missed.
            self.tail.mark_unchanged();
            let bytes_max = self.streams.registry.context.limits.stream_read_bytes_max;
            let read_result = self
                .streams
                .continue_reading(self.reader, self.task, bytes_max, &mut self.doubtful_era)
                .await;

            // Check the permission after the read, because the task may have been reassigned just
            // before the read.
            let parties = self.streams.parties(self.task).await.ok()??;
            if !self.reader.identity.may_read_stream(&parties) {
                return None;
            }

            // This is checked after the read, which may already have come from the reopened stream.
            if self.is_rewound() {
                let events = self.start_over();
                match self.streams.tail(self.task).await {
                    Ok(tail) => self.tail = tail,
                    Err(_) => self.phase = CursorPhase::Done,
                }
                return Some(events);
            }

            let events = match read_result {
                Ok(read_result) => self.advance(read_result),
                Err(refusal) if refusal.code == ErrorCode::StreamRestored => self.start_over(),
                Err(refusal) => {
                    self.phase = CursorPhase::Done;
                    vec![StreamEvent::Interrupted(refusal)]
                }
            };
            if !events.is_empty() {
                return Some(events);
            }
        }

        None
    }

    fn is_rewound(&self) -> bool {
        self.tail.borrow().is_rewound
    }

    fn start_over(&mut self) -> Vec<StreamEvent> {
        self.reader.after = Some(0);
        self.doubtful_era = None;
        self.phase = CursorPhase::Joining;
        vec![StreamEvent::Restart(start_over_payload())]
    }

    fn advance(&mut self, read_result: StreamReadResult) -> Vec<StreamEvent> {
        let StreamReadResult {
            chunks,
            seq,
            last_seq,
            first_seq,
            generation,
            truncated,
            status,
            outcome: ending,
            is_held,
            ..
        } = read_result;

        // A reader that has no chunks yet is not rewound when the generation changes, but it must
        // still learn the new generation.
        let is_new_generation = self.reader.generation.replace(generation) != Some(generation);
        let mut events = Vec::with_capacity(chunks.len());
        if self.phase == CursorPhase::Joining || is_new_generation {
            let after = first_seq
                .checked_sub(1)
                .or(self.reader.after)
                .unwrap_or(last_seq);
            self.reader.after = Some(after);
            events.push(StreamEvent::Joined {
                after,
                seq,
                first_seq,
                generation,
                status,
                truncated,
            });
        }

        let is_behind = chunks.last().is_some_and(|(seq, _)| *seq != last_seq);
        self.phase = if is_behind {
            CursorPhase::Behind
        } else {
            CursorPhase::CaughtUp
        };

        for (seq, body) in chunks {
            events.extend(
                restart_before(seq, &body, self.reader.reads_parts).map(StreamEvent::Restart),
            );
            events.push(StreamEvent::Chunk { seq, body });
            self.reader.after = Some(seq);
        }

        let stalled_since = self.tail.borrow().stalled_since;
        let previous_stall = std::mem::replace(&mut self.stalled_since, stalled_since);
        if let Some(ending) = ending {
            self.phase = CursorPhase::Done;
            events.push(StreamEvent::Ended { last_seq, ending });
        } else if previous_stall != stalled_since
            && let Some(since) = stalled_since.or(previous_stall)
        {
            events.push(StreamEvent::Stall {
                since,
                is_over: stalled_since.is_none(),
            });
        }
        if is_held && !is_behind {
            events.push(StreamEvent::Held);
        }

        events
    }
}
