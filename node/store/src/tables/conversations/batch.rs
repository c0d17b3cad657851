//! What a batch of the queues reads and writes of conversations.

use std::collections::{BTreeMap, HashSet};

use futures_util::future::try_join;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::conversations::conversation::Conversation;
use muster_protocol::conversations::steering::SteeredTurn;
use muster_protocol::money::ledger::Account;
use muster_protocol::queues::batch::{Batch, ConversationChanges};
use muster_protocol::queues::relations::Relations;
use muster_protocol::tasks::lifecycle::job::Job;

use super::{INSERT, UPDATE, count, history, inserted, removal, select, updated, versions};
use crate::sql::{Failure, Sql, Value, Writes, values};
use crate::tables::tasks::notes;
use crate::tables::tasks::reads;
use crate::tables::{ledger, row_counts, streams};

/// Locks the conversations of these jobs and of the batch's new turns, and reads what placing those
/// takes.
pub async fn read(
    sql: &Sql<'_>,
    batch: &Batch,
    jobs: &[Job],
    relations: &mut Relations,
) -> Result<(), Failure> {
    let turns = &batch.new_turns;
    let of_jobs = jobs
        .iter()
        .filter_map(|job| job.record()?.links.conversation);
    let ids = of_jobs
        .chain(turns.iter().map(|turn| turn.conversation.id))
        .collect();
    add_locked(sql, "id = ANY(?1) ORDER BY id FOR UPDATE", ids, relations).await?;

    let (stored, new): (Vec<_>, Vec<_>) = turns
        .iter()
        .partition(|turn| relations.conversations.contains_key(&turn.conversation.id));
    let mut open = Vec::new();
    for turn in &stored {
        let conversation = relations.conversations.get(&turn.conversation.id);
        let matters = |found: &&Conversation| {
            found.is_nearly_full(&batch.limits) || turn.previous.is_some() && found.open.len() > 1
        };
        open.extend(
            conversation
                .filter(matters)
                .into_iter()
                .flat_map(|found| found.open.iter().copied()),
        );
    }

    if !open.is_empty() {
        let instructions = history::instructions_among(sql, open).await?;
        relations.open_instructions.extend(instructions);
    }

    let keys: Vec<_> = stored.iter().filter_map(|turn| turn.key).collect();
    let previous: Vec<_> = stored
        .iter()
        .filter_map(|turn| Some(*turn.previous??.as_bytes()))
        .collect();

    for (condition, ids) in [
        ("key = ANY(?1) AND key IS NOT NULL", keys),
        ("task = ANY(?1)", previous),
    ] {
        if !ids.is_empty() {
            relations
                .known_turns
                .extend(history::entries(sql, condition, &[Value::Ids(ids)]).await?);
        }
    }

    let owners: HashSet<[u8; 16]> = new
        .iter()
        .flat_map(|turn| turn.conversation.owner.counted_as())
        .collect();
    let mut counting = Vec::new();
    for owner in &owners {
        counting.push(row_counts::of(sql, row_counts::CONVERSATIONS, owner));
    }

    let bases = versions::bases(sql, new.iter().map(|turn| turn.conversation.id).collect());
    let (counts, base_versions) = try_join(sql.pipelined(counting), bases).await?;
    relations.counts = owners.into_iter().zip(counts).collect();
    relations.base_versions = base_versions;
    Ok(())
}

/// For the turns that a scan has found. It has locked their tasks already, and so must not wait.
pub async fn try_lock(
    sql: &Sql<'_>,
    ids: Vec<ConversationId>,
    relations: &mut Relations,
) -> Result<(), Failure> {
    add_locked(sql, "id = ANY(?1) FOR UPDATE SKIP LOCKED", ids, relations).await
}

/// Reads the open turns of these conversations, without a lock.
pub async fn open_turns(
    sql: &Sql<'_>,
    ids: Vec<ConversationId>,
) -> Result<BTreeMap<ConversationId, Vec<TaskId>>, Failure> {
    if ids.is_empty() {
        return Ok(BTreeMap::new());
    }
    let found = select(sql, "id = ANY(?1)", &[Value::ids(ids)]).await?;
    Ok(found
        .into_iter()
        .map(|conversation| (conversation.id, conversation.open))
        .collect())
}

async fn add_locked(
    sql: &Sql<'_>,
    condition: &str,
    ids: Vec<ConversationId>,
    relations: &mut Relations,
) -> Result<(), Failure> {
    if !ids.is_empty() {
        let found = select(sql, condition, &[Value::ids(ids)]).await?;
        relations.conversations.extend(
            found
                .into_iter()
                .map(|conversation| (conversation.id, conversation)),
        );
    }
    Ok(())
}

pub async fn steered_turn(sql: &Sql<'_>, id: TaskId) -> Result<SteeredTurn, Failure> {
    streams::lock(sql, id).await?;
    let task = reads::task(sql, id).await?;
    Ok(SteeredTurn {
        notes: notes::with_predecessors(sql, &task).await?,
        parts: streams::fold(sql, id).await?.into_parts(),
        balance: ledger::balance(sql, Account::Agent(task.client))
            .await?
            .available,
        task,
    })
}

/// Fails with `AlreadyExists` if another transaction has just created one of the new conversations.
pub async fn write(sql: &Sql<'_>, changes: &ConversationChanges) -> Result<(), Failure> {
    let mut versions: BTreeMap<TaskId, u64> = changes
        .turns
        .iter()
        .map(|change| (change.task, change.version))
        .collect();

    for turn in &changes.new_turns {
        versions.remove(&turn.position.task);
    }

    let mut writes = Writes::default();
    writes.add(&INSERT, changes.created.iter().map(inserted));
    writes.add(&UPDATE, changes.updated.iter().map(updated));
    writes.add(
        &history::INSERT,
        changes.new_turns.iter().map(history::inserted),
    );

    writes.add(
        "UPDATE turns SET version = ?2 WHERE task IN (?1)",
        versions
            .into_iter()
            .map(|(task, version)| Vec::from(values![task, version])),
    );

    writes.run(sql).await?;
    Box::pin(removal::carry(sql, &changes.carried_instructions)).await?;
    for (turn, retry) in &changes.moved_turns {
        Box::pin(removal::move_behind(sql, *turn, *retry)).await?;
    }
    count(sql, &changes.created, 1).await
}
