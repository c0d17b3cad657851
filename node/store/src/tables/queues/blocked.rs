//! Finds the *blocked* tasks of a batch. A task is blocked if it needs a row that another
//! transaction has locked. The caller postpones blocked tasks to a later batch. The rows of all
//! other tasks are locked here.
//!
//! Some rows, such as a ledger account, are shared by many tasks and are locked most of the time.
//! Such a row blocks a task only if a long-running transaction holds the lock.

use std::collections::{BTreeMap, HashSet};

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::batch::Batch;
use muster_protocol::queues::open_limits::tasks_to_check;
use muster_protocol::rules::rulebook::Rulebook;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::payment::EscrowState;
use muster_protocol::usage::paid::possible_payers;

use crate::sql::locks::{LockableRows, SharedRows};
use crate::sql::{Sql, SqlFailure, Value};
use crate::tables::conversations;
use crate::tables::rules::{limit_counters, open_tasks};
use crate::tables::tasks::columns::{WITHOUT_INPUT, read_task};

type RowId = [u8; 16];

const CONVERSATIONS: LockableRows = LockableRows {
    table: "conversations",
    key: "id",
    strength: "UPDATE",
};
const STREAMS: LockableRows = LockableRows {
    table: "streams",
    key: "task",
    strength: "NO KEY UPDATE",
};
const TASKS: LockableRows = LockableRows {
    table: "tasks",
    key: "id",
    strength: "NO KEY UPDATE",
};
const QUEUE_ENTRIES: LockableRows = LockableRows {
    table: "work",
    key: "id",
    strength: "UPDATE",
};
/// Writing a task locks rows of `agents` and `users` through its foreign keys.
const AGENTS: LockableRows = LockableRows {
    table: "agents",
    key: "id",
    strength: "KEY SHARE",
};
const USERS: LockableRows = LockableRows {
    table: "users",
    key: "id",
    strength: "KEY SHARE",
};
const OUTCOMES: SharedRows = SharedRows {
    table: "pending_outcomes",
    key: "agent",
    condition: "true",
};
const PAID_BUDGETS: SharedRows = SharedRows {
    table: "paid_budgets",
    key: "task",
    condition: "true",
};
const ACCOUNTS: SharedRows = SharedRows {
    table: "ledger_accounts",
    key: "account",
    condition: "kind IN ('agent', 'user', 'escrow', 'fees')",
};

/// The tasks and worker agents of a batch that need a row which another transaction has locked.
pub struct BlockedWork {
    pub tasks: HashSet<TaskId>,
    workers: Vec<AgentId>,
}

impl BlockedWork {
    /// Returns a copy of the batch that does not involve the blocked tasks and agents.
    pub fn remove_from(&self, batch: &Batch) -> Batch {
        let mut rest = batch.without(&self.tasks);
        // Pretend that each blocked agent already has its maximum number of claimed tasks, so that
        // the batch assigns no task to it.
        rest.claim_counts
            .extend(self.workers.iter().map(|agent| (*agent, batch.claims_max)));
        rest
    }
}

/// The rows that a batch must lock, by table. Each row is paired with the task that needs it, or
/// with `None` if it is the row of an agent that wants to claim tasks.
#[derive(Default)]
struct NeededRows(BTreeMap<LockableRows, Vec<(RowId, Option<TaskId>)>>);

impl NeededRows {
    fn add(&mut self, kind: LockableRows, row: &RowId, task: TaskId) {
        self.0.entry(kind).or_default().push((*row, Some(task)));
    }

    /// Adds the task row and queue entry of `job` as rows that `task` needs.
    fn add_job(&mut self, job: TaskId, task: TaskId) {
        for kind in [TASKS, QUEUE_ENTRIES] {
            self.add(kind, job.as_bytes(), task);
        }
    }

    fn add_task(&mut self, task: &Task) {
        for agent in [task.client, task.provider] {
            self.add(AGENTS, agent.as_bytes(), task.id);
        }
        if let Some(user) = task.client_owner {
            self.add(USERS, user.as_bytes(), task.id);
        }
        // A cleanup is a task that runs after another task has ended. Cleanups run one at a time,
        // so ending one also changes the next. The ended task may get a warning about the cleanup.
        if let Some(cleanup) = task.cleanup() {
            self.add(TASKS, cleanup.task_id.as_bytes(), task.id);
            if let Some(next_cleanup) = cleanup.next {
                self.add_job(next_cleanup, task.id);
            }
        }

        let links = &task.queue.links;
        if let Some(conversation) = links.conversation {
            self.add(CONVERSATIONS, conversation.as_bytes(), task.id);
        }
        for ancestor in &links.ancestors {
            self.add_job(*ancestor, task.id);
        }
    }
}

/// The shared rows that a batch needs, by table. Each row is paired with the task that needs it.
#[derive(Default)]
struct NeededSharedRows(BTreeMap<SharedRows, Vec<(RowId, TaskId)>>);

impl NeededSharedRows {
    fn add(&mut self, kind: SharedRows, rows: impl IntoIterator<Item = RowId>, task: TaskId) {
        self.0
            .entry(kind)
            .or_default()
            .extend(rows.into_iter().map(|row| (row, task)));
    }

    /// Records that `task` needs the counters of all rule limits that apply to `limited_task`.
    fn add_limit_counters(
        &mut self,
        limited_task: &Task,
        rules: &Rulebook,
        now: Timestamp,
        task: TaskId,
    ) {
        // A limit that is reached either delays a task or fails it. When a worker takes the task,
        // only the counters of the delaying limits must be locked, so leave out the others.
        let limits = rules.limits_for(limited_task, now).into_iter().flatten();
        let locked = limits.filter(|limit| !limit.bound.fails_tasks());
        self.add(
            limit_counters::SHARED_ROWS,
            locked.map(|limit| limit.counter_id),
            task,
        );
    }

    /// Adds the rows that ending the task would update: reputation, payment budgets and accounts.
    fn add_rows_for_task_end(&mut self, task: &Task) {
        let provider = *task.provider.as_bytes();
        self.add(OUTCOMES, [provider], task.id);
        self.add(
            PAID_BUDGETS,
            possible_payers(task).map(|payer| *payer.as_bytes()),
            task.id,
        );

        if task.payment.escrow == EscrowState::Held {
            // The account for the server's fees has the all-zero id.
            let fee_account = (task.payment.fee.micros() > 0).then_some([0; 16]);
            let parties = [*task.id.as_bytes(), *task.client.as_bytes(), provider];
            let owner = task.client_owner.map(|user| *user.as_bytes());
            self.add(
                ACCOUNTS,
                parties.into_iter().chain(owner).chain(fee_account),
                task.id,
            );
        }
    }
}

/// Returns the open tasks that a change to one of `tasks` may affect. These are the task's
/// descendants, and the other turns (tasks that answer a message) in its conversation. Each result
/// is a pair of the affected task and the id of the task in `tasks` that affects it.
async fn relatives(sql: &Sql<'_>, tasks: &[&Task]) -> Result<Vec<(Task, TaskId)>, SqlFailure> {
    let conversations = tasks
        .iter()
        .filter_map(|task| task.conversation_if_turn())
        .collect();
    let open_turns = conversations::batch::open_turns(sql, conversations).await?;
    let mut start_ids = Vec::new();
    let mut source_ids = Vec::new();
    for task in tasks {
        let turns = task
            .conversation_if_turn()
            .and_then(|id| open_turns.get(&id));
        start_ids.extend(turns.into_iter().flatten().copied().chain([task.id]));
        source_ids.resize(start_ids.len(), task.id);
    }

    let query = format!(
        "WITH RECURSIVE family (member, source) AS (SELECT * FROM unnest(?1::uuid[], ?2::uuid[])
             UNION SELECT id, source FROM family JOIN tasks ON parent = member)
         SELECT {}, source FROM family JOIN tasks ON id = member WHERE member <> source AND ended_at IS NULL",
        *WITHOUT_INPUT
    );
    sql.many(
        &query,
        &[Value::ids(start_ids), Value::ids(source_ids)],
        |row| Ok((read_task(row)?, row.take()?)),
    )
    .await
}

/// Finds the blocked tasks and agents of a batch, and locks the rows that are free.
pub async fn find(
    sql: &Sql<'_>,
    batch: &Batch,
    rules: &Rulebook,
) -> Result<BlockedWork, SqlFailure> {
    let query = format!("SELECT {} FROM tasks WHERE id = ANY(?1)", *WITHOUT_INPUT);
    let stored_tasks = sql
        .many(
            &query,
            &[Value::ids(batch.affected_tasks(|_| true))],
            read_task,
        )
        .await?;
    let new_tasks: Vec<&Task> = batch.added_jobs().filter_map(|job| job.task()).collect();
    // A housekeeping event, such as the renewal of a claim, cannot end a task. The exception is
    // `Tick`, which checks the task's timeouts.
    let may_end: HashSet<TaskId> = batch
        .affected_tasks(|event| !event.is_housekeeping() || matches!(event, JobEvent::Tick))
        .collect();
    let mut tasks_affecting_relatives: Vec<&Task> = stored_tasks
        .iter()
        .filter(|task| may_end.contains(&task.id))
        .collect();

    let mut needed = NeededRows::default();
    let mut shared = NeededSharedRows::default();
    for task in &tasks_affecting_relatives {
        shared.add_rows_for_task_end(task);
    }
    tasks_affecting_relatives.extend(&new_tasks);
    for (relative, task) in relatives(sql, &tasks_affecting_relatives).await? {
        needed.add_job(relative.id, task);
        shared.add_limit_counters(&relative, rules, batch.now, task);
    }

    for task in stored_tasks.iter().chain(new_tasks) {
        needed.add_task(task);
        shared.add_limit_counters(task, rules, batch.now, task.id);
    }

    for task in tasks_to_check(batch, rules) {
        shared.add(
            limit_counters::SHARED_ROWS,
            open_tasks::enforced_counters(rules, &task)
                .into_iter()
                .map(|(id, _)| id),
            task.id,
        );
    }

    for task in batch.affected_tasks(|_| true) {
        needed.add(STREAMS, task.as_bytes(), task);
        needed.add_job(task, task);
    }
    for turn in &batch.new_turns {
        needed.add(CONVERSATIONS, turn.conversation.id.as_bytes(), turn.job.id);
    }

    let agent_rows = needed.0.entry(AGENTS).or_default();
    for agent in batch.claimants() {
        agent_rows.push((*agent.as_bytes(), None));
    }

    let mut lock_attempts = Vec::new();
    for (kind, rows) in &needed.0 {
        lock_attempts.push(kind.try_lock(sql, rows.iter().map(|(row, _)| *row).collect()));
    }

    let mut blocked = BlockedWork {
        tasks: HashSet::new(),
        workers: Vec::new(),
    };
    for (rows, locked_by_others) in needed.0.values().zip(sql.pipelined(lock_attempts).await?) {
        for (row, task) in rows
            .iter()
            .filter(|(row, _)| locked_by_others.contains(row))
        {
            match task {
                Some(task) => _ = blocked.tasks.insert(*task),
                None => blocked.workers.push(AgentId::from_bytes(*row)),
            }
        }
    }

    for (kind, rows) in shared.0 {
        let long_locked = kind
            .locked_by_long_transactions(sql, rows.iter().map(|(row, _)| *row).collect())
            .await?;
        blocked.tasks.extend(
            rows.iter()
                .filter(|(row, _)| long_locked.contains(row))
                .map(|(_, task)| *task),
        );
    }

    block_dependents(batch, &mut blocked.tasks);
    Ok(blocked)
}

/// Also blocks the tasks that cannot proceed without a blocked task. A new child and its parent's
/// request must be stored together, and the turns of a conversation must be added in order.
fn block_dependents(batch: &Batch, blocked: &mut HashSet<TaskId>) {
    let children = || {
        batch
            .events
            .iter()
            .filter_map(|(parent, event)| Some((*parent, event.new_child()?)))
    };
    let blocked_parents: Vec<_> = children()
        .filter(|(_, child)| blocked.contains(child))
        .map(|(parent, _)| parent)
        .collect();
    blocked.extend(blocked_parents);

    let blocked_children: Vec<_> = children()
        .filter(|(parent, _)| blocked.contains(parent))
        .map(|(_, child)| child)
        .collect();
    blocked.extend(blocked_children);

    let mut blocked_conversations = HashSet::new();
    for turn in &batch.new_turns {
        if blocked.contains(&turn.job.id) || blocked_conversations.contains(&turn.conversation.id) {
            blocked_conversations.insert(turn.conversation.id);
            blocked.insert(turn.job.id);
        }
    }
}
