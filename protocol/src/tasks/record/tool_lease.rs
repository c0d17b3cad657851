//! Decides which of a user's devices runs the client-side tools of a turn. Every device that shows
//! the chat receives the turn's tool calls.

use serde::{Deserialize, Serialize};

use super::warnings::TaskWarning;
use crate::base::idempotency::derive_id;
use crate::base::time::Timestamp;

/// How long the other devices wait for a device that has stopped renewing its lease.
const LEASE_MS: i64 = 60_000;
/// How often a device asks for the lease while a tool call has no result.
pub const RENEWAL_INTERVAL_MS: i64 = LEASE_MS / 3;
/// How many of a turn's newest tool calls a lease remembers.
const REMEMBERED_CALLS_MAX: usize = 100;

/// One run of a tool call. The ids are hashed, because a client chooses them and a task stores them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToolRun {
    call: u64,
    run: u64,
}

impl ToolRun {
    #[must_use]
    pub fn new(call_id: &str, run_id: &str) -> Self {
        let hash = |id: &str| {
            let bytes = derive_id(&[id.as_bytes()]);
            // Six bytes fit a JSON number exactly.
            u64::from_be_bytes(bytes.first_chunk().copied().unwrap_or_default()) >> 16
        };
        Self {
            call: hash(call_id),
            run: hash(run_id),
        }
    }
}

/// Returns the warning for a tool call that may run a second time.
pub(crate) fn repeat_warning(now: Timestamp) -> TaskWarning {
    TaskWarning::from_server(
        "tool_repeated",
        "A page runs a client-side tool again, because the result of its first run has not been stored.",
        "Check whether the tool's effect has happened twice. Use `toolCallId` as an idempotency key.",
        now,
    )
}

/// One device's right to run a turn's client-side tools.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToolLease {
    /// A random id that the device has chosen.
    pub device: String,
    /// This is `None` once a device has got the lease after the turn's end. The lease is then
    /// permanent, because nobody renews it any more.
    expires_at: Option<Timestamp>,
    /// The first run of each tool call, oldest first. It passes on with the lease.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    first_runs: Vec<ToolRun>,
}

impl ToolLease {
    /// Grants or renews the lease, unless another device holds it.
    pub(crate) fn request(
        lease: &mut Option<Box<Self>>,
        device: &str,
        has_turn_ended: bool,
        now: Timestamp,
    ) {
        let new_expiry = now.plus_ms(LEASE_MS);
        if let Some(held) = lease {
            let Some(expiry) = held.expires_at else {
                return;
            };
            let should_grant = if held.device == device {
                // The renewals for several open calls must not each rewrite the task.
                has_turn_ended || new_expiry.ms_since(expiry) >= RENEWAL_INTERVAL_MS / 2
            } else {
                expiry <= now
            };
            if !should_grant {
                return;
            }
        }

        let first_runs = lease.take().map(|held| held.first_runs).unwrap_or_default();
        *lease = Some(Box::new(Self {
            device: device.to_owned(),
            expires_at: (!has_turn_ended).then_some(new_expiry),
            first_runs,
        }));
    }

    /// Remembers a run that the holder may begin, if it is the first run of its call.
    pub(crate) fn note_run(&mut self, run: ToolRun) {
        if self.first_runs.iter().any(|first| first.call == run.call) {
            return;
        }

        if self.first_runs.len() >= REMEMBERED_CALLS_MAX {
            self.first_runs.remove(0);
        }
        self.first_runs.push(run);
    }

    /// Returns whether another run of the same call was allowed before this one.
    #[must_use]
    pub fn is_repeat(&self, run: ToolRun) -> bool {
        self.first_runs
            .iter()
            .any(|first| first.call == run.call && first.run != run.run)
    }

    /// Returns whether the lease can no longer pass to another device.
    #[must_use]
    pub const fn is_permanent(&self) -> bool {
        self.expires_at.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies requests, each a device, whether the turn has ended, and a time in seconds. Returns
    /// the holder after each.
    fn holders_after(requests: &[(&str, bool, i64)]) -> Vec<String> {
        let mut lease = None;
        let mut holders = Vec::new();
        for &(device, has_turn_ended, seconds) in requests {
            let now = Timestamp::from_unix_ms(seconds * 1_000);
            ToolLease::request(&mut lease, device, has_turn_ended, now);
            holders.push(lease.as_ref().unwrap().device.clone());
        }
        holders
    }

    #[test]
    fn a_lease_passes_on_only_after_its_holder_stops_renewing_it() {
        let holders = holders_after(&[
            ("phone", false, 0),
            ("phone", false, 20),
            ("laptop", false, 79),
            ("laptop", false, 80),
        ]);
        assert_eq!(holders, ["phone", "phone", "phone", "laptop"]);
    }

    #[test]
    fn a_holder_that_has_seen_the_end_of_the_turn_keeps_the_lease() {
        let holders = holders_after(&[
            ("phone", false, 0),
            ("phone", true, 1),
            ("laptop", true, 1_000),
        ]);
        assert_eq!(holders, ["phone", "phone", "phone"]);
    }

    #[test]
    fn a_holder_that_left_before_the_end_of_the_turn_is_replaced_once() {
        let holders = holders_after(&[
            ("phone", false, 0),
            ("laptop", true, 10),
            ("laptop", true, 60),
            ("phone", true, 1_000),
        ]);
        assert_eq!(holders, ["phone", "phone", "laptop", "laptop"]);
    }
}
