//! Calculates which stored messages to replay to a subscriber of a channel with history. A channel
//! numbers its messages with consecutive sequence numbers (seqs).

use std::time::Duration;

use muster_protocol::realtime::namespace::ReplayStart;

use crate::ports::store::ChannelSpan;

/// When a message from another node is missing from the sequence, this is how long to wait for it
/// before reading it from the store.
pub(super) const GAP_WAIT: Duration = Duration::from_millis(50);
/// Retry delay while the store is unavailable.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The range of history still to be sent to a subscriber.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplayRange {
    /// The last seq that was already sent or skipped.
    pub after: u64,
    /// The last seq to read from the store. Later messages are in the subscriber's buffer of live
    /// messages.
    pub up_to: u64,
}

/// The channel position reported in a subscription's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChannelPosition {
    /// Live messages start after this seq.
    pub seq: u64,
    /// Whether all requested messages are still available.
    pub recovered: Option<bool>,
}

/// Decides where a replay of stored messages starts. `position` is the sequence number of the last
/// message that was delivered live.
///
/// Returns a sequence number and a flag. The replay starts after that sequence number. The flag
/// says whether all requested messages are still stored, and is `None` unless the client subscribed
/// with `since`.
pub(super) fn replay_start(
    from: Option<ReplayStart>,
    position: u64,
    stored_range: ChannelSpan,
) -> (u64, Option<bool>) {
    let last_expired = stored_range.retained_after();
    match from {
        None => (position, None),
        Some(ReplayStart::Last(count)) => (
            position
                .saturating_sub(count)
                .max(last_expired)
                .min(position),
            None,
        ),
        // The requested seq is higher than any that this channel has delivered. The client must
        // have got it from another channel, or from a deleted channel with the same name.
        Some(ReplayStart::Since(seq)) if seq > position => (position, Some(false)),
        Some(ReplayStart::Since(seq)) => (
            seq.max(last_expired).min(position),
            Some(seq >= last_expired),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscriber_begins_where_it_wants_as_far_as_it_is_kept() {
        // Messages 4 to 10 are kept.
        let span = ChannelSpan {
            last: 10,
            retained_count: 7,
        };
        for (from, position, want) in [
            (None, 10, (10, None)),
            (Some(ReplayStart::Since(10)), 10, (10, Some(true))),
            (Some(ReplayStart::Since(5)), 10, (5, Some(true))),
            (Some(ReplayStart::Since(3)), 10, (3, Some(true))),
            (Some(ReplayStart::Since(2)), 10, (3, Some(false))),
            (Some(ReplayStart::Since(0)), 10, (3, Some(false))),
            (Some(ReplayStart::Since(11)), 10, (10, Some(false))),
            (Some(ReplayStart::Since(11)), 12, (11, Some(true))),
            (Some(ReplayStart::Last(2)), 10, (8, None)),
            (Some(ReplayStart::Last(2)), 11, (9, None)),
            (Some(ReplayStart::Last(100)), 10, (3, None)),
            (Some(ReplayStart::Last(0)), 10, (10, None)),
        ] {
            assert_eq!(
                replay_start(from, position, span),
                want,
                "{from:?} at {position}"
            );
        }

        assert_eq!(
            replay_start(Some(ReplayStart::Since(0)), 0, ChannelSpan::default()),
            (0, Some(true))
        );
    }
}
