//! Before release 0.3.0, a *direct* task named its provider, and had neither a queue record nor a
//! queue entry. This gives both to every open direct task. Such a task gets no deadline, because it
//! had none.
//!
//! Its tags and its rows in `rule_open_tasks` are already stored. A running task gets no row in
//! `rule_claims`, so a rule neither counts its attempt nor subtracts it later. Its step records are
//! noted when its attempt ends, as for any other task.

use std::collections::{BTreeMap, HashMap};

use muster_protocol::base::idempotency::derive_id;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use serde::de::IgnoredAny;
use serde_json::json;

use super::{Batch, BatchResult, Rewrite, next_ids};
use crate::sql::{Dialect, Row, Sql, SqlFailure, Value, values};

pub const REWRITE: Rewrite = Rewrite {
    rows: "tasks INDEXED BY tasks_open WHERE status IN ('pending', 'in_progress') AND queue IS NULL",
    batch: |sql, after| Box::pin(batch(sql, after)),
};

/// The bit of `tasks.flags` for a task that a worker has claimed.
const HAS_WORKERS: i64 = 1 << 8;
/// The bit of `tasks.flags` for a task whose provider works without asking for a claim.
const RUNS_UNCLAIMED: i64 = 1 << 14;
const NORMAL_PRIORITY: i64 = 1;
const POSITIONS_PER_MS: i64 = 1_000;

const SELECT_TASKS: &str =
    "SELECT t.id, t.status = 'in_progress', t.provider, coalesce(t.client_owner, t.client),
        t.created_at, t.updated_at,
        (SELECT handlers FROM agents WHERE agents.id = t.provider),
        (SELECT accepted_at IS NOT NULL FROM handoffs WHERE task = t.id AND to_agent = t.provider),
        EXISTS (SELECT 1 FROM task_channel_streams WHERE task = t.id AND direction = 1),
        (SELECT min(turn) FROM work WHERE lane = t.provider AND turn >= 0)
    FROM tasks t WHERE t.id = ANY(?1) ORDER BY t.id";

const INSERT_ENTRY: &str =
    "INSERT INTO work (id, lane, owner, party, priority, phase, available_at, turn, state)
    VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)";

struct DirectTask {
    id: [u8; 16],
    is_running: bool,
    provider: AgentId,
    /// The client's owner, or the client if it has none.
    owner: [u8; 16],
    created_at: Timestamp,
    updated_at: Timestamp,
    provider_has_handlers: bool,
    /// Set only for the task of a handoff, unless it was reassigned to another agent.
    is_handoff_accepted: Option<bool>,
    has_channel_output: bool,
    /// The lowest position in the provider's lane, unless the lane is empty.
    lowest_position: Option<i64>,
}

fn has_handlers(handlers: &[u8]) -> bool {
    serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(handlers)
        .is_ok_and(|handlers| !handlers.is_empty())
}

impl DirectTask {
    fn read(row: &mut Row<'_>) -> Result<Self, SqlFailure> {
        Ok(Self {
            id: row.take()?,
            is_running: row.take()?,
            provider: row.take()?,
            owner: row.take()?,
            created_at: row.take()?,
            updated_at: row.take()?,
            provider_has_handlers: has_handlers(row.cell()?.bytes()),
            is_handoff_accepted: row.take()?,
            has_channel_output: row.take()?,
            lowest_position: row.take()?,
        })
    }

    fn attempt(&self) -> u32 {
        u32::from(self.is_running)
    }

    fn phase(&self) -> &'static str {
        if self.is_running { "claimed" } else { "queued" }
    }

    fn flags(&self) -> i64 {
        let mut flags = 0;
        if self.is_running {
            flags |= HAS_WORKERS;
        }
        if self.is_running || !self.provider_has_handlers {
            flags |= RUNS_UNCLAIMED;
        }
        flags
    }

    fn policy(&self) -> serde_json::Value {
        let mut policy = json!({
            "is_named": true,
            "deadline_at": null,
            "tries_max": 3,
            "lease_ms": null,
            "quiet_ms": 600_000,
            "review_ms": 0,
        });
        if !self.provider_has_handlers {
            policy["may_run_unclaimed"] = json!(true);
        }
        policy
    }

    fn record(&self) -> Json {
        let mut record = json!({
            "terms": {
                "circle": { "provider": self.provider },
                "priority": "normal",
                "rules": self.policy(),
            },
            "attempt": self.attempt(),
            "tries": 0,
            "available_at": self.created_at,
        });

        if self.is_running {
            record["unclaimed_attempt"] = json!(self.attempt());
            record["has_unlimited_claim"] = json!(true);
            record["has_plain_chunk_keys"] = json!(true);
            record["workers"] = json!([self.provider]);
        }

        if let Some(is_accepted) = self.is_handoff_accepted {
            // A recipient that has begun the task counts as having accepted it.
            let stage = if is_accepted || self.is_running {
                "accepted"
            } else {
                "offered"
            };
            record["handoff"] = json!(stage);
        }
        Json::from_value(&record)
    }

    fn job_state(&self) -> Json {
        let claim = self.is_running.then(|| {
            json!({
                "agent": self.provider,
                "socket": null,
                "hold": "unwatched",
                "heard_at": self.updated_at,
            })
        });
        let last_output_attempt = if self.has_channel_output {
            self.attempt()
        } else {
            0
        };

        Json::from_value(&json!({
            "rules": self.policy(),
            "phase": self.phase(),
            "attempt": self.attempt(),
            "claim": claim,
            "tries": [],
            "input_needed": false,
            "output_of": last_output_attempt,
            "shunned": [],
        }))
    }

    /// Returns the position of a pending task. All pending tasks of a provider share the front of its
    /// lane, where their ids put the oldest first. Every later task gets a higher position.
    fn position(&self, fronts: &mut HashMap<AgentId, i64>) -> i64 {
        let in_empty_lane = self.created_at.unix_ms() * POSITIONS_PER_MS;
        let front = self.lowest_position.unwrap_or(in_empty_lane);
        *fronts.entry(self.provider).or_insert(front)
    }

    /// Returns the parameters of [`INSERT_ENTRY`].
    fn entry(&self, position: Option<i64>) -> Vec<Value<'static>> {
        let lane = *self.provider.as_bytes();
        let fairness_group = derive_id(&[&lane, &self.owner]);
        Vec::from(values![
            self.id,
            lane,
            self.owner,
            fairness_group,
            NORMAL_PRIORITY,
            self.phase(),
            self.created_at,
            position,
            self.job_state()
        ])
    }
}

async fn batch(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let is_open_and_direct = "status IN ('pending', 'in_progress') AND queue IS NULL";
    let ids = next_ids(
        sql,
        "tasks INDEXED BY tasks_open",
        is_open_and_direct,
        after,
    )
    .await?;
    let id_list = [Value::Ids(ids.clone())];
    let tasks = sql.many(SELECT_TASKS, &id_list, DirectTask::read).await?;

    // On PostgreSQL, every open task has a row in `streams`, and therefore has `has_chunks` set.
    let needs_stream = sql.dialect() == Dialect::Postgres;
    if needs_stream {
        let insert = "INSERT INTO streams (task, epoch, first_seq, last_seq)
            SELECT id, 0, 1, 0 FROM tasks WHERE id = ANY(?1) ON CONFLICT (task) DO NOTHING";
        sql.execute(insert, &id_list).await?;
    }

    let mut fronts = HashMap::new();
    let mut records = Vec::new();
    let mut entries = Vec::new();
    for task in &tasks {
        records.push(Vec::from(values![
            task.id,
            task.record(),
            task.flags(),
            needs_stream
        ]));
        let position = (!task.is_running).then(|| task.position(&mut fronts));
        entries.push(task.entry(position));
    }

    let update =
        "UPDATE tasks SET queue = ?2, flags = ?3, has_chunks = (has_chunks OR ?4) WHERE id IN (?1)";
    sql.execute_for_each(update, &records).await?;
    sql.execute_for_each(INSERT_ENTRY, &entries).await?;
    Ok(Batch::of_ids(&ids))
}
