//! Reads and writes conversations for a batch. The batch decides what to change from
//! `TaskRelations`, which holds the data that is read here.

use std::collections::{BTreeMap, HashSet};

use futures_util::future::try_join;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::steering::SteeredTurn;
use muster_protocol::money::ledger::LedgerAccount;
use muster_protocol::queues::batch::{Batch, ConversationChanges};
use muster_protocol::queues::relations::TaskRelations;
use muster_protocol::tasks::lifecycle::job::Job;

use super::{
    INSERT, UPDATE, adjust_counts, deleted_versions, history, insert_values, relinking, select,
    update_values,
};
use crate::sql::{CombinedWrites, Sql, SqlFailure, Value, values};
use crate::tables::agents;
use crate::tables::money::ledger;
use crate::tables::row_counts;
use crate::tables::tasks::erased_keys;
use crate::tables::tasks::reads;
use crate::tables::tasks::stream_output;
use crate::tables::tasks::task_messages;

/// Locks the conversations of these jobs and of the batch's new turns. Also reads the data that is
/// needed to decide where each new turn goes.
pub async fn lock_and_load(
    sql: &Sql<'_>,
    batch: &Batch,
    jobs: &[Job],
    relations: &mut TaskRelations,
) -> Result<(), SqlFailure> {
    let turns = &batch.new_turns;
    let job_conversations = jobs
        .iter()
        .filter_map(|job| job.record()?.links.conversation);
    let ids = job_conversations
        .chain(turns.iter().map(|turn| turn.conversation.id))
        .collect();
    lock_into_relations(sql, "id = ANY(?1) ORDER BY id FOR UPDATE", ids, relations).await?;

    let (turns_of_existing, turns_of_new): (Vec<_>, Vec<_>) = turns
        .iter()
        .partition(|turn| relations.conversations.contains_key(&turn.conversation.id));

    // Find out which open turns are instructions (turns whose message only the worker sees). This
    // matters only if the conversation is near its limit of open turns, or if the new turn may
    // replace open turns.
    let mut open_turn_ids = Vec::new();
    for turn in &turns_of_existing {
        let Some(conversation) = relations.conversations.get(&turn.conversation.id) else {
            continue;
        };
        let may_replace_turns = turn.previous.is_some() && conversation.open_turns.len() > 1;
        if conversation.is_nearly_full(&batch.limits) || may_replace_turns {
            open_turn_ids.extend(conversation.open_turns.iter().copied());
        }
    }

    if !open_turn_ids.is_empty() {
        let instructions = history::instructions_among(sql, open_turn_ids).await?;
        relations.open_instructions.extend(instructions);
    }

    // Read the existing turns that the new turns refer to: turns with the same idempotency key, and
    // the requested predecessors.
    let keys: Vec<_> = turns_of_existing
        .iter()
        .filter_map(|turn| turn.key)
        .collect();
    let previous_turn_ids: Vec<_> = turns_of_existing
        .iter()
        .filter_map(|turn| Some(*turn.previous??.as_bytes()))
        .collect();

    let read_referenced_turns = async {
        let mut entries = Vec::new();
        for (condition, ids) in [
            ("key = ANY(?1) AND key IS NOT NULL", keys),
            ("task = ANY(?1)", previous_turn_ids),
        ] {
            if !ids.is_empty() {
                entries.extend(history::select_turns(sql, condition, &[Value::Ids(ids)]).await?);
            }
        }
        Ok::<_, SqlFailure>(entries)
    };

    // A new conversation may have the name of a deleted one, so the keys of its turns count too.
    let all_keys: Vec<[u8; 16]> = turns.iter().filter_map(|turn| turn.key).collect();
    let read_erased_keys = erased_keys::of_erased_turns(sql, &all_keys, batch.now);
    let (referenced_turns, erased_turn_keys) =
        Box::pin(try_join(read_referenced_turns, read_erased_keys)).await?;
    relations.referenced_turns.extend(referenced_turns);
    relations.erased_turn_keys.extend(erased_turn_keys);

    // For a new conversation, read how many conversations its owner already has, and the version
    // number at which the conversation starts.
    let owners: HashSet<[u8; 16]> = turns_of_new
        .iter()
        .flat_map(|turn| turn.conversation.owner.counter_ids())
        .collect();
    let mut count_queries = Vec::new();
    for owner in &owners {
        count_queries.push(row_counts::read_count(
            sql,
            row_counts::CONVERSATIONS,
            owner,
        ));
    }

    let bases = deleted_versions::base_versions(
        sql,
        turns_of_new
            .iter()
            .map(|turn| turn.conversation.id)
            .collect(),
    );
    let (counts, base_versions) = try_join(sql.pipelined(count_queries), bases).await?;
    relations.conversation_counts = owners.into_iter().zip(counts).collect();
    relations.base_versions = base_versions;
    Ok(())
}

/// Locks these conversations, but skips any that another transaction has locked. A conversation is
/// normally locked before its turns. Here the caller has already locked the turns, so waiting for a
/// conversation could cause a deadlock.
pub async fn try_lock(
    sql: &Sql<'_>,
    ids: Vec<ConversationId>,
    relations: &mut TaskRelations,
) -> Result<(), SqlFailure> {
    lock_into_relations(sql, "id = ANY(?1) FOR UPDATE SKIP LOCKED", ids, relations).await
}

/// Reads the open turns of these conversations, without a lock.
pub async fn open_turns(
    sql: &Sql<'_>,
    ids: Vec<ConversationId>,
) -> Result<BTreeMap<ConversationId, Vec<TaskId>>, SqlFailure> {
    if ids.is_empty() {
        return Ok(BTreeMap::new());
    }
    let found = select(sql, "id = ANY(?1)", &[Value::ids(ids)]).await?;
    Ok(found
        .into_iter()
        .map(|conversation| (conversation.id, conversation.open_turns))
        .collect())
}

async fn lock_into_relations(
    sql: &Sql<'_>,
    condition: &str,
    ids: Vec<ConversationId>,
    relations: &mut TaskRelations,
) -> Result<(), SqlFailure> {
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

/// Reads a turn together with its output and its steering messages. The output's chunks are
/// combined into complete parts. A steering message is a correction or an addition that the user
/// sent while the turn ran.
pub async fn steered_turn(sql: &Sql<'_>, id: TaskId) -> Result<SteeredTurn, SqlFailure> {
    stream_output::lock(sql, id).await?;
    let task = reads::task(sql, id).await?;

    let provider = if task.queue.options.policy.has_named_provider {
        Box::pin(agents::find_agent(sql, task.provider)).await?
    } else {
        None
    };

    Ok(SteeredTurn {
        messages: task_messages::list_with_predecessors(sql, &task).await?,
        parts: stream_output::fold(sql, id).await?.into_parts(),
        balance: ledger::balance(sql, LedgerAccount::Agent(task.client))
            .await?
            .available,
        provider: provider.map(Box::new),
        task,
    })
}

/// Writes a batch's changes to conversations. Fails with `AlreadyExists` if another transaction has
/// just created one of the new conversations.
pub async fn write(
    sql: &Sql<'_>,
    changes: &ConversationChanges,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    let mut versions: BTreeMap<TaskId, u64> = changes
        .turns
        .iter()
        .map(|change| (change.task, change.version))
        .collect();

    // A new turn is inserted with its version, and needs no update.
    for turn in &changes.new_turns {
        versions.remove(&turn.position.task);
    }

    let mut writes = CombinedWrites::default();
    writes.add(&INSERT, changes.created.iter().map(insert_values));
    writes.add(&UPDATE, changes.updated.iter().map(update_values));
    writes.add(
        &history::INSERT,
        changes.new_turns.iter().map(history::insert_values),
    );

    writes.add(
        "UPDATE turns SET version = ?2 WHERE task IN (?1)",
        versions
            .into_iter()
            .map(|(task, version)| Vec::from(values![task, version])),
    );

    writes.run(sql).await?;
    // If a user edits a message, the conversation starts a new branch. Instructions (turns whose
    // message only the worker sees) may still be waiting on the old branch, so move them to the new
    // one.
    Box::pin(relinking::move_instructions(
        sql,
        &changes.carried_instructions,
    ))
    .await?;
    // When a turn is retried, the turn that followed it now follows the retry.
    for (turn, retry) in &changes.moved_turns {
        Box::pin(relinking::move_behind(sql, *turn, *retry, now)).await?;
    }
    adjust_counts(sql, &changes.created, 1).await
}
