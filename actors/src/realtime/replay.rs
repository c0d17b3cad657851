//! Calculates which stored messages to replay to a subscriber of a channel with history.

use std::time::Duration;

use muster_protocol::realtime::namespace::ReplayStart;
use muster_store::types::{ChannelSpan, TakenPosition};

use super::lost_commits::CertainSeqs;

/// When a message from another node is missing from the sequence, this is how long to wait for it
/// before reading it from the store.
pub(super) const GAP_WAIT: Duration = Duration::from_millis(50);
/// Retry delay while the store is unavailable.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The channel position reported in a subscription's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChannelPosition {
    /// Live messages start after this seq.
    pub seq: u64,
    /// Whether all requested messages are still available.
    pub recovered: Option<bool>,
}

/// What the store has of a channel.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoredMessages {
    pub range: ChannelSpan,
    /// Set if a database failover may have lost messages, so that new messages reuse their seqs.
    /// The value says which seqs cannot have been reused.
    pub certain_seqs: Option<CertainSeqs>,
}

/// What decides where a new subscription starts.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplayRequest {
    /// The subscription's `since` or `last` option.
    pub from: Option<ReplayStart>,
    /// The last message that the client is known to have received through the same subscription, on
    /// an earlier connection.
    pub saved: Option<TakenPosition>,
}

/// Where a new subscription starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplayPlan {
    /// The replay starts after this seq.
    pub after: u64,
    /// Where the next connection resumes if this one ends before the client has confirmed receiving
    /// any message. If requested messages have expired, this seq is lower than `after`, so that the
    /// next subscription's reply reports the loss again.
    pub resume_after: u64,
    pub position: ChannelPosition,
}

impl ReplayPlan {
    /// The result of asking for earlier messages on a channel that stores none.
    pub const WITHOUT_HISTORY: Self = Self {
        after: 0,
        resume_after: 0,
        position: ChannelPosition {
            seq: 0,
            recovered: Some(false),
        },
    };
}

impl ReplayRequest {
    /// Plans the replay of a channel whose live messages start after `position`.
    pub fn plan(self, position: u64, stored: StoredMessages) -> ReplayPlan {
        let (requested_after, _) = replay_start(self.from, position, stored.range);
        let mut saved = self.saved;
        if let (Some(saved), Some(certain)) = (&mut saved, stored.certain_seqs)
            && certain.limits_saved_positions
        {
            saved.seq = saved.seq.min(certain.up_to);
        }

        let saved =
            saved.filter(|saved| saved.follows_planned_close || saved.seq < requested_after);
        let from = saved
            .map(|saved| ReplayStart::Since(saved.seq))
            .or(self.from);
        let (after, mut recovered) = replay_start(from, position, stored.range);

        // A failover may have lost the message that the client saw last, and a new message may have
        // the same seq. The client would skip that new message, so report the recovery as
        // incomplete.
        if let (None, Some(ReplayStart::Since(seq))) = (saved, from)
            && stored
                .certain_seqs
                .is_some_and(|certain| seq > certain.up_to)
        {
            recovered = Some(false);
        }

        let resume_after = match from {
            Some(ReplayStart::Since(seq)) => seq,
            _ => after,
        };
        ReplayPlan {
            after,
            resume_after,
            position: ChannelPosition {
                seq: position,
                recovered,
            },
        }
    }

    /// Returns the seq after which a task's stream starts, or `None` for the stream's default,
    /// which is the oldest chunk in memory.
    pub fn stream_start(self) -> Option<u64> {
        let since = match self.from {
            Some(ReplayStart::Since(seq)) => Some(seq),
            _ => None,
        };

        match self.saved {
            None => since,
            Some(saved) if saved.follows_planned_close => Some(saved.seq),
            // The stream must start at the saved position or at the requested start, whichever is
            // earlier. Without `since`, the requested start is the stream's default, which is not
            // known here. So use 0, which cannot skip a chunk.
            Some(saved) => Some(saved.seq.min(since.unwrap_or(0))),
        }
    }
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
    fn only_a_planned_close_lets_a_saved_position_skip_what_the_name_asks_for() {
        use ReplayStart::{Last, Since};

        // Messages 4 to 10 are kept.
        let stored = StoredMessages {
            range: ChannelSpan {
                last: 10,
                retained_count: 7,
            },
            certain_seqs: None,
        };
        for (from, seq, follows_planned_close, want) in [
            (Some(Since(4)), 8, true, (8, 8, Some(true))),
            (Some(Since(4)), 8, false, (4, 4, Some(true))),
            (Some(Last(5)), 8, true, (8, 8, Some(true))),
            (Some(Last(5)), 8, false, (5, 5, None)),
            (Some(Last(1)), 8, false, (8, 8, Some(true))),
            (None, 8, false, (8, 8, Some(true))),
            (None, 2, false, (3, 2, Some(false))),
            (None, 2, true, (3, 2, Some(false))),
        ] {
            let saved = Some(TakenPosition {
                seq,
                follows_planned_close,
            });
            let request = ReplayRequest { from, saved };
            let plan = request.plan(10, stored);
            assert_eq!(
                (plan.after, plan.resume_after, plan.position.recovered),
                want,
                "{request:?}"
            );
        }
    }

    #[test]
    fn a_seq_that_a_failover_may_have_reused_is_not_trusted() {
        let stored = StoredMessages {
            range: ChannelSpan {
                last: 10,
                retained_count: 10,
            },
            certain_seqs: Some(CertainSeqs {
                up_to: 6,
                limits_saved_positions: true,
            }),
        };
        let saved = TakenPosition {
            seq: 8,
            follows_planned_close: true,
        };

        for (since, saved, want) in [
            (6, None, (6, Some(true))),
            (7, None, (7, Some(false))),
            (0, Some(saved), (6, Some(true))),
        ] {
            let from = Some(ReplayStart::Since(since));
            let plan = ReplayRequest { from, saved }.plan(10, stored);
            assert_eq!((plan.after, plan.position.recovered), want, "{since}");
        }
    }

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
