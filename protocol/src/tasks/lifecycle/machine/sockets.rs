//! Tracks the socket that keeps a worker's claim on a job alive. When the socket is lost, the claim
//! enters a grace period during which the worker may reconnect.
//!
//! A *job* is a queue entry, usually a task. The `load` says how many jobs the worker was running
//! when it was lost. That number later decides whether this job is blamed for a crash.

use super::failures;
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
        _ => {}
    }
}
