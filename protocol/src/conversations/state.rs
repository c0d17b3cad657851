//! The state that a conversation turn saves for later turns.
//!
//! A state often contains all messages so far, so storing each state in full would need space
//! quadratic in the conversation's length. Instead, a state is stored as its difference from an
//! earlier state, called its *base*.
//!
//! A state that is stored in full has the number 0, and the states after it count up from there.
//! Most states use the previous state as their base. But every 32nd state goes back 32 states for
//! its base, and every 1,024th goes back 1,024. A read therefore needs few rows, and each byte is
//! stored at most three times.
//!
//! A turn may have several attempts. An attempt writes its state in a separate transaction, before
//! the turn is complete. That state must take effect only if the same attempt then completes the
//! turn. So readers use only the rows of completed turns, and a new attempt deletes the rows that
//! earlier attempts wrote.

mod delta;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId, UserId};
use crate::base::json::Json;

/// How many states one turn may save, each under its own name.
pub const NAMES_MAX: u64 = 16;
const NAME_BYTES_MAX: usize = 128;
const BASE_STRIDES: [u32; 2] = [1_024, 32];

/// The agent that saves or reads a state. States are shared among the agents of one owner, and are
/// hidden from all others.
#[derive(Clone, Copy, Debug)]
pub struct StateAccessor {
    pub agent: AgentId,
    pub owner: Option<UserId>,
}

/// One turn's state, as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredState {
    pub task: TaskId,
    /// How many states have been saved since the last state that was stored in full. It is 0 if
    /// this state is itself stored in full.
    pub number: u32,
    pub base: Option<TaskId>,
    /// The difference between this state and the state of the turn `base`. It is empty if the
    /// stored row is corrupt.
    pub delta: Vec<u8>,
}

/// Saves a state, which takes effect when this attempt completes the turn.
#[derive(Deserialize, utoipa::ToSchema)]
#[schema(as = KeepRequest)]
pub struct SaveStateRequest {
    /// Any JSON.
    pub state: Json,
    /// A name that distinguishes several states of one turn. Empty by default.
    #[serde(default)]
    pub name: String,
    /// The attempt number that the worker received when it claimed the task.
    pub attempt: Option<u32>,
}

/// The state saved by the most recent completed turn before this turn.
#[derive(Default, Serialize, utoipa::ToSchema)]
pub struct StateView {
    /// The state, or `null` if no earlier turn saved one.
    pub state: Option<Json>,
    /// The turn that saved the state.
    pub task_id: Option<TaskId>,
}

pub fn check_name(name: &str) -> Result<(), Refusal> {
    if name.len() <= NAME_BYTES_MAX {
        return Ok(());
    }
    Err(Refusal::field(
        ErrorCode::InvalidPayload,
        "name",
        format!("must have at most {NAME_BYTES_MAX} bytes"),
    ))
}

/// Rebuilds the last state in `chain`. Each state in the chain is stored as a difference from the
/// state before it. Returns `None` if a row is corrupt or missing.
#[must_use]
pub fn decode_state(chain: &[StoredState]) -> Option<Vec<u8>> {
    let mut state = Vec::new();
    let mut base = None;
    for stored in chain {
        if stored.base != base {
            return None;
        }
        state = delta::apply(&state, &stored.delta)?;
        base = Some(stored.task);
    }
    Some(state)
}

/// Encodes a turn's state for storage. `chain` contains the stored states that are needed to
/// rebuild the previous state.
#[must_use]
pub fn encode_state(chain: &[StoredState], task: TaskId, state: &[u8]) -> StoredState {
    encode_as_delta(chain, task, state).unwrap_or_else(|| StoredState {
        task,
        number: 0,
        base: None,
        delta: delta::diff(&[], state),
    })
}

/// Encodes a state as a difference from an earlier state. Returns `None` if the state should be
/// stored in full instead. That is the case if the difference is no smaller than the state. It is
/// also the case if rebuilding the state would read more than twice the state's size.
fn encode_as_delta(chain: &[StoredState], task: TaskId, state: &[u8]) -> Option<StoredState> {
    let number = chain.last()?.number + 1;
    let stride = BASE_STRIDES
        .into_iter()
        .find(|stride| number % stride == 0)
        .unwrap_or(1);
    let base_index = chain
        .iter()
        .position(|stored| stored.number == number - stride)?;
    let chain = &chain[..=base_index];

    let delta = delta::diff(&decode_state(chain)?, state);
    let earlier_bytes: usize = chain.iter().map(|stored| stored.delta.len()).sum();
    let is_worthwhile = delta.len() < state.len() && earlier_bytes + delta.len() <= 2 * state.len();
    is_worthwhile.then(|| StoredState {
        task,
        number,
        base: chain.last().map(|base| base.task),
        delta,
    })
}
