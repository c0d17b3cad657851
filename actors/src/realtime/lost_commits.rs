//! Decides which positions in a channel are still valid after a database failover or a restore.
//!
//! A failover can lose a channel's newest messages. The store then gives their sequence numbers
//! (seqs) to new messages. A subscriber that had received a lost message would skip the new message
//! with the same seq, and the seq alone does not show which of the two the subscriber has. So only
//! the seqs of messages from before the failover are *certain*. A restore from a backup has the
//! same effect.
//!
//! An *era* is a stretch of the database's history without a failover. Its number is the Unix time
//! in milliseconds at which it began.

use muster_protocol::base::database_history::{CommitLoss, DatabaseHistory};
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::namespace::HistoryRetention;

/// A message gets its timestamp before it is stored, from the clock of a node. A message that was
/// stored after a failover can therefore have a timestamp up to this much earlier.
const TIMESTAMP_MARGIN_MS: i64 = 60_000;
/// For this long after a failover, a subscription's saved position may have been saved before the
/// failover. After that, all such positions have expired.
const SAVED_POSITIONS_AFFECTED_MS: i64 = 15 * 60_000;

/// A failover or a restore that may have lost messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LossyFailover {
    at: Timestamp,
    is_restore: bool,
}

impl LossyFailover {
    /// Returns the latest failover or restore that may have lost messages. Returns `None` if there
    /// was none, or if all messages from before it have expired.
    pub fn affecting(
        history: DatabaseHistory,
        last_recovery: Option<Timestamp>,
        retention: HistoryRetention,
        now: Timestamp,
    ) -> Option<Self> {
        let era = if history.loss == CommitLoss::Undecided {
            history.era
        } else {
            history.last_lossy_era
        };

        let failed_over_at = Timestamp::from_unix_ms(i64::try_from(era).ok()?);
        let last_failover = (era != 0).then_some(failed_over_at);

        let at = last_failover.max(last_recovery)?;
        let is_restore = last_recovery > last_failover;
        (at > retention.expiry_cutoff(now)).then_some(Self { at, is_restore })
    }

    /// Returns the earliest timestamp that a message with a reused seq can have.
    pub fn first_uncertain_time(self) -> Timestamp {
        self.at.plus_ms(-TIMESTAMP_MARGIN_MS)
    }

    /// A restore affects no saved position, because the positions are restored with the messages.
    pub fn affects_saved_positions(self, now: Timestamp) -> bool {
        !self.is_restore && now.ms_since(self.at) < SAVED_POSITIONS_AFFECTED_MS
    }
}

/// The seqs of one channel that a failover cannot have given to other messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CertainSeqs {
    pub up_to: u64,
    /// Whether a saved position may date from before the failover.
    pub limits_saved_positions: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failover_matters_while_a_loss_is_not_excluded_and_its_messages_are_kept() {
        let retention = HistoryRetention {
            messages: 10,
            ms: 1_000,
        };
        for (loss, last_lossy_era, now_ms, want) in [
            (CommitLoss::None, 0, 5_100, None),
            (CommitLoss::Undecided, 0, 5_100, Some(5_000)),
            (CommitLoss::Possible, 5_000, 5_100, Some(5_000)),
            (CommitLoss::None, 4_500, 5_100, Some(4_500)),
            (CommitLoss::Certain, 5_000, 6_100, None),
        ] {
            let history = DatabaseHistory {
                era: 5_000,
                loss,
                last_lossy_era,
                ..DatabaseHistory::default()
            };
            let now = Timestamp::from_unix_ms(now_ms);
            let failover = LossyFailover::affecting(history, None, retention, now);
            assert_eq!(
                failover.map(|failover| failover.at.unix_ms()),
                want,
                "{history:?}"
            );
        }
    }
}
