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
    expires_at: Timestamp,
}

impl ToolLease {
    /// Grants or renews the lease, unless another device holds it. Nobody renews the lease of a turn
    /// that has ended, so that lease does not expire.
    pub(crate) fn request(
        lease: &mut Option<Box<Self>>,
        device: &str,
        has_turn_ended: bool,
        now: Timestamp,
    ) {
        let expires_at = now.plus_ms(LEASE_MS);
        let should_grant = match lease {
            None => true,
            Some(_) if has_turn_ended => false,
            // A burst of tool calls must not rewrite the task for each call.
            Some(held) if held.device == device => {
                expires_at.ms_since(held.expires_at) >= RENEWAL_INTERVAL_MS / 2
            }
            Some(held) => held.expires_at <= now,
        };

        if should_grant {
            let device = device.to_owned();
            *lease = Some(Box::new(Self { device, expires_at }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_passes_on_only_after_its_holder_stops_renewing_it() {
        let mut lease = None;
        let mut holder_after = |device: &str, has_turn_ended: bool, seconds: i64| {
            let now = Timestamp::from_unix_ms(seconds * 1_000);
            ToolLease::request(&mut lease, device, has_turn_ended, now);
            lease.as_ref().unwrap().device.clone()
        };

        assert_eq!(holder_after("phone", false, 0), "phone");
        assert_eq!(holder_after("phone", false, 20), "phone");
        assert_eq!(holder_after("laptop", false, 79), "phone");
        assert_eq!(holder_after("laptop", false, 80), "laptop");
        assert_eq!(holder_after("phone", true, 1_000), "laptop");
    }
}
