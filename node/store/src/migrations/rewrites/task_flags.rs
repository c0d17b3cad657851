//! Fills in the column `tasks.flags`, and the tags by which a task is found from its agreement or,
//! while it is open, from its workers.

use muster_protocol::base::idempotency::derive_id;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::{BATCH_ROWS, Batch, BatchResult, Rewrite};
use crate::sql::{Row, Sql, SqlFailure, values};

pub const REWRITE: Rewrite = Rewrite {
    rows: "tasks",
    batch: |sql, after| Box::pin(batch(sql, after)),
};

#[derive(Default, Deserialize)]
#[serde(default)]
struct Record {
    agreement: Option<String>,
    cleanup_of: Option<IgnoredAny>,
    has_cleanups: bool,
    is_erased: bool,
    is_follow_up: bool,
    is_instruction: bool,
    links: Links,
    retry_of: Option<IgnoredAny>,
    terms: Terms,
    waits: Waits,
    wakes_parent: bool,
    workers: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Links {
    foreign_ancestor_count: u64,
    stranger: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
struct Terms {
    agents: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Waits {
    is_orphaned: bool,
    open: Vec<OpenQuestion>,
    paused_at: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct OpenQuestion {
    question: Question,
}

#[derive(Deserialize)]
struct Question {
    to: Option<String>,
}

struct StoredTask {
    id: [u8; 16],
    is_open: bool,
    record: Record,
}

impl StoredTask {
    fn read(row: &mut Row<'_>) -> Result<Self, SqlFailure> {
        Ok(Self {
            id: row.take()?,
            is_open: row.take()?,
            record: serde_json::from_slice(row.cell()?.bytes()).unwrap_or_default(),
        })
    }

    /// No query asks this of an ended task, so most rows need not be written.
    fn is_open_with_workers(&self) -> bool {
        self.is_open && !self.record.workers.is_empty()
    }

    fn flags(&self) -> i64 {
        let record = &self.record;
        let Record { links, waits, .. } = record;
        let is_for_owner = |open: &OpenQuestion| open.question.to.as_deref() == Some("owner");
        let facts_from_lowest_bit = [
            waits.open.iter().any(is_for_owner),
            !waits.open.is_empty(),
            record.cleanup_of.is_some(),
            record.is_erased,
            record.is_follow_up,
            links.foreign_ancestor_count > 0,
            links.stranger.is_some(),
            record.has_cleanups,
            self.is_open_with_workers(),
            record.is_instruction,
            waits.is_orphaned,
            waits.paused_at.is_some(),
            record.retry_of.is_some(),
            record.wakes_parent,
        ];
        (0..)
            .zip(facts_from_lowest_bit)
            .map(|(bit, holds)| i64::from(holds) << bit)
            .sum()
    }

    fn tags(&self) -> Vec<[u8; 16]> {
        let tag = |name: &str, value: &str| derive_id(&[b"tag", name.as_bytes(), value.as_bytes()]);
        let record = &self.record;
        let mut tags = Vec::from_iter(record.agreement.iter().map(|id| tag(" agreement", id)));
        if self.is_open_with_workers() {
            let agents = record
                .workers
                .iter()
                .chain(record.terms.agents.iter().flatten());
            tags.extend(agents.map(|id| tag(" parked for", id)));
        }
        tags
    }
}

async fn batch(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let after: [u8; 16] = after.try_into().unwrap_or_default();
    let query = "SELECT id, ended_at IS NULL, queue FROM tasks WHERE id > ?1 ORDER BY id LIMIT ?2";
    let tasks = sql
        .many(query, &values![after, BATCH_ROWS], StoredTask::read)
        .await?;

    let mut flag_rows = Vec::new();
    let mut tag_rows = Vec::new();
    for task in &tasks {
        let flags = task.flags();
        if flags != 0 {
            flag_rows.push(Vec::from(values![task.id, flags]));
        }
        tag_rows.extend(
            task.tags()
                .into_iter()
                .map(|tag| Vec::from(values![tag, task.id])),
        );
    }

    let update = "UPDATE tasks SET flags = ?2 WHERE id IN (?1)";
    sql.execute_for_each(update, &flag_rows).await?;
    let insert = "INSERT INTO task_tags (tag, task) VALUES (?1, ?2) ON CONFLICT DO NOTHING";
    sql.execute_for_each(insert, &tag_rows).await?;

    let ids: Vec<_> = tasks.iter().map(|task| task.id).collect();
    Ok(Batch::of_ids(&ids))
}

#[cfg(test)]
mod tests {
    use muster_protocol::base::ids::{AgentId, AgreementId};
    use muster_protocol::base::json::Json;
    use muster_protocol::tasks::record::queue_record::QueueRecord;
    use muster_protocol::tasks::record::tags::{AGREEMENT, PARKED_FOR, tag_id};

    use super::*;
    use crate::conformance::decoys;
    use crate::tables::tasks::flags;

    fn stored(record: &QueueRecord) -> StoredTask {
        StoredTask {
            id: [1; 16],
            is_open: true,
            record: Json::from_value(record).parse().unwrap(),
        }
    }

    #[test]
    fn each_fact_gets_the_flag_that_a_node_would_write() {
        assert_eq!(
            stored(&decoys::record()).flags(),
            flags::TaskFlag::AsksQuestion as i64
        );
        let mut all_flags = 0;
        for add_fact in decoys::FACTS {
            let mut record = decoys::record();
            add_fact(&mut record);
            assert_eq!(stored(&record).flags(), flags::of(&record));
            all_flags |= stored(&record).flags();
        }
        assert_eq!(all_flags, (1 << 14) - 1);
    }

    #[test]
    fn a_task_gets_the_tags_that_a_node_would_write() {
        let [worker, allowed] = [[2; 16], [3; 16]].map(AgentId::from_bytes);
        let agreement = AgreementId::from_bytes([4; 16]);
        let mut record = decoys::record();
        record.agreement = Some(agreement);
        record.recent_workers.push(worker);
        record.options.agents = Some(vec![allowed]);

        let expected = [
            tag_id(AGREEMENT, &agreement.to_string()),
            tag_id(PARKED_FOR, &worker.to_string()),
            tag_id(PARKED_FOR, &allowed.to_string()),
        ];
        assert_eq!(stored(&record).tags(), expected);
    }
}
