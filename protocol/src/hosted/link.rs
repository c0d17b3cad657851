//! One end of the link between the server and a host. Each end counts the frames that it receives,
//! and buffers the frames that it sends until they are acknowledged. A reconnect therefore neither
//! loses nor duplicates a frame.

use std::collections::VecDeque;

use crate::base::json::Json;

/// A link accepts no more events while this many bytes are unacknowledged.
pub const UNACKED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// After this many received frames, an acknowledgement is sent without waiting for the timer.
const ACK_EVERY_FRAMES: u64 = 64;
/// After this many received bytes, an acknowledgement is sent without waiting for the timer.
const ACK_EVERY_BYTES: usize = 1024 * 1024;

/// A link's counters and resend buffer.
#[derive(Debug, Default)]
pub struct ResumableLink {
    /// The number of sent frames that the other end has acknowledged.
    acked: u64,
    unacked: VecDeque<Json>,
    unacked_bytes: usize,
    /// How many of `unacked` were written to the current connection.
    written: usize,
    received: u64,
    /// The value of `received` when this end last sent an acknowledgement.
    received_at_last_ack: u64,
    bytes_since_last_ack: usize,
}

impl ResumableLink {
    /// Adds a frame to be sent.
    pub fn send(&mut self, frame: Json) {
        self.unacked_bytes += frame.as_bytes().len();
        self.unacked.push_back(frame);
    }

    /// The next frame to be written, if there is one.
    pub fn next_frame(&mut self) -> Option<Json> {
        let next = self.unacked.get(self.written).cloned();
        self.written += usize::from(next.is_some());
        next
    }

    /// Whether frames are waiting to be written.
    #[must_use]
    pub fn has_unwritten(&self) -> bool {
        self.written < self.unacked.len()
    }

    /// After a reconnect, rewinds to resend all unacknowledged frames.
    pub const fn rewind(&mut self) {
        self.written = 0;
    }

    /// Counts a received frame. Returns whether an acknowledgement is due.
    pub const fn receive(&mut self, bytes: usize) -> bool {
        self.bytes_since_last_ack += bytes;
        self.received += 1;
        self.received - self.received_at_last_ack >= ACK_EVERY_FRAMES
            || self.bytes_since_last_ack >= ACK_EVERY_BYTES
    }

    /// Returns the count of received frames, which the caller must now send to the peer.
    pub const fn take_ack_count(&mut self) -> u64 {
        self.received_at_last_ack = self.received;
        self.bytes_since_last_ack = 0;
        self.received
    }

    /// Drops the buffered frames that the other end has received. `count` is how many frames the
    /// other end says it has received in total. Returns `false` if `count` is below an earlier
    /// count, or above the number of frames sent.
    #[must_use]
    pub fn apply_ack(&mut self, count: u64) -> bool {
        if count < self.acked || count > self.acked + self.unacked.len() as u64 {
            return false;
        }

        while self.acked < count {
            self.acked += 1;
            self.unacked_bytes -= self
                .unacked
                .pop_front()
                .map_or(0, |frame| frame.as_bytes().len());
            self.written = self.written.saturating_sub(1);
        }

        true
    }

    /// Returns the number of sent frames that the other end has acknowledged.
    #[must_use]
    pub const fn acked(&self) -> u64 {
        self.acked
    }

    #[must_use]
    pub const fn unacked_bytes(&self) -> usize {
        self.unacked_bytes
    }

    /// Returns whether the other end is keeping up.
    #[must_use]
    pub const fn has_capacity(&self) -> bool {
        self.unacked_bytes < UNACKED_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two ends, between which connections are cut at any moment.
    #[test]
    fn nothing_is_lost_or_doubled_however_often_the_connection_is_cut() {
        let mut random = 7_u64;
        let mut next = |bound: u64| {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (random >> 33) % bound
        };

        let mut one = ResumableLink::default();
        let mut other = ResumableLink::default();
        let mut under_way = VecDeque::new();
        let mut arrived = Vec::new();
        let mut acks = VecDeque::new();
        let mut sent = 0_u64;
        while arrived.len() < 2_000 {
            match next(10) {
                0 => {
                    // Cut: what is under way is lost, and the receiver says what it has.
                    under_way.clear();
                    acks.clear();
                    assert!(one.apply_ack(other.take_ack_count()));
                    one.rewind();
                }
                1..=4 => {
                    one.send(Json::from_value(&sent));
                    sent += 1;
                }
                5..=6 => under_way.extend(one.next_frame()),
                7..=8 => {
                    if let Some(frame) = under_way.pop_front() {
                        arrived.push(frame.parse::<u64>().unwrap());
                        if other.receive(1) {
                            acks.push_back(other.take_ack_count());
                        }
                    }
                }
                _ => {
                    if let Some(got) = acks.pop_front() {
                        assert!(one.apply_ack(got));
                    }
                }
            }
        }

        assert!(arrived.iter().copied().eq(0..2_000));
    }

    #[test]
    fn who_acknowledges_more_than_there_is_does_not_speak_this() {
        let mut link = ResumableLink::default();
        link.send(Json::null());
        assert!(!link.apply_ack(2));
        assert!(link.apply_ack(1) && !link.apply_ack(0));
        link.send(Json::from_value(&"x".repeat(UNACKED_BYTES_MAX)));
        assert!(!link.has_capacity());
    }
}
