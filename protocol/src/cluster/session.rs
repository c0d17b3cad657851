//! Reliable delivery between two nodes. Messages arrive once and in order, even if the transport
//! changes. If that is impossible, both sides learn that messages may have been lost.
//!
//! Queued messages are batched into numbered frames, and a few frames may be in flight at once. The
//! sender keeps each frame until it is acknowledged. It resends the unacknowledged frames when the
//! transport changes, or when an unreliable transport times out. The receiver accepts frames only
//! in the order of their numbers. It drops duplicates, and any frame that arrives while an earlier
//! one is missing.
//!
//! Each side has an *epoch*, which is a counter. A side resets the session by increasing its epoch.
//! It does this when its queue overflows, or after it has declared the peer down. When the other
//! side sees the higher epoch, it resets too. Every frame carries both epochs, and is accepted only
//! if both are current. A frame from before a reset is therefore never accepted after the reset.
//!
//! Frame numbers restart at 1 only when one of the two epochs changes, and epochs only increase. A
//! frame is therefore uniquely identified by its number and both epochs. This must also hold across
//! sessions, so the epoch given to [`ReliableSession::new`] must be higher than every epoch that
//! this process has used with that peer.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use super::frame::{FrameItems, ITEM_OVERHEAD_BYTES, NodeFrame, NodeFrameHeader};
use crate::base::backoff::Backoff;

/// Target payload size of a frame.
const FRAME_BYTES_TARGET: usize = 64 * 1024;
const FRAMES_IN_FLIGHT_MAX: usize = 8;
/// After receiving this many frames, a node sends an acknowledgement at once instead of adding it
/// to its next frame.
const ACK_AFTER_FRAMES: u64 = FRAMES_IN_FLIGHT_MAX as u64 / 2;
/// A node also acknowledges at once when the received but unacknowledged bytes reach
/// `window_bytes_max / ACK_WINDOW_DIVISOR`.
const ACK_WINDOW_DIVISOR: usize = 4;
/// The retransmission timeout on a lossy transport.
const RETRY: Backoff = Backoff {
    first_ms: 500,
    max_ms: 4_000,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionLimits {
    /// Limit on queued and in-flight bytes. Exceeding it resets the session.
    pub outbox_bytes_max: usize,
    /// The maximum number of bytes that are sent but not yet acknowledged. If the peer stalls, the
    /// transport has to buffer this many bytes. A single frame may always be sent, even if it
    /// exceeds the limit.
    pub window_bytes_max: usize,
    pub message_bytes_max: usize,
}

/// The current transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActiveTransport {
    /// Changes with every new transport or connection.
    pub id: u64,
    /// Whether the transport delivers everything in order until it closes.
    pub reliable: bool,
}

/// A frame to send: the session's fields of the header, and the messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutgoingFrame {
    pub epoch: u64,
    /// The peer's epoch, or 0 if it is not known yet.
    pub peer_epoch: u64,
    /// The frame's number, or 0 if it contains no messages.
    pub number: u64,
    /// The number of the last frame that was received in order.
    pub ack: u64,
    pub items: Bytes,
}

impl OutgoingFrame {
    /// Writes the frame's epochs, number and acknowledgement into a header.
    #[must_use]
    pub fn fill_header(&self, header: NodeFrameHeader) -> NodeFrameHeader {
        let Self {
            epoch,
            peer_epoch,
            number,
            ack,
            ..
        } = *self;

        NodeFrameHeader {
            epoch,
            peer_epoch,
            number,
            ack,
            ..header
        }
    }
}

/// The result of receiving a frame.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReceivedMessages {
    /// Whether the session was reset. A reset means that messages in both directions may have been
    /// lost. Handle the reset before `items`.
    pub reset: bool,
    /// New messages, in order.
    pub items: FrameItems,
}

/// Why a message was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EnqueueError {
    TooLarge,
    /// The queue overflowed, so the session was reset and all queued messages were dropped.
    Reset,
}

/// Counters since the session began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionCounters {
    pub resets: u64,
    /// Messages dropped by a reset or rejected for their size.
    pub messages_dropped: u64,
}

struct InFlightFrame {
    number: u64,
    items: Bytes,
    messages: u64,
    was_sent: bool,
}

pub struct ReliableSession {
    limits: SessionLimits,
    epoch: u64,
    peer_epoch: Option<u64>,
    queue: VecDeque<Bytes>,
    queue_bytes: usize,
    in_flight: VecDeque<InFlightFrame>,
    in_flight_bytes: usize,
    /// How many of the in-flight frames have been handed to the current transport.
    handed_to_transport: usize,
    next_number: u64,
    /// The number of the last frame that was received in order.
    last_received: u64,
    /// The highest frame number that this side has acknowledged.
    last_acknowledged: u64,
    /// Bytes of messages received since the last acknowledgement.
    unacknowledged_bytes: usize,
    /// Whether a frame must be sent to the peer at once. That frame tells the peer this side's
    /// epoch, and which frames this side has received.
    must_reply: bool,
    transport_id: Option<u64>,
    retry_at_ms: u64,
    retries: u32,
    counts: SessionCounters,
}

impl ReliableSession {
    /// Creates a session with a peer. `epoch` must be higher than every epoch that this process has
    /// used with that peer.
    #[must_use]
    pub fn new(epoch: u64, limits: SessionLimits) -> Self {
        Self {
            limits,
            epoch,
            peer_epoch: None,
            queue: VecDeque::new(),
            queue_bytes: 0,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            handed_to_transport: 0,
            next_number: 1,
            last_received: 0,
            last_acknowledged: 0,
            unacknowledged_bytes: 0,
            must_reply: true,
            transport_id: None,
            retry_at_ms: 0,
            retries: 0,
            counts: SessionCounters::default(),
        }
    }

    /// Queues a message for the peer. `next_epoch` is used if the session has to be reset.
    ///
    /// # Errors
    /// Fails if the message is too large, or if the queue overflowed. An overflow resets the
    /// session, and the caller must report the reset to the rest of this node.
    pub fn push(&mut self, message: Bytes, next_epoch: u64) -> Result<(), EnqueueError> {
        let bytes = message.len() + ITEM_OVERHEAD_BYTES;
        if message.len() > self.limits.message_bytes_max {
            self.counts.messages_dropped += 1;
            return Err(EnqueueError::TooLarge);
        }

        if self.pending_bytes() + bytes > self.limits.outbox_bytes_max {
            self.counts.messages_dropped += 1;
            self.reset(next_epoch);
            return Err(EnqueueError::Reset);
        }

        self.queue_bytes += bytes;
        self.queue.push_back(message);
        Ok(())
    }

    /// Resets the session with a higher epoch. Returns the number of messages dropped.
    pub fn reset(&mut self, next_epoch: u64) -> u64 {
        let before = self.counts.messages_dropped;
        self.epoch = self.epoch.max(next_epoch);
        self.restart_numbering();
        self.counts.messages_dropped - before
    }

    /// Returns the next frame to send on this transport, if any. The caller must send the frame or
    /// call [`Self::mark_unsent`].
    pub fn poll(&mut self, now_ms: u64, transport: ActiveTransport) -> Option<OutgoingFrame> {
        let peer_epoch = self.peer_epoch?;
        // Setting `handed_to_transport` to 0 resends all unacknowledged frames. That is needed on a
        // new transport, and when the retry timeout of an unreliable transport has passed.
        if self.transport_id != Some(transport.id) {
            self.transport_id = Some(transport.id);
            self.retries = 0;
            self.handed_to_transport = 0;
        } else if !transport.reliable
            && self.handed_to_transport > 0
            && self.handed_to_transport == self.in_flight.len()
            && now_ms >= self.retry_at_ms
        {
            self.retries = self.retries.saturating_add(1);
            self.handed_to_transport = 0;
        }

        if self.handed_to_transport == self.in_flight.len() {
            self.build_frame()?;
        }

        let frame = self.in_flight.get_mut(self.handed_to_transport)?;
        frame.was_sent = true;
        let number = frame.number;
        let items = frame.items.clone();
        self.handed_to_transport += 1;
        self.retry_at_ms = now_ms.saturating_add(RETRY.delay_ms(self.retries));
        Some(self.outgoing(peer_epoch, number, items))
    }

    /// Records that the transport did not accept the frame from the last `poll`. The next `poll`
    /// returns the same frame again.
    pub fn mark_unsent(&mut self) {
        self.handed_to_transport = self.handed_to_transport.saturating_sub(1);
    }

    /// Returns a frame without messages, which serves as a heartbeat or an acknowledgement.
    pub fn empty_frame(&mut self) -> OutgoingFrame {
        self.outgoing(self.peer_epoch.unwrap_or(0), 0, Bytes::new())
    }

    /// Records that the transport rejected the frame from [`Self::empty_frame`], so the
    /// acknowledgement is still due.
    pub fn mark_empty_frame_unsent(&mut self) {
        self.must_reply = true;
    }

    /// Returns whether an acknowledgement must be sent now, instead of with the next frame of
    /// messages.
    #[must_use]
    pub fn must_ack_now(&self) -> bool {
        self.must_reply
            || self.last_received - self.last_acknowledged >= ACK_AFTER_FRAMES
            || self.unacknowledged_bytes >= self.limits.window_bytes_max / ACK_WINDOW_DIVISOR
    }

    /// Whether something was received that has not been acknowledged.
    #[must_use]
    pub fn has_pending_ack(&self) -> bool {
        self.must_reply || self.last_received > self.last_acknowledged
    }

    /// Handles a frame from the peer. The caller must have checked that the frame is addressed to
    /// this process.
    pub fn receive(&mut self, frame: NodeFrame) -> ReceivedMessages {
        let NodeFrameHeader {
            epoch,
            peer_epoch,
            number,
            ack,
            ..
        } = frame.header;

        let mut received = ReceivedMessages::default();
        match self.peer_epoch {
            Some(known_epoch) if epoch < known_epoch => {
                self.must_reply = true;
                return received;
            }
            Some(known_epoch) if epoch > known_epoch => {
                self.restart_numbering();
                received.reset = true;
                self.peer_epoch = Some(epoch);
            }
            Some(_) => {}
            None => {
                self.peer_epoch = Some(epoch);
                self.must_reply = true;
            }
        }

        if peer_epoch != self.epoch {
            // The peer does not know this side's epoch yet, so send a reply that tells it.
            self.must_reply = true;
            return received;
        }

        self.apply_ack(ack);
        if number == 0 {
            return received;
        }

        if number == self.last_received + 1 {
            self.last_received = number;
            self.unacknowledged_bytes += frame.items.as_bytes().len();
            received.items = frame.items;
        } else {
            self.must_reply = true;
        }

        received
    }

    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Bytes queued or in flight.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.queue_bytes + self.in_flight_bytes
    }

    #[must_use]
    pub fn frames_in_flight(&self) -> usize {
        self.in_flight.len()
    }

    #[must_use]
    pub fn counts(&self) -> SessionCounters {
        self.counts
    }

    /// Drops all queued and in-flight messages and returns their number.
    pub fn drop_all(&mut self) -> u64 {
        let dropped = self.queue.len() as u64
            + self
                .in_flight
                .iter()
                .map(|frame| frame.messages)
                .sum::<u64>();
        self.counts.messages_dropped += dropped;
        self.queue = VecDeque::new();
        self.in_flight.clear();
        self.queue_bytes = 0;
        self.in_flight_bytes = 0;
        self.handed_to_transport = 0;
        dropped
    }

    fn restart_numbering(&mut self) {
        self.drop_all();
        self.counts.resets += 1;
        self.next_number = 1;
        self.last_received = 0;
        self.last_acknowledged = 0;
        self.unacknowledged_bytes = 0;
        self.must_reply = true;
    }

    fn outgoing(&mut self, peer_epoch: u64, number: u64, items: Bytes) -> OutgoingFrame {
        self.last_acknowledged = self.last_received;
        self.unacknowledged_bytes = 0;
        self.must_reply = false;
        OutgoingFrame {
            epoch: self.epoch,
            peer_epoch,
            number,
            ack: self.last_received,
            items,
        }
    }

    /// Batches queued messages into a new in-flight frame. Returns `None` if the queue is empty or
    /// the window is full.
    fn build_frame(&mut self) -> Option<()> {
        let first = self.queue.front()?;
        let is_window_open = self.in_flight.len() < FRAMES_IN_FLIGHT_MAX
            && (self.in_flight.is_empty()
                || self.in_flight_bytes + first.len() + ITEM_OVERHEAD_BYTES
                    <= self.limits.window_bytes_max);
        if !is_window_open {
            return None;
        }

        let capacity = FRAME_BYTES_TARGET.min(
            self.limits
                .window_bytes_max
                .saturating_sub(self.in_flight_bytes),
        );
        let bytes = self
            .queue_bytes
            .min(capacity)
            .max(first.len() + ITEM_OVERHEAD_BYTES);
        let mut items = BytesMut::with_capacity(bytes);
        let mut messages = 0;

        while let Some(message) = self.queue.front() {
            let bytes = message.len() + ITEM_OVERHEAD_BYTES;
            if messages > 0 && items.len() + bytes > capacity {
                break;
            }
            FrameItems::append(&mut items, message);
            messages += 1;
            self.queue_bytes -= bytes;
            self.queue.pop_front();
        }

        if self.queue.is_empty() {
            // Release capacity after a burst.
            self.queue.shrink_to(64);
        }

        self.in_flight_bytes += items.len();
        let frame = InFlightFrame {
            number: self.next_number,
            items: items.freeze(),
            messages,
            was_sent: false,
        };

        self.next_number += 1;
        self.in_flight.push_back(frame);
        Some(())
    }

    fn apply_ack(&mut self, ack: u64) {
        while let Some(frame) = self.in_flight.front() {
            // Ignore an acknowledgement of a frame that was never sent.
            if frame.number > ack || !frame.was_sent {
                break;
            }
            self.in_flight_bytes -= frame.items.len();
            self.in_flight.pop_front();
            self.handed_to_transport = self.handed_to_transport.saturating_sub(1);
            self.retries = 0;
        }
    }
}

#[cfg(test)]
mod tests;
