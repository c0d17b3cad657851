//! What a turn keeps for later turns.
//!
//! A state often holds all messages so far, so storing each whole would cost the square of a
//! conversation's length. It is stored as its difference from an earlier state, its *base*. The
//! states on a path are numbered from the last whole one. Most build on the one before; every 32nd
//! builds on the 32nd before it, and every 1,024th on the 1,024th. So a read takes few rows, and a
//! byte is stored at most three times.
//!
//! A state is written outside the batch, before its turn completes. Readers use only the rows of
//! completed turns, and a batch that claims a turn again deletes that turn's rows. A state is
//! therefore visible only if the attempt that wrote it completed the turn.

mod delta;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId, UserId};
use crate::base::json::Json;

/// How many states one turn may keep, each under its own name.
pub const NAMES_MAX: u64 = 16;
const NAME_BYTES_MAX: usize = 128;
const STRIDES: [u32; 2] = [1_024, 32];

/// Who keeps or reads a state. An owner's agents share their states, and nobody else gets them.
#[derive(Clone, Copy, Debug)]
pub struct Keeper {
    pub agent: AgentId,
    pub owner: Option<UserId>,
}

/// One turn's state, as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredState {
    pub task: TaskId,
    /// 0 for a state without a base.
    pub number: u32,
    pub base: Option<TaskId>,
    /// Empty if the row is damaged.
    pub delta: Vec<u8>,
}

/// Saves a state, which takes effect when this attempt completes the turn.
#[derive(Deserialize, utoipa::ToSchema)]
pub struct KeepRequest {
    /// Any JSON.
    pub state: Json,
    /// A name that distinguishes several states of one turn. Empty by default.
    #[serde(default)]
    pub name: String,
    /// The attempt that came with the claim.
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

/// The last state of a chain, in which each is the base of the next. `None` if a row is damaged or missing.
#[must_use]
pub fn restore(chain: &[StoredState]) -> Option<Vec<u8>> {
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

/// How a turn stores its state, given the chain of the state before it.
#[must_use]
pub fn store(chain: &[StoredState], task: TaskId, state: &[u8]) -> StoredState {
    on_base(chain, task, state).unwrap_or_else(|| StoredState {
        task,
        number: 0,
        base: None,
        delta: delta::between(&[], state),
    })
}

/// `None` where a base saves nothing, or where a read would take more than twice the state's bytes.
fn on_base(chain: &[StoredState], task: TaskId, state: &[u8]) -> Option<StoredState> {
    let number = chain.last()?.number + 1;
    let stride = STRIDES
        .into_iter()
        .find(|stride| number % stride == 0)
        .unwrap_or(1);
    let chain = &chain[..=chain
        .iter()
        .position(|stored| stored.number == number - stride)?];
    let delta = delta::between(&restore(chain)?, state);
    let earlier_bytes: usize = chain.iter().map(|stored| stored.delta.len()).sum();
    let is_worthwhile = delta.len() < state.len() && earlier_bytes + delta.len() <= 2 * state.len();
    is_worthwhile.then(|| StoredState {
        task,
        number,
        base: chain.last().map(|base| base.task),
        delta,
    })
}
