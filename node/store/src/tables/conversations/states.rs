//! Stores the state that a conversation turn saves for later turns. A state is usually stored as a
//! delta from an earlier state, called its base.
//!
//! A saved state is used only after its turn has completed. If a worker starts a turn again, the
//! states that the earlier run saved are deleted.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::conversations::state::{NAMES_MAX, StoredState};
use muster_protocol::tasks::worker_check::check_worker;

use crate::damage::Damage;
use crate::sql::{Sql, SqlFailure, values};
use crate::tables::tasks::reads;
use crate::turn_state_rows::{COLUMNS, read};
use crate::types::TurnStateKey;

/// An SQL condition: the turn `path.id` has completed, and has saved a state with the name `?2` for
/// the agent `?3` or the owner `?4`.
const HAS_STATE: &str =
    "coalesce((SELECT (SELECT status FROM tasks WHERE tasks.id = s.task) FROM turn_states s
    WHERE s.task = path.id AND name = ?2 AND (agent = ?3 OR owner = ?4)), '') = 'completed'";

/// Finds the newest state that an earlier turn saved under this name. Returns it with all of the
/// states on which it is based, oldest first.
pub(super) async fn chain_before(
    sql: &Sql<'_>,
    key: &TurnStateKey,
) -> Result<Vec<StoredState>, SqlFailure> {
    let TurnStateKey {
        task,
        name,
        keeper: saved_by,
    } = key;
    let query = format!(
        "WITH RECURSIVE path (id) AS (SELECT previous FROM turns WHERE task = ?1
            UNION ALL SELECT (SELECT previous FROM turns WHERE task = path.id) FROM path WHERE id IS NOT NULL AND NOT {HAS_STATE}),
        chain (id) AS (SELECT id FROM path WHERE {HAS_STATE}
            UNION SELECT (SELECT base FROM turn_states WHERE task = chain.id AND name = ?2) FROM chain)
        SELECT {COLUMNS} FROM turn_states WHERE task = ANY(ARRAY(SELECT id FROM chain)) AND name = ?2 ORDER BY number"
    );
    let chain = sql
        .many(
            &query,
            &values![*task, name, saved_by.agent, saved_by.owner],
            read,
        )
        .await?;

    for (index, stored) in chain.iter().enumerate() {
        let lacks_base = index == 0 && stored.base.is_some();
        if stored.delta.is_empty() || lacks_base {
            Damage::for_task("turn_states", stored.task).report();
        }
    }
    Ok(chain)
}

/// Saves a turn's state, provided that the agent in `key` is still the turn's worker.
pub(super) async fn save(
    sql: &Sql<'_>,
    key: &TurnStateKey,
    attempt: Option<u32>,
    state: &StoredState,
) -> Result<Result<(), Refusal>, SqlFailure> {
    let TurnStateKey {
        task,
        name,
        keeper: saved_by,
    } = key;
    sql.lock(
        "SELECT 1 FROM tasks WHERE id = ?1 FOR NO KEY UPDATE",
        &values![*task],
    )
    .await?;

    let turn = reads::without_input(sql, *task).await?;
    if let Err(refusal) = check_worker(&turn, saved_by.agent, attempt) {
        return Ok(Err(refusal));
    }

    let count_other_names = "SELECT count(*) FROM turn_states WHERE task = ?1 AND name <> ?2";
    if sql.count(count_other_names, &values![*task, name]).await? >= NAMES_MAX {
        let message = format!(
            "a turn can save state under at most {NAMES_MAX} different names. Reuse an earlier name"
        );
        return Ok(Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "name",
            message,
        )));
    }

    let insert = format!(
        "INSERT INTO turn_states (name, agent, owner, {COLUMNS}) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)
        ON CONFLICT (task, name) DO UPDATE SET agent = ?2, owner = ?3, number = ?5, base = ?6, checksum = ?7, delta = ?8"
    );
    let StoredState {
        number,
        base,
        delta,
        ..
    } = state;

    let checksum = crc32fast::hash(delta);
    sql.execute(
        &insert,
        &values![
            name,
            saved_by.agent,
            saved_by.owner,
            *task,
            *number,
            *base,
            checksum,
            delta
        ],
    )
    .await?;
    Ok(Ok(()))
}

pub async fn delete(sql: &Sql<'_>, task: TaskId) -> Result<(), SqlFailure> {
    sql.execute("DELETE FROM turn_states WHERE task = ?1", &values![task])
        .await
        .map(drop)
}
