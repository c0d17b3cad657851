//! The quotas of one end user, for stored bytes and open conversation turns. They keep a single
//! user from exhausting the quotas of the app's owner.

use super::end_user::EndUserSettings;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::limits::{self, Limit};

const STORED_BYTES_DEFAULT: u64 = 1 << 30;
const OPEN_TURNS_DEFAULT: u64 = 1_000;
/// By default, one end user may use one eighth of each quota of the app's owner.
const USERS_PER_QUOTA: u64 = 8;
/// After the node has counted a user's usage in the store, it trusts the result for this long. It
/// must count again regularly, because it does not see what workers and other nodes add.
const COUNT_TTL_MS: u64 = 600_000;
/// The assumed size of a turn's answer. The estimate uses this size until the real usage is next
/// counted in the store.
const ANSWER_BYTES: u64 = 64 * 1024;
/// Counting a user's usage in the store can be slow. If a count takes longer than this, the node
/// waits for a while before it counts again.
const QUICK_COUNT_MS: u64 = 50;

/// An end user's current usage, or an amount that is about to be added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EndUserUsage {
    pub bytes: u64,
    pub open_turns: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct EndUserQuota {
    bytes: Limit<u64>,
    open_turns: Limit<u64>,
}

impl EndUserQuota {
    /// Calculates the quotas. `owner_stored_bytes` and `owner_open_tasks` are the quotas of the
    /// app's owner.
    #[must_use]
    pub fn new(
        settings: &EndUserSettings,
        owner_stored_bytes: Option<u64>,
        owner_open_tasks: u64,
    ) -> Self {
        let bytes = owner_stored_bytes.map_or(STORED_BYTES_DEFAULT, |quota| {
            STORED_BYTES_DEFAULT.min(quota / USERS_PER_QUOTA)
        });
        let open_turns = (owner_open_tasks / USERS_PER_QUOTA).clamp(1, OPEN_TURNS_DEFAULT);
        Self {
            bytes: Limit {
                setting: "end_users.stored_bytes_max",
                value: settings.stored_bytes_max.unwrap_or(bytes),
            },
            open_turns: Limit {
                setting: "end_users.open_turns_max",
                value: settings.open_turns_max.unwrap_or(open_turns),
            },
        }
    }
}

/// One node's estimate of an end user's usage, which avoids counting in the store on every request.
#[derive(Debug, Default)]
pub struct EndUserUsageEstimate {
    /// The estimate of stored bytes. One query counts both bytes and open turns, so the timing
    /// fields of `bytes` also apply to `open_turns`.
    bytes: limits::EstimatedTotal,
    open_turns: limits::EstimatedTotal,
}

impl EndUserUsageEstimate {
    /// Returns whether the usage must be counted in the store before `addition` is added.
    #[must_use]
    pub const fn needs_count(
        &self,
        quota: &EndUserQuota,
        addition: EndUserUsage,
        now_ms: u64,
    ) -> bool {
        // Each turn that was added since the last count will get an answer, so add the assumed size
        // of those answers.
        let bytes = addition.bytes + self.open_turns.added() * ANSWER_BYTES;
        // Check whether the user may be close to a limit. The last count showed how much room was
        // left. `is_near` is true if the additions since then would fill more than a quarter of
        // that room.
        let is_near = self.bytes.is_near(bytes, quota.bytes.value)
            || self
                .open_turns
                .is_near(addition.open_turns, quota.open_turns.value);
        self.bytes.needs_count(is_near, now_ms)
    }

    pub const fn set_count(&mut self, counted: EndUserUsage, began_ms: u64, now_ms: u64) {
        self.bytes.set_count(counted.bytes);
        self.open_turns.set_count(counted.open_turns);
        self.bytes
            .pause_after_count(now_ms.saturating_sub(began_ms + QUICK_COUNT_MS), now_ms);
        self.bytes.expires_at_ms = self.bytes.paused_until_ms + COUNT_TTL_MS;
    }

    /// Adds to the estimate. Fails if the addition would exceed a quota.
    pub fn add(&mut self, quota: &EndUserQuota, addition: EndUserUsage) -> Result<(), Refusal> {
        if !self.bytes.fits(addition.bytes, quota.bytes.value) {
            let message = "this request would exceed the end user's storage limit. Delete a conversation to free space";
            return Err(
                Refusal::with_message(ErrorCode::QuotaExceeded, message).with_limit(&quota.bytes)
            );
        }

        if addition.open_turns > 0 && !self.open_turns.fits(1, quota.open_turns.value) {
            let message =
                "this end user has too many open turns. Stop some turns, or wait for them to end";
            return Err(Refusal::with_message(ErrorCode::LimitReached, message)
                .with_limit(&quota.open_turns));
        }

        self.bytes.add(addition.bytes);
        self.open_turns.add(addition.open_turns);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::conversations::fixture::{CLIENT, parsed};

    const MIB: u64 = 1 << 20;

    fn share(mut settings: Value, stored_bytes: Option<u64>, open_tasks: u64) -> EndUserQuota {
        settings["agent_id"] = json!(CLIENT);
        settings["targets"] = json!(["*"]);
        EndUserQuota::new(&parsed(settings), stored_bytes, open_tasks)
    }

    const fn turn(bytes: u64) -> EndUserUsage {
        EndUserUsage {
            bytes,
            open_turns: 1,
        }
    }

    #[test]
    fn a_share_is_at_most_an_eighth_of_the_owners_quotas_unless_the_app_sets_it() {
        let values = |share: EndUserQuota| [share.bytes.value, share.open_turns.value];
        assert_eq!(
            values(share(json!({}), None, 100_000)),
            [1_024 * MIB, 1_000]
        );
        assert_eq!(values(share(json!({}), Some(80 * MIB), 4)), [10 * MIB, 1]);
        let own = json!({ "stored_bytes_max": 50 * MIB, "open_turns_max": 3 });
        assert_eq!(values(share(own, Some(80 * MIB), 4)), [50 * MIB, 3]);
    }

    #[test]
    fn what_would_pass_the_share_is_refused_and_not_noted() {
        let share = share(
            json!({ "stored_bytes_max": MIB, "open_turns_max": 2 }),
            None,
            100,
        );
        let mut estimate = EndUserUsageEstimate::default();
        let mut add = |more| estimate.add(&share, more).map_err(|refusal| refusal.code);
        assert_eq!(add(turn(MIB + 1)), Err(ErrorCode::QuotaExceeded));
        assert_eq!([add(turn(10)), add(turn(10))], [Ok(()), Ok(())]);
        assert_eq!(add(turn(10)), Err(ErrorCode::LimitReached));
        assert_eq!(
            add(EndUserUsage {
                bytes: MIB - 20,
                open_turns: 0
            }),
            Ok(())
        );
    }

    #[test]
    fn a_user_is_counted_at_first_near_the_share_and_from_time_to_time() {
        let share = share(json!({}), None, 100_000);
        let mut estimate = EndUserUsageEstimate::default();
        assert!(estimate.needs_count(&share, turn(1), 0));
        estimate.set_count(EndUserUsage::default(), 0, 1);
        assert!(!estimate.needs_count(&share, turn(8 * MIB), 2));
        assert!(estimate.needs_count(&share, turn(1), COUNT_TTL_MS + 1));

        estimate.set_count(
            EndUserUsage {
                bytes: 1_020 * MIB,
                open_turns: 0,
            },
            0,
            1_050,
        );
        assert!(
            !estimate.needs_count(&share, turn(8 * MIB), 2_000),
            "a slow count is not repeated at once"
        );
        assert!(estimate.needs_count(&share, turn(8 * MIB), 11_050));
    }
}
