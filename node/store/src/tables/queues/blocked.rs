//! Finds the parts of a batch that would wait for another transaction, and takes the locks of all its other parts.

use std::collections::{BTreeMap, HashSet};

use futures_util::future::try_join;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::queues::batch::Batch;
use muster_protocol::rules::allowance::Bound;
use muster_protocol::rules::rulebook::Rulebook;
use muster_protocol::tasks::record::Task;

use crate::sql::locks::Lockable;
use crate::sql::{Failure, Sql, Value};
use crate::tables::rules::allowances::Allowances;
use crate::tables::tasks::columns::{WITHOUT_INPUT, read_task};

type Id = [u8; 16];

const CONVERSATIONS: Lockable = Lockable { table: "conversations", key: "id", strength: "UPDATE" };
const STREAMS: Lockable = Lockable { table: "streams", key: "task", strength: "NO KEY UPDATE" };
const TASKS: Lockable = Lockable { table: "tasks", key: "id", strength: "NO KEY UPDATE" };
const ENTRIES: Lockable = Lockable { table: "work", key: "id", strength: "UPDATE" };
/// A task's foreign keys take these two.
const AGENTS: Lockable = Lockable { table: "agents", key: "id", strength: "KEY SHARE" };
const USERS: Lockable = Lockable { table: "users", key: "id", strength: "KEY SHARE" };

pub struct Blocked {
    pub tasks: HashSet<TaskId>,
    workers: Vec<AgentId>,
}

impl Blocked {
    pub fn rest_of(&self, batch: &Batch) -> Batch {
        let mut rest = batch.without(&self.tasks);
        // An agent at its limit gets no task.
        rest.claims.extend(self.workers.iter().map(|agent| (*agent, batch.claims_max)));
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
        [TASKS, ENTRIES].into_iter().for_each(|kind| self.add(kind, job.as_bytes(), task));
    }

    fn add_task(&mut self, task: &Task) {
        [task.client, task.provider].iter().for_each(|agent| self.add(AGENTS, agent.as_bytes(), task.id));
        task.client_owner.iter().for_each(|user| self.add(USERS, user.as_bytes(), task.id));
        let Some(links) = task.queue.as_ref().map(|record| &record.links) else { return };
        links.conversation.iter().for_each(|id| self.add(CONVERSATIONS, id.as_bytes(), task.id));
        links.ancestors.iter().for_each(|ancestor| self.add_job(*ancestor, task.id));
    }
}

pub async fn find(
    sql: &Sql<'_>,
    batch: &Batch,
    rules: &Rulebook,
    allowances: &mut Allowances,
) -> Result<Blocked, Failure> {
    let named = [Value::ids(batch.affected_tasks(|_| true))];
    let acting: HashSet<TaskId> = batch.affected_tasks(|event| !event.is_upkeep()).collect();
    let of_named = format!("SELECT {} FROM tasks WHERE id = ANY(?1)", *WITHOUT_INPUT);
    let of_children = "SELECT id, parent FROM tasks WHERE parent = ANY(?1) AND ended_at IS NULL";
    let (stored, children): (Vec<Task>, Vec<(TaskId, TaskId)>) = try_join(
        sql.many(&of_named, &named, read_task),
        sql.many(of_children, &[Value::ids(acting.iter().copied())], |row| Ok((row.take()?, row.take()?))),
    )
    .await?;
    let tasks: Vec<&Task> = stored.iter().chain(batch.additions().filter_map(|job| job.task())).collect();

    let mut needed = NeededRows::default();
    tasks.iter().for_each(|task| needed.add_task(task));
    children.into_iter().for_each(|(child, parent)| needed.add_job(child, parent));
    for task in batch.affected_tasks(|_| true) {
        needed.add(STREAMS, task.as_bytes(), task);
        needed.add_job(task, task);
    }
    batch
        .new_turns
        .iter()
        .for_each(|turn| needed.add(CONVERSATIONS, turn.conversation.id.as_bytes(), turn.job.id));
    needed
        .0
        .entry(AGENTS)
        .or_default()
        .extend(batch.claimants().iter().map(|agent| (*agent.as_bytes(), None)));

    let mut trying = Vec::new();
    for (kind, rows) in &needed.0 {
        trying.push(kind.try_lock(sql, rows.iter().map(|(row, _)| *row).collect()));
    }
    let mut blocked = Blocked { tasks: HashSet::new(), workers: Vec::new() };
    for (rows, busy) in needed.0.values().zip(sql.pipelined(trying).await?) {
        for (row, task) in rows.iter().filter(|(row, _)| busy.contains(row)) {
            match task {
                Some(task) => _ = blocked.tasks.insert(*task),
                None => blocked.workers.push(AgentId::from_bytes(*row)),
            }
        }
    }

    let needs = tasks
        .iter()
        .flat_map(|task| rules.needs(task, batch.now).into_iter().flatten().map(|need| (need, task.id)));
    // A claim does not lock a budget that fails.
    let needs: Vec<_> =
        needs.filter(|(need, _)| !matches!(need.bound, Bound::Use(cap) if cap.fails)).collect();
    let busy = allowances
        .try_lock(sql, needs.iter().map(|(need, _)| (need.allowance, need.owner)).collect())
        .await?;
    blocked
        .tasks
        .extend(needs.iter().filter(|(need, _)| busy.contains(&need.allowance)).map(|(_, task)| *task));
    keep_together(batch, &mut blocked.tasks);
    Ok(blocked)
}

/// A child is added together with its parent's event, and the turns of a conversation are added in their order.
fn keep_together(batch: &Batch, blocked: &mut HashSet<TaskId>) {
    let children = || batch.events.iter().filter_map(|(parent, event)| Some((*parent, event.new_child()?)));
    let parents: Vec<_> =
        children().filter(|(_, child)| blocked.contains(child)).map(|(parent, _)| parent).collect();
    blocked.extend(parents);
    let orphans: Vec<_> =
        children().filter(|(parent, _)| blocked.contains(parent)).map(|(_, child)| child).collect();
    blocked.extend(orphans);
    let mut waiting = HashSet::new();
    for turn in &batch.new_turns {
        if blocked.contains(&turn.job.id) || waiting.contains(&turn.conversation.id) {
            waiting.insert(turn.conversation.id);
            blocked.insert(turn.job.id);
        }
    }
}
