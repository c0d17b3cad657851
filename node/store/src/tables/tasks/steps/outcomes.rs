//! Finds the outcomes of waiting step records. Such a record waits for a child task to end, or for
//! the answer to a question.
//!
//! The outcome is not copied into the record when it arrives. A child's result is read from the
//! child's row. An answer is read from `server_parts`, which stores the parts that the server adds
//! to a task's output stream, such as questions and answers. This avoids a second write.

use std::collections::{HashMap, HashSet};

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::step_records::record::{ClaimedRecord, RecordPage, StepRecord, StepStatus};
use muster_protocol::streams::part::PartKind;
use muster_protocol::tasks::damage::{PLACEHOLDER, is_placeholder};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::tasks::record::waits::TaskWaits;
use muster_protocol::tasks::steps::children::{CHILD_OUTPUT_BYTES_MAX, ChildOutcome};
use muster_protocol::tasks::steps::view::EndedWait;
use serde::Deserialize;

use super::PAGE_BYTES;
use crate::damage::Damage;
use crate::sql::row::damaged_row_error;
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::tasks::flags::TaskFlag;
use crate::tables::tasks::{damaged, reads};

/// The number of parts to read per query. It is small because a part can have several megabytes.
const PARTS_AT_ONCE: usize = 16;

/// The SQL text after `FROM` that finds the ended tasks among `?2` that are children of the task
/// `?1`.
///
/// A worker can write any task id into a step record, so the query checks that each task really is
/// a child. The task's parent must be in `?3`, which lists `?1` and, if `?1` is a retry, the
/// earlier tasks that it continues. Ids in `steps.former_child` are accepted too, because they were
/// checked when they were stored. The `coalesce` stops the planner from reading all children
/// through the index on `parent`.
const ENDED_CHILDREN: &str =
    "tasks WHERE id = ANY(?2) AND ended_at IS NOT NULL AND (coalesce(parent, id) = ANY(?3)
    OR id IN (SELECT former_child FROM steps WHERE task = ?1 AND former_child IS NOT NULL))";

fn waiting_records(records: &[StepRecord]) -> impl Iterator<Item = &StepRecord> {
    records
        .iter()
        .filter(|record| record.status == StepStatus::Waiting)
}

/// Returns the parameters of [`ENDED_CHILDREN`] for the children that these records wait for, or
/// `None` if there are none.
async fn awaited_children_values(
    sql: &Sql<'_>,
    task: TaskId,
    records: &[StepRecord],
) -> Result<Option<[Value<'static>; 3]>, SqlFailure> {
    let children: Vec<TaskId> = waiting_records(records)
        .filter_map(|record| record.child)
        .collect();
    if children.is_empty() {
        return Ok(None);
    }
    ended_children_values(sql, task, children).await.map(Some)
}

/// Returns the parameters of [`ENDED_CHILDREN`].
async fn ended_children_values(
    sql: &Sql<'_>,
    task: TaskId,
    children: Vec<TaskId>,
) -> Result<[Value<'static>; 3], SqlFailure> {
    let stored = reads::without_input(sql, task).await?;
    let parents = stored.predecessors().chain([task]);
    Ok([task.into(), Value::ids(children), Value::ids(parents)])
}

/// Returns whether `child` is an ended child of a retry that `worker` is running. This includes the
/// children that the retry has inherited.
pub async fn is_child_of_running_retry(
    sql: &Sql<'_>,
    child: TaskId,
    worker: AgentId,
) -> Result<bool, SqlFailure> {
    let claimed_retries = format!(
        "SELECT id FROM tasks INDEXED BY tasks_by_provider_status
        WHERE provider = ?1 AND status = 'in_progress' AND {}",
        TaskFlag::Retry.is_set("tasks")
    );
    let retries: Vec<TaskId> = sql
        .many(&claimed_retries, &values![worker], |row| row.take())
        .await?;

    let query = format!("SELECT 1 FROM {ENDED_CHILDREN}");
    for retry in retries {
        let params = ended_children_values(sql, retry, vec![child]).await?;
        if sql.exists(&query, &params).await? {
            return Ok(true);
        }
    }

    Ok(false)
}

async fn ended_children(
    sql: &Sql<'_>,
    task: TaskId,
    records: &[StepRecord],
) -> Result<HashMap<TaskId, Json>, SqlFailure> {
    let Some(params) = awaited_children_values(sql, task, records).await? else {
        return Ok(HashMap::new());
    };

    let is_small = format!("coalesce(octet_length(output), 0) <= {CHILD_OUTPUT_BYTES_MAX}");
    let query = format!(
        "SELECT id, capability, status, CASE WHEN {is_small} THEN output END, NOT ({is_small}), error, ended_at, {} FROM {ENDED_CHILDREN}",
        TaskFlag::ForeignAncestor.is_set("tasks")
    );
    let read = |row: &mut Row<'_>| {
        let id = row.take()?;
        let mut outcome = ChildOutcome {
            id,
            capability: row.take()?,
            status: row.parse_name(TaskStatus::parse)?,
            output: damaged::read_document(row.cell()?, id),
            output_omitted: row.take()?,
            error: damaged::read_document(row.cell()?, id),
            completed_at: row.take()?,
            is_private: row.take()?,
        };

        // If the child's output is corrupt, report the child as failed. The parent would otherwise
        // mistake the placeholder for the real result.
        if outcome.output.as_ref().is_some_and(is_placeholder) {
            outcome.status = TaskStatus::Failed;
            outcome.error = outcome.output.take();
        }
        Ok((outcome.id, Json::from_value(&outcome)))
    };
    Ok(sql.many(&query, &params, read).await?.into_iter().collect())
}

/// Searches a task's rows in `server_parts` for answers, newest first.
struct AnswerSearch<'a> {
    task: TaskId,
    /// The ids of the answered questions whose answers have not been found yet.
    missing_questions: HashSet<&'a str>,
    /// The answers that the search has read so far, by question id. Each value holds the answer
    /// part and its time.
    found: HashMap<String, (Json, Timestamp)>,
    /// All parts with this number or higher have been read.
    lowest_read_part: i64,
    /// The lowest number of a stored part. The provider's own answers have negative numbers.
    lowest_part: i64,
    /// The placeholder for a corrupt part, if one was read. The corrupt part could have been the
    /// answer to any of the `missing_questions`.
    damaged_part: Option<Json>,
}

fn lowest_part_of(waits: &TaskWaits) -> i64 {
    match waits.provider_answer_count {
        0 => 1,
        count => -i64::from(count),
    }
}

impl<'a> AnswerSearch<'a> {
    async fn for_records(
        sql: &Sql<'_>,
        task: TaskId,
        records: &'a [StepRecord],
    ) -> Result<Self, SqlFailure> {
        let mut wanted: HashSet<&str> = waiting_records(records)
            .filter_map(|record| record.question.as_deref())
            .collect();
        let mut read_from = 0;
        let mut lowest_part = 1;
        if !wanted.is_empty() {
            let record = reads::without_input(sql, task).await?.queue;
            wanted.retain(|id| record.waits.is_answered(id));
            read_from = i64::from(record.waits.server_part_count) + 1;
            lowest_part = lowest_part_of(&record.waits);
        }

        Ok(Self {
            task,
            missing_questions: wanted,
            found: HashMap::new(),
            lowest_read_part: read_from,
            lowest_part,
            damaged_part: None,
        })
    }

    async fn find(
        &mut self,
        sql: &Sql<'_>,
        question_id: &str,
    ) -> Result<Option<(Json, Timestamp)>, SqlFailure> {
        #[derive(Deserialize)]
        struct Answer {
            question: String,
        }
        let query = "SELECT task, number, answered_at, part FROM server_parts
            WHERE task = ?1 AND number < ?2 ORDER BY number DESC LIMIT ?3";
        let read = |row: &mut Row<'_>| {
            let damage = Damage::for_task("server_parts", row.take()?);
            Ok((
                row.take()?,
                row.take()?,
                row.cell()?
                    .json_or(PLACEHOLDER, damage)
                    .ok_or_else(damaged_row_error)?,
            ))
        };

        while self.missing_questions.contains(question_id)
            && self.lowest_read_part > self.lowest_part
        {
            let params = values![self.task, self.lowest_read_part, PARTS_AT_ONCE];
            let parts: Vec<(i64, Option<Timestamp>, Json)> = sql.many(query, &params, read).await?;
            self.lowest_read_part = parts
                .last()
                .map_or(self.lowest_part, |(number, ..)| *number);
            for (_, at, part) in parts {
                if is_placeholder(&part) {
                    self.damaged_part = Some(part);
                } else if PartKind::from_encoded(part.as_bytes()) == Some(PartKind::Answer)
                    && let Ok(Answer { question }) = part.parse()
                    && self.missing_questions.remove(&*question)
                {
                    self.found.insert(question, (part, at.unwrap_or_default()));
                }
            }
        }

        if let Some(answer) = self.found.remove(question_id) {
            return Ok(Some(answer));
        }
        if self.missing_questions.contains(question_id) {
            return Ok(self
                .damaged_part
                .clone()
                .map(|part| (part, Timestamp::default())));
        }
        Ok(None)
    }
}

/// Saves answers in the step records that are still waiting for them when the task ends. The task's
/// worker has not seen these answers. Saving them lets a retry use them, instead of asking the same
/// questions again.
pub async fn save_unseen_answers(sql: &Sql<'_>, job: &Job) -> Result<(), SqlFailure> {
    let query = "SELECT number, question FROM steps WHERE task = ?1 AND status = 'waiting' AND question IS NOT NULL";
    let waiting_questions: Vec<(u32, String)> = sql
        .many(query, &values![job.id], |row| {
            Ok((row.take()?, row.take()?))
        })
        .await?;
    let wanted = waiting_questions
        .iter()
        .map(|(_, id)| id.as_str())
        .filter(|id| job.state.waits.is_answered(id))
        .collect();

    let mut answers = AnswerSearch {
        task: job.id,
        missing_questions: wanted,
        found: HashMap::new(),
        lowest_read_part: i64::from(job.state.waits.server_part_count) + 1,
        lowest_part: lowest_part_of(&job.state.waits),
        damaged_part: None,
    };

    let has_value = |part: &Json| {
        part.parse::<HashMap<String, Json>>()
            .is_ok_and(|part| part.contains_key("value"))
    };
    let complete = "UPDATE steps SET status = 'completed', result = ?3, bytes = bytes + ?4, ended_at = ?5,
        end_order = (SELECT coalesce(max(end_order), 0) + 1 FROM steps WHERE task = ?1) WHERE task = ?1 AND number = ?2";

    for (number, id) in &waiting_questions {
        if let Some((part, at)) = answers.find(sql, id).await?
            && has_value(&part)
        {
            sql.execute(
                complete,
                &values![job.id, *number, &part, part.as_bytes().len(), at],
            )
            .await?;
        }
    }

    Ok(())
}

/// Builds a page from these records and their outcomes. The page is cut short if the outcomes are
/// large.
pub async fn page_with_outcomes(
    sql: &Sql<'_>,
    task: TaskId,
    records: Vec<StepRecord>,
    mut next: Option<u32>,
) -> Result<RecordPage, SqlFailure> {
    let mut children = ended_children(sql, task, &records).await?;
    let mut answers = AnswerSearch::for_records(sql, task, &records).await?;
    let mut outcomes = Vec::new();
    let mut bytes = 0;
    for record in &records {
        if bytes >= PAGE_BYTES {
            next = Some(record.number);
            break;
        }

        let (outcome, answered_at) = match (record.status, &record.question, record.child) {
            (StepStatus::Waiting, Some(question), _) => answers.find(sql, question).await?.unzip(),
            (StepStatus::Waiting, None, Some(child)) => (children.remove(&child), None),
            _ => (None, None),
        };
        bytes += outcome
            .as_ref()
            .map_or(0, |outcome| outcome.as_bytes().len());
        outcomes.push((outcome, answered_at));
    }

    let records = records
        .into_iter()
        .zip(outcomes)
        .map(|(record, (outcome, answered_at))| ClaimedRecord {
            record,
            outcome,
            answered_at,
        });

    Ok(RecordPage {
        records: records.collect(),
        next,
    })
}

/// Pairs each record with the final status and end time of its child task. Only the children that
/// waiting records refer to are looked up. A record gets `None` if its child was not looked up or
/// has not ended.
pub async fn with_child_statuses(
    sql: &Sql<'_>,
    task: TaskId,
    records: Vec<StepRecord>,
) -> Result<Vec<(StepRecord, Option<EndedWait>)>, SqlFailure> {
    let mut ended: HashMap<TaskId, EndedWait> = HashMap::new();
    if let Some(params) = awaited_children_values(sql, task, &records).await? {
        let read = |row: &mut Row<'_>| {
            Ok((
                row.take()?,
                EndedWait {
                    status: row.parse_name(TaskStatus::parse)?,
                    at: row.take()?,
                },
            ))
        };

        ended.extend(
            sql.many(
                &format!("SELECT id, status, ended_at FROM {ENDED_CHILDREN}"),
                &params,
                read,
            )
            .await?,
        );
    }

    let with_end = |record: StepRecord| {
        let end = record.child.and_then(|child| ended.get(&child).copied());
        (record, end)
    };
    Ok(records.into_iter().map(with_end).collect())
}
