//! Tracks the socket that keeps a worker's claim on a job alive. When the socket is lost, the claim
//! enters a grace period during which the worker may reconnect.

use super::failures;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{Effect, Event};
use crate::tasks::lifecycle::state::{Hold, Work};

/// Applies an event about a socket or its node. The event is ignored unless it concerns the socket
/// of the active claim.
pub(super) fn apply(
    state: &mut Work,
    effects: &mut Vec<Effect>,
    now: Timestamp,
    jitter: u8,
    event: &Event,
) {
    let Some(mut claim) = state.held() else {
        return;
    };

    match *event {
        Event::Confirm(socket, last_seen_at) if claim.socket == Some(socket.id) => {
            claim.hold = Hold::Socket(socket.holder);
            claim.heard_at = claim.heard_at.max(last_seen_at);
            state.claim = Some(claim);
            failures::lose_claim_if_silent(state, effects, now, jitter, claim);
        }
        Event::SocketLost {
            socket,
            heard_at: last_seen_at,
            until,
            load,
        } if matches!(claim.hold, Hold::Socket(_)) && claim.socket == Some(socket) => {
            claim.hold = Hold::Grace(until);
            claim.heard_at = claim.heard_at.max(last_seen_at);
            claim.load = load;
            state.claim = Some(claim);
        }
        Event::HolderLost {
            holder: node_id,
            until,
            load,
        } if claim.hold == Hold::Socket(node_id) => {
            claim.hold = Hold::Grace(until);
            claim.load = load;
            state.claim = Some(claim);
        }
        _ => {}
    }
}
