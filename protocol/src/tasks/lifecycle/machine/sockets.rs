//! Tracks the socket that keeps a worker's claim on a job alive. When the socket is lost, the claim
//! enters a grace period during which the worker may reconnect.
//!
//! The `load` says how many jobs the worker was running when it was lost. That number later decides
//! whether this job is blamed for a crash.

use super::claims;
use super::failures::{self, EXCLUSION_MS};
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{JobEffect, JobEvent};
use crate::tasks::lifecycle::state::{ClaimLiveness, JobState};

/// Applies an event about a socket or its node. The event is ignored unless it concerns the socket
/// of the active claim.
pub(super) fn apply(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    jitter: u8,
    event: &JobEvent,
) {
    let Some(mut claim) = state.active_claim() else {
        return;
    };

    match *event {
        JobEvent::SocketAlive(socket, last_seen_at) if claim.socket == Some(socket.id) => {
            claim.liveness = ClaimLiveness::Socket(socket.node_id);
            claim.last_seen_at = claim.last_seen_at.max(last_seen_at);
            state.claim = Some(claim);
            failures::lose_claim_if_silent(state, effects, now, jitter, claim);
        }
        JobEvent::SocketLost {
            socket,
            last_seen_at,
            until,
            load,
        } if matches!(claim.liveness, ClaimLiveness::Socket(_)) && claim.socket == Some(socket) => {
            claim.liveness = ClaimLiveness::Grace(until);
            claim.last_seen_at = claim.last_seen_at.max(last_seen_at);
            claim.load = load;
            state.claim = Some(claim);
        }
        JobEvent::NodeLost {
            node_id,
            until,
            load,
        } if claim.liveness == ClaimLiveness::Socket(node_id) => {
            claim.liveness = ClaimLiveness::Grace(until);
            claim.load = load;
            state.claim = Some(claim);
        }
        // A failover may have lost the attempt's ending. The worker has then forgotten an attempt
        // that it did run, so its report proves nothing.
        JobEvent::NeverBegan { socket, attempt }
            if claim.socket == Some(socket)
                && attempt == state.attempt
                && !state.has_unsettled_era() =>
        {
            // The server may still consider the socket open, and would assign the job to it again.
            failures::exclude_without_strike(state, now, claim, now.plus_ms(EXCLUSION_MS));
            let message = "did not begin the task".to_owned();
            claims::release(state, effects, now, claim, Some(message));
        }
        _ => {}
    }
}
