//! Decides which of a user's devices runs the client-side tools of a turn. A *turn* is a task that
//! answers one chat message. Every device that shows the chat receives the turn's tool calls.

use serde::{Deserialize, Serialize};

use crate::base::time::Timestamp;

/// How long the other devices wait for a device that has stopped renewing its lease.
const LEASE_MS: i64 = 60_000;
/// How often a device asks for the lease while a tool call has no result.
pub const RENEWAL_INTERVAL_MS: i64 = LEASE_MS / 3;

/// One device's right to run a turn's client-side tools.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToolLease {
    /// A random id that the device has chosen.
    pub device: String,
    /// This is `None` once a device has got the lease after the turn's end. The lease is then
    /// permanent, because nobody renews it any more.
    expires_at: Option<Timestamp>,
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
                // A burst of tool calls must not rewrite the task for each call.
                has_turn_ended || new_expiry.ms_since(expiry) >= RENEWAL_INTERVAL_MS / 2
            } else {
                expiry <= now
            };
            if !should_grant {
                return;
            }
        }

        *lease = Some(Box::new(Self {
            device: device.to_owned(),
            expires_at: (!has_turn_ended).then_some(new_expiry),
        }));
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
