//! Release 0.1.0 stored responses and webhook deliveries without saying which records they are
//! about. This adds that, so that an erasure finds them.

use muster_protocol::base::ids::DeliveryId;
use muster_protocol::base::referenced_records::ReferencedRecords;

use super::json_object::JsonObject;
use super::{BATCH_ROWS, Batch, BatchResult, Rewrite, next_ids};
use crate::sql::{Row, Sql, Value, values};

pub const RESPONSES: Rewrite = Rewrite {
    rows: "keyed_requests WHERE body IS NOT NULL AND is_indexed = false",
    batch: |sql, after| Box::pin(index_responses(sql, after)),
};

pub const DELIVERIES: Rewrite = Rewrite {
    rows: "deliveries",
    batch: |sql, after| Box::pin(index_deliveries(sql, after)),
};

async fn index_responses(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let query = "SELECT key, created_at, body FROM keyed_requests
        WHERE key > ?1 AND body IS NOT NULL AND is_indexed = false ORDER BY key LIMIT ?2";
    let read = |row: &mut Row<'_>| {
        let key: Vec<u8> = row.take()?;
        let created_at: i64 = row.take()?;
        let subjects = ReferencedRecords::from_body(row.cell()?.bytes());
        Ok((key, created_at, subjects))
    };
    let responses = sql.many(query, &values![after, BATCH_ROWS], read).await?;

    let mut rows = Vec::new();
    for (key, created_at, subjects) in &responses {
        for id in &subjects.ids {
            rows.push(Vec::from(values![*id, key, *created_at]));
        }
    }
    let insert = "INSERT INTO response_subjects (subject, key, created_at) VALUES (?1, ?2, ?3)
        ON CONFLICT (subject, key) DO NOTHING";
    sql.execute_for_each(insert, &rows).await?;

    Ok(responses.last().map(|(key, ..)| Batch {
        rows: responses.len(),
        last_key: key.clone(),
    }))
}

async fn index_deliveries(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let ids = next_ids(sql, "deliveries", "true", after).await?;
    // With `subject IS NULL`, SQLite would read all such rows by their index in each batch.
    let query = "SELECT id, webhook, data FROM deliveries WHERE id = ANY(?1) AND coalesce(subject, id) = id";
    let read = |row: &mut Row<'_>| {
        let id: [u8; 16] = row.take()?;
        let webhook: [u8; 16] = row.take()?;
        let data = JsonObject::parse(row.cell()?.bytes());
        Ok((id, webhook, data))
    };

    for (id, webhook, data) in sql.many(query, &[Value::Ids(ids.clone())], read).await? {
        // Damaged data can neither be sent nor be found by an erasure.
        let Some(data) = data else {
            let delete = "DELETE FROM deliveries WHERE id = ?1";
            sql.defer(delete, &values![id]).await?;
            continue;
        };
        // A test event is about no record, and has its webhook as the subject.
        let subject = subject_of(&data).unwrap_or(webhook);
        let update = "UPDATE deliveries SET subject = ?2 WHERE id = ?1";
        sql.defer(update, &values![id, subject]).await?;
    }
    Ok(Batch::of_ids(&ids))
}

/// An event's data has an object for each record that the event is about.
fn subject_of(data: &JsonObject) -> Option<[u8; 16]> {
    const RECORDS: [&str; 5] = ["task", "payment", "channel", "message", "agent"];
    RECORDS.iter().find_map(|name| {
        // All kinds of id have the same text form.
        let id: DeliveryId = data.get::<JsonObject>(name)?.get("id")?;
        Some(*id.as_bytes())
    })
}
