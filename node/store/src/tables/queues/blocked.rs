//! Finds the parts of a batch that would wait for another transaction, and locks the tasks of all
//! its other parts.
//!
//! The dispatcher keeps the skipped events for a later batch. A row that many tasks share is seldom
//! free, so it is skipped only if an old transaction has locked it.

use std::collections::{BTreeMap, HashSet};

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::batch::Batch;
use muster_protocol::queues::open_limits::submissions;
use muster_protocol::rules::rulebook::Rulebook;
use muster_protocol::tasks::lifecycle::event::Event;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::payment::Escrow;
use muster_protocol::usage::paid::possible_payers;

use crate::sql::locks::{Lockable, SharedRows};
use crate::sql::{Failure, Sql, Value};
use crate::tables::conversations;
use crate::tables::rules::{allowances, open};
use crate::tables::tasks::columns::{WITHOUT_INPUT, read_task};

type Id = [u8; 16];

const CONVERSATIONS: Lockable = Lockable {
    table: "conversations",
    key: "id",
    strength: "UPDATE",
};
const STREAMS: Lockable = Lockable {
    table: "streams",
    key: "task",
    strength: "NO KEY UPDATE",
};
const TASKS: Lockable = Lockable {
    table: "tasks",
    key: "id",
    strength: "NO KEY UPDATE",
};
const ENTRIES: Lockable = Lockable {
    table: "work",
    key: "id",
    strength: "UPDATE",
};
/// A task's foreign keys take these two.
const AGENTS: Lockable = Lockable {
    table: "agents",
    key: "id",
    strength: "KEY SHARE",
};
const USERS: Lockable = Lockable {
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

pub struct Blocked {
    pub tasks: HashSet<TaskId>,
    workers: Vec<AgentId>,
}

impl Blocked {
    pub fn rest_of(&self, batch: &Batch) -> Batch {
        let mut rest = batch.without(&self.tasks);
        // An agent at its limit gets no task.
        rest.claims
            .extend(self.workers.iter().map(|agent| (*agent, batch.claims_max)));
        rest
    }
}

/// By kind of row: each row, with a task that needs it.
#[derive(Default)]
struct NeededRows(BTreeMap<Lockable, Vec<(Id, Option<TaskId>)>>);

impl NeededRows {
    fn add(&mut self, kind: Lockable, row: &Id, task: TaskId) {
        self.0.entry(kind).or_default().push((*row, Some(task)));
    }

    fn add_job(&mut self, job: TaskId, task: TaskId) {
        [TASKS, ENTRIES]
            .into_iter()
            .for_each(|kind| self.add(kind, job.as_bytes(), task));
    }

    fn add_task(&mut self, task: &Task) {
        [task.client, task.provider]
            .iter()
            .for_each(|agent| self.add(AGENTS, agent.as_bytes(), task.id));
        task.client_owner
            .iter()
            .for_each(|user| self.add(USERS, user.as_bytes(), task.id));
        task.cleanup()
            .and_then(|cleanup| cleanup.next)
            .into_iter()
            .for_each(|next| self.add_job(next, task.id));

        let Some(links) = task.queue.as_ref().map(|record| &record.links) else {
            return;
        };

        links
            .conversation
            .iter()
            .for_each(|id| self.add(CONVERSATIONS, id.as_bytes(), task.id));
        links
            .ancestors
            .iter()
            .for_each(|ancestor| self.add_job(*ancestor, task.id));
    }
}

/// By kind of shared row: each row, with a task that needs it.
#[derive(Default)]
struct NeededSharedRows(BTreeMap<SharedRows, Vec<(Id, TaskId)>>);

impl NeededSharedRows {
    fn add(&mut self, kind: SharedRows, rows: impl IntoIterator<Item = Id>, task: TaskId) {
        self.0
            .entry(kind)
            .or_default()
            .extend(rows.into_iter().map(|row| (row, task)));
    }

    fn add_allowances(&mut self, of: &Task, rules: &Rulebook, now: Timestamp, task: TaskId) {
        // A claim does not lock a budget that fails.
        let needs = rules.needs(of, now).into_iter().flatten();
        let locked = needs.filter(|need| !need.bound.fails());
        self.add(
            allowances::SHARED_ROWS,
            locked.map(|need| need.allowance),
            task,
        );
    }

    fn add_ending(&mut self, task: &Task) {
        let provider = *task.provider.as_bytes();
        self.add(OUTCOMES, [provider], task.id);
        self.add(
            PAID_BUDGETS,
            possible_payers(task).map(|payer| *payer.as_bytes()),
            task.id,
        );

        if task.payment.escrow == Escrow::Held {
            let fees = (task.payment.fee.micros() > 0).then_some([0; 16]);
            let parties = [*task.id.as_bytes(), *task.client.as_bytes(), provider];
            let owner = task.client_owner.map(|user| *user.as_bytes());
            self.add(
                ACCOUNTS,
                parties.into_iter().chain(owner).chain(fees),
                task.id,
            );
        }
    }
}

/// The open tasks that a change of these may signal: the turns of their conversations, and all
/// descendants. Each comes with the task that may signal it.
async fn relatives(sql: &Sql<'_>, tasks: &[&Task]) -> Result<Vec<(Task, TaskId)>, Failure> {
    let conversations = tasks.iter().filter_map(|task| task.turn_of()).collect();
    let open_turns = conversations::batch::open_turns(sql, conversations).await?;
    let mut firsts = Vec::new();
    let mut sources = Vec::new();
    for task in tasks {
        let turns = task.turn_of().and_then(|id| open_turns.get(&id));
        firsts.extend(turns.into_iter().flatten().copied().chain([task.id]));
        sources.resize(firsts.len(), task.id);
    }

    let query = format!(
        "WITH RECURSIVE family (member, source) AS (SELECT * FROM unnest(?1::uuid[], ?2::uuid[])
             UNION SELECT id, source FROM family JOIN tasks ON parent = member AND ended_at IS NULL)
         SELECT {}, source FROM family JOIN tasks ON id = member WHERE member <> source",
        *WITHOUT_INPUT
    );
    sql.many(&query, &[Value::ids(firsts), Value::ids(sources)], |row| {
        Ok((read_task(row)?, row.take()?))
    })
    .await
}

pub async fn find(sql: &Sql<'_>, batch: &Batch, rules: &Rulebook) -> Result<Blocked, Failure> {
    let of_named = format!("SELECT {} FROM tasks WHERE id = ANY(?1)", *WITHOUT_INPUT);
    let stored = sql
        .many(
            &of_named,
            &[Value::ids(batch.affected_tasks(|_| true))],
            read_task,
        )
        .await?;
    let new: Vec<&Task> = batch.additions().filter_map(|job| job.task()).collect();
    let may_end: HashSet<TaskId> = batch
        .affected_tasks(|event| !event.is_upkeep() || matches!(event, Event::Tick))
        .collect();
    let mut signalling: Vec<&Task> = stored
        .iter()
        .filter(|task| may_end.contains(&task.id))
        .collect();

    let mut needed = NeededRows::default();
    let mut shared = NeededSharedRows::default();
    signalling.iter().for_each(|task| shared.add_ending(task));
    signalling.extend(&new);
    for (relative, task) in relatives(sql, &signalling).await? {
        needed.add_job(relative.id, task);
        shared.add_allowances(&relative, rules, batch.now, task);
    }
    for task in stored.iter().chain(new) {
        needed.add_task(task);
        shared.add_allowances(task, rules, batch.now, task.id);
    }
    for task in submissions(batch, rules) {
        shared.add(
            allowances::SHARED_ROWS,
            open::allowances_of(rules, &task)
                .into_iter()
                .map(|(id, _)| id),
            task.id,
        );
    }
    for task in batch.affected_tasks(|_| true) {
        needed.add(STREAMS, task.as_bytes(), task);
        needed.add_job(task, task);
    }
    batch
        .new_turns
        .iter()
        .for_each(|turn| needed.add(CONVERSATIONS, turn.conversation.id.as_bytes(), turn.job.id));
    needed.0.entry(AGENTS).or_default().extend(
        batch
            .claimants()
            .iter()
            .map(|agent| (*agent.as_bytes(), None)),
    );

    let mut trying = Vec::new();
    for (kind, rows) in &needed.0 {
        trying.push(kind.try_lock(sql, rows.iter().map(|(row, _)| *row).collect()));
    }
    let mut blocked = Blocked {
        tasks: HashSet::new(),
        workers: Vec::new(),
    };
    for (rows, busy) in needed.0.values().zip(sql.pipelined(trying).await?) {
        for (row, task) in rows.iter().filter(|(row, _)| busy.contains(row)) {
            match task {
                Some(task) => _ = blocked.tasks.insert(*task),
                None => blocked.workers.push(AgentId::from_bytes(*row)),
            }
        }
    }

    for (kind, rows) in shared.0 {
        let stalled = kind
            .stalled(sql, rows.iter().map(|(row, _)| *row).collect())
            .await?;
        blocked.tasks.extend(
            rows.iter()
                .filter(|(row, _)| stalled.contains(row))
                .map(|(_, task)| *task),
        );
    }
    keep_together(batch, &mut blocked.tasks);
    Ok(blocked)
}

/// A child is added together with its parent's event, and the turns of a conversation are added in
/// their order.
fn keep_together(batch: &Batch, blocked: &mut HashSet<TaskId>) {
    let children = || {
        batch
            .events
            .iter()
            .filter_map(|(parent, event)| Some((*parent, event.new_child()?)))
    };
    let parents: Vec<_> = children()
        .filter(|(_, child)| blocked.contains(child))
        .map(|(parent, _)| parent)
        .collect();
    blocked.extend(parents);

    let orphans: Vec<_> = children()
        .filter(|(parent, _)| blocked.contains(parent))
        .map(|(_, child)| child)
        .collect();
    blocked.extend(orphans);
    let mut waiting = HashSet::new();
    for turn in &batch.new_turns {
        if blocked.contains(&turn.job.id) || waiting.contains(&turn.conversation.id) {
            waiting.insert(turn.conversation.id);
            blocked.insert(turn.job.id);
        }
    }
}
