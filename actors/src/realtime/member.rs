//! One subscriber of a channel, with the messages that are buffered for it. A new subscriber first
//! receives the member list, then the history that it requested, and then the messages that were
//! published in the meantime. Sending stored messages is called a *replay*.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use muster_protocol::base::delivery_cursor::{DeliveryCursor, PageFit, SeqRange};
use muster_protocol::wire::websocket::CloseCode;
use smol_str::SmolStr;

use super::socket::PeerHandle;
use crate::egress::{HasSubscriberId, Sink, SubscriberId, WriteClass, WriteOutcome};
use crate::presence::TrackedMeta;

/// How many bytes of live messages may be buffered while a subscriber catches up.
pub(super) const BUFFERED_BYTES_MAX: usize = 1024 * 1024;

/// A subscribed connection.
pub(super) struct RoomMember {
    pub id: u64,
    pub peer: Arc<dyn PeerHandle>,
    /// The connection's output. Storing it here saves one memory access per subscriber when a
    /// message is delivered.
    pub sink: Arc<Sink>,
    /// Whether messages include their sender's metadata.
    pub with_metadata: bool,
    /// Whether the subscriber receives the member list and its changes.
    pub receives_presence: bool,
    pub state: MemberState,
    /// Orders the members by the time at which they joined.
    pub join_order: u32,
    /// The member's presence entry, which is removed when this is dropped.
    pub presence_entry: Option<Box<TrackedMeta>>,
    extras: Option<Box<MemberExtras>>,
}

/// When a replay ends, the live messages that were buffered during it are sent in one write. If the
/// buffer is larger than this and all of its messages are stored, it is discarded instead. The
/// messages are then read from the store and sent one page at a time.
const FLUSH_BYTES_MAX: usize = 64 * 1024;

/// Fields that few subscribers need. They are boxed to keep the other subscribers small.
struct MemberExtras {
    /// The id of the member's connection, which is usually also the member's id. A member gets an
    /// id of its own if it is in a group, or if it subscribed with a channel name that contains
    /// options or escape sequences. The reason is that one connection can have several such members
    /// in the same channel.
    connection_id: u64,
    /// The channel name to use in this subscriber's frames.
    label: Option<SmolStr>,
    /// Whether the member is in a group, and so receives only the messages that are routed to it.
    is_in_group: bool,
    catch_up: Option<MemberCatchUp>,
}

/// The messages that a subscriber must receive before live delivery starts.
struct MemberCatchUp {
    /// Tracks which stored messages have been sent, and which are still to be sent. The unsent
    /// range ends where `buffer` begins.
    cursor: DeliveryCursor,
    /// Whether the subscriber expects the replay to skip no message. It does if it was told
    /// `recovered: true`, or if it was receiving live messages and has fallen behind.
    is_promised_complete: bool,
    /// Messages published during the replay.
    buffer: Vec<Bytes>,
    /// The sequence number of the last message in `buffer`. If the buffer is discarded, the
    /// messages up to this number are read from the store instead. The field is `None` if a
    /// buffered message was not stored, because the buffer must then be kept.
    last_buffered_seq: Option<u64>,
    /// Whether a task is reading the replay from the store.
    is_reading: bool,
}

pub(super) enum MemberState {
    /// The member list has not been sent yet; messages are buffered until it is.
    AwaitingMemberList(Vec<Bytes>),
    Live,
    /// The connection's output was full, so presence changes are withheld until it drains.
    Behind(Box<MissedPresence>),
}

/// The peers that joined or left while a subscriber's output was full.
pub(super) struct MissedPresence {
    pub peer_ids: BTreeSet<SmolStr>,
}

impl HasSubscriberId for RoomMember {
    fn subscriber_id(&self) -> SubscriberId {
        self.id
    }
}

impl RoomMember {
    pub fn new(peer: &Arc<dyn PeerHandle>, with_metadata: bool, receives_presence: bool) -> Self {
        Self {
            id: peer.socket().id,
            peer: peer.clone(),
            sink: peer.socket().sink.clone(),
            with_metadata,
            receives_presence,
            state: MemberState::AwaitingMemberList(Vec::new()),
            join_order: 0,
            presence_entry: None,
            extras: None,
        }
    }

    pub fn peer_id(&self) -> &SmolStr {
        &self.peer.socket().grant.peer
    }

    /// Gives the member its own id and channel name. One connection can then subscribe to a channel
    /// more than once, for example as `jobs` and as `jobs?group=a`.
    pub fn with_alias(mut self, id: u64, label: SmolStr, is_in_group: bool) -> Self {
        let connection_id = std::mem::replace(&mut self.id, id);
        self.extras = Some(Box::new(MemberExtras {
            connection_id,
            label: Some(label),
            is_in_group,
            catch_up: None,
        }));
        self
    }

    /// Arranges for the member to receive a range of stored messages before any live messages. A
    /// replay that is already in progress goes back to the start of the range. Does nothing if the
    /// member is in a group. `recovered` is what the subscriber is told about the range.
    pub fn schedule_replay(&mut self, replay: SeqRange, recovered: Option<bool>) {
        let connection_id = self.id;
        let extras = self.extras.get_or_insert_with(|| {
            Box::new(MemberExtras {
                connection_id,
                label: None,
                is_in_group: false,
                catch_up: None,
            })
        });
        if extras.is_in_group {
            return;
        }

        let catch_up = extras.catch_up.get_or_insert_with(|| MemberCatchUp {
            cursor: DeliveryCursor::new(replay),
            is_promised_complete: false,
            buffer: Vec::new(),
            last_buffered_seq: Some(replay.up_to),
            is_reading: false,
        });
        catch_up.cursor.rewind(replay.after);
        catch_up.is_promised_complete = recovered.unwrap_or(catch_up.is_promised_complete);
    }

    fn catch_up(&mut self) -> Option<&mut MemberCatchUp> {
        self.extras.as_mut()?.catch_up.as_mut()
    }

    /// Makes the calling task responsible for the replay. Returns `false` if there is no replay, or
    /// if another task is already running it.
    pub fn claim_replay(&mut self) -> bool {
        self.catch_up()
            .is_some_and(|catch_up| !std::mem::replace(&mut catch_up.is_reading, true))
    }

    /// Returns the range of messages that must still be read from the store, if there is one.
    ///
    /// Live messages are buffered during a replay. If the buffer is large when the replay ends, the
    /// buffer is discarded and the replay is extended to cover those messages. They are then sent
    /// one page at a time.
    pub fn next_replay_range(&mut self) -> Option<SeqRange> {
        let catch_up = self.catch_up()?;
        if let Some(last_buffered_seq) = catch_up.last_buffered_seq
            && catch_up.cursor.unsent().is_none()
            && total_bytes(&catch_up.buffer) > FLUSH_BYTES_MAX
        {
            catch_up.cursor.record_stored(last_buffered_seq);
            catch_up.buffer.clear();
        }

        catch_up.cursor.unsent()
    }

    /// Returns the last seq that was sent, or `None` if no replay is in progress.
    pub fn last_replayed_seq(&mut self) -> Option<u64> {
        self.catch_up().map(|catch_up| catch_up.cursor.last_sent())
    }

    /// Sends a page that was read from the store, and advances the replay. `range` is the range
    /// that was requested, and `seqs` are those of the page's messages.
    pub fn write_page(&mut self, range: SeqRange, seqs: &[u64], frames: &Bytes) -> WriteOutcome {
        let Some(catch_up) = self
            .extras
            .as_mut()
            .and_then(|extras| extras.catch_up.as_mut())
        else {
            return WriteOutcome::Closed;
        };

        let last_seq = match catch_up.cursor.check_page(range, seqs) {
            // The replay's position has moved while the page was being read. Drop the page, and let
            // the caller read again from the new position.
            PageFit::Outdated => return WriteOutcome::Accepted,
            // Some messages have expired, although the client was promised all of them. Close the
            // connection. When the client subscribes again, the reply reports the loss.
            PageFit::Incomplete(_) if catch_up.is_promised_complete => {
                self.peer.socket().close(
                    CloseCode::Overloaded,
                    "messages expired before the client had read them. Subscribe again",
                );
                return WriteOutcome::Closed;
            }
            PageFit::Complete(last_seq) | PageFit::Incomplete(last_seq) => last_seq,
        };

        let outcome = if frames.is_empty() {
            WriteOutcome::Accepted
        } else {
            self.sink
                .write(WriteClass::Stream, std::slice::from_ref(frames))
        };
        if outcome == WriteOutcome::Accepted {
            catch_up.cursor.record_sent(last_seq);
        }
        outcome
    }

    /// Flushes buffered messages and switches to live delivery.
    pub fn go_live(&mut self) {
        let Some(catch_up) = self
            .extras
            .as_mut()
            .and_then(|extras| extras.catch_up.take())
        else {
            return;
        };
        if self.label().is_none() {
            self.extras = None;
        }
        self.deliver_all(catch_up.buffer);
    }

    pub fn deliver_all(&mut self, buffer: Vec<Bytes>) {
        for frames in buffer {
            if self.deliver(frames, None) != WriteOutcome::Accepted {
                break;
            }
        }
    }

    pub fn connection_id(&self) -> u64 {
        self.extras
            .as_ref()
            .map_or(self.id, |extras| extras.connection_id)
    }

    pub fn is_in_group(&self) -> bool {
        self.extras
            .as_ref()
            .is_some_and(|extras| extras.is_in_group)
    }

    /// Returns the channel name to use in this subscriber's frames. Returns `None` if the room's
    /// normal channel name applies.
    pub fn label(&self) -> Option<&SmolStr> {
        self.extras.as_ref()?.label.as_ref()
    }

    /// Writes messages to the subscriber, or buffers them if the subscriber is still catching up.
    ///
    /// If the messages are in the store, `stored_range` holds their seqs. A subscriber that is too
    /// slow can then get the messages later through a replay. Without `stored_range`, such a
    /// subscriber is disconnected.
    pub fn deliver(&mut self, frames: Bytes, stored_range: Option<SeqRange>) -> WriteOutcome {
        let fits = |buffer: &[Bytes]| total_bytes(buffer) + frames.len() <= BUFFERED_BYTES_MAX;

        if let Some(catch_up) = self
            .extras
            .as_mut()
            .and_then(|extras| extras.catch_up.as_mut())
        {
            let last_buffered_seq = catch_up
                .last_buffered_seq
                .and(stored_range)
                .map(|range| range.up_to);
            if fits(&catch_up.buffer) {
                catch_up.buffer.push(frames);
                catch_up.last_buffered_seq = last_buffered_seq;
                return WriteOutcome::Accepted;
            }

            // The buffer is full. If all of its messages are in the store, discard the buffer and
            // extend the replay to include them.
            if let Some(up_to) = last_buffered_seq {
                catch_up.buffer.clear();
                catch_up.cursor.record_stored(up_to);
                catch_up.last_buffered_seq = last_buffered_seq;
                return WriteOutcome::Accepted;
            }
        } else if let MemberState::AwaitingMemberList(buffer) = &mut self.state {
            if fits(buffer) {
                buffer.push(frames);
                return WriteOutcome::Accepted;
            }
        } else {
            match self.sink.write(WriteClass::Broadcast, &[frames]) {
                WriteOutcome::Full => {}
                outcome => return outcome,
            }
            if let Some(stored_range) = stored_range {
                // A live subscriber gets no reply that could report a gap, so it must miss nothing.
                self.schedule_replay(stored_range, Some(true));
                return WriteOutcome::Full;
            }
        }

        self.peer
            .socket()
            .close(CloseCode::Overloaded, "the client is reading too slowly");
        WriteOutcome::Closed
    }
}

pub(super) fn total_bytes(frames: &[Bytes]) -> usize {
    frames.iter().map(Bytes::len).sum()
}
