//! Stores three facts that the records of release 0.1.0 lack, and that follow from their other
//! fields: which options were explicit, who set a turn's options, and whether the owner was asked.
//! Also turns the warning `handler_restarted` of release 0.2.0 into the reason that stops its task.

use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::json_object::JsonObject;
use super::{Batch, BatchResult, Rewrite, next_ids};
use crate::sql::{Row, Sql, SqlFailure, Value, values};

const DEFAULT_TRIES: u32 = 3;
const DEFAULT_DEADLINE_MS: i64 = 7 * 24 * 3_600_000;

pub const REWRITE: Rewrite = Rewrite {
    rows: "tasks WHERE queue IS NOT NULL",
    batch: |sql, after| Box::pin(batch(sql, after)),
};

struct StoredTask {
    id: [u8; 16],
    created_at_ms: i64,
    has_claims: bool,
    record: Option<JsonObject>,
    /// The state of the task's queue entry, which has a copy of the policy.
    job_state: Option<JsonObject>,
}

fn read_task(row: &mut Row<'_>) -> Result<StoredTask, SqlFailure> {
    Ok(StoredTask {
        id: row.take()?,
        created_at_ms: row.take()?,
        has_claims: row.take()?,
        record: JsonObject::parse(row.cell()?.bytes()),
        job_state: JsonObject::parse(row.cell()?.bytes()),
    })
}

async fn batch(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let ids = next_ids(sql, "tasks", "queue IS NOT NULL", after).await?;
    let query = "SELECT t.id, t.created_at, t.claims IS NOT NULL, t.queue, w.state
        FROM tasks t LEFT JOIN work w ON w.id = t.id WHERE t.id = ANY(?1)";
    let tasks = sql
        .many(query, &[Value::Ids(ids.clone())], read_task)
        .await?;

    let mut records = Vec::new();
    let mut job_states = Vec::new();
    for task in tasks {
        if let Some(record) = task.record
            && let Some(record) = completed_record(record, task.created_at_ms, task.has_claims)
        {
            records.push(Vec::from(values![task.id, record]));
        }
        if let Some(state) = task.job_state
            && let Some(state) = with_explicit_options(state, task.created_at_ms)
        {
            job_states.push(Vec::from(values![task.id, state.to_json()]));
        }
    }

    let update_record = "UPDATE tasks SET queue = ?2 WHERE id IN (?1)";
    sql.execute_for_each(update_record, &records).await?;
    let update_state = "UPDATE work SET state = ?2 WHERE id IN (?1)";
    sql.execute_for_each(update_state, &job_states).await?;
    Ok(Batch::of_ids(&ids))
}

/// Returns `None` if the record lacks nothing.
fn completed_record(mut record: JsonObject, created_at_ms: i64, has_claims: bool) -> Option<Json> {
    let mut has_changed = false;

    if let Some(options) = record.get("terms")
        && let Some(options) = with_explicit_options(options, created_at_ms)
    {
        record.set("terms", &options);
        has_changed = true;
    }

    // Only an end user's task has the claims of a token.
    if has_claims && record.get::<String>("options_by").is_none() {
        record.set("options_by", &"client");
        has_changed = true;
    }

    if let Some(waits) = record.get("waits")
        && let Some(waits) = with_asked_owner(waits)
    {
        record.set("waits", &waits);
        has_changed = true;
    }

    if let Some(reason) = restart_reason(&record) {
        record.set("restart_reason", &reason);
        has_changed = true;
    }

    has_changed.then(|| record.to_json())
}

/// Returns the text of the server's warning `handler_restarted`, unless a worker has begun the task.
fn restart_reason(record: &JsonObject) -> Option<String> {
    // A reassignment clears the list of workers, even if the task keeps its step records.
    if record.get::<Json>("workers").is_some() || record.get::<Json>("recorded").is_some() {
        return None;
    }

    let warnings: Vec<JsonObject> = record.get("warnings")?;
    let warning = warnings.iter().find(|warning| {
        warning.get::<String>("code").as_deref() == Some("handler_restarted")
            && warning.get::<Json>("author").is_none()
    })?;
    let message: String = warning.get("message")?;
    Some(format!(
        "{message} To start again on purpose, retry this task."
    ))
}

/// Counts every option that differs from its default as explicit, in the policy that `holder` has
/// in its field `rules`. Returns `None` if the policy already says which options were.
fn with_explicit_options(mut holder: JsonObject, created_at_ms: i64) -> Option<JsonObject> {
    #[derive(Serialize)]
    struct ExplicitOptions {
        tries: bool,
        deadline: bool,
    }

    let mut policy: JsonObject = holder.get("rules")?;
    if policy.get::<JsonObject>("given").is_some() {
        return None;
    }

    let default_deadline_ms = created_at_ms.saturating_add(DEFAULT_DEADLINE_MS);
    let explicit = ExplicitOptions {
        tries: policy.get("tries_max") != Some(DEFAULT_TRIES),
        deadline: policy.get("deadline_at") != Some(Timestamp::from_unix_ms(default_deadline_ms)),
    };
    policy.set("given", &explicit);
    holder.set("rules", &policy);
    Some(holder)
}

/// Returns `None` unless an open question is for the owner and `waits` does not say so.
fn with_asked_owner(mut waits: JsonObject) -> Option<JsonObject> {
    #[derive(Deserialize)]
    struct OpenQuestion {
        question: Question,
    }
    #[derive(Deserialize)]
    struct Question {
        to: Option<String>,
    }

    let open: Vec<OpenQuestion> = waits.get("open")?;
    let asks_owner = open
        .iter()
        .any(|open| open.question.to.as_deref() == Some("owner"));
    if !asks_owner || waits.get("has_asked_owner") == Some(true) {
        return None;
    }
    waits.set("has_asked_owner", &true);
    Some(waits)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn completed(record: &str, has_claims: bool) -> Option<String> {
        let record = JsonObject::parse(record.as_bytes()).unwrap();
        completed_record(record, 1_000, has_claims).map(|json| json.as_str().to_owned())
    }

    fn policy(tries: u32, deadline_ms: i64) -> String {
        let deadline = Json::from_value(&Timestamp::from_unix_ms(1_000 + deadline_ms));
        format!(r#""tries_max":{tries},"deadline_at":{}"#, deadline.as_str())
    }

    #[test]
    fn only_options_that_differ_from_their_defaults_become_explicit() {
        for (tries, deadline_ms, given) in [
            (
                3,
                DEFAULT_DEADLINE_MS,
                r#"{"tries":false,"deadline":false}"#,
            ),
            (1, DEFAULT_DEADLINE_MS, r#"{"tries":true,"deadline":false}"#),
            (3, 5, r#"{"tries":false,"deadline":true}"#),
        ] {
            let policy = policy(tries, deadline_ms);
            let old = format!(r#"{{"terms":{{"rules":{{{policy}}}}}}}"#);
            let new = format!(r#"{{"terms":{{"rules":{{{policy},"given":{given}}}}}}}"#);
            assert_eq!(completed(&old, false), Some(new.clone()));
            assert_eq!(completed(&new, false), None);
        }
    }

    #[test]
    fn the_warning_of_a_lost_handler_stops_its_task_unless_a_worker_has_begun_it() {
        let warnings = r#""warnings":[{"code":"handler_restarted","message":"Lost."}]"#;
        let waiting = completed(&format!("{{{warnings}}}"), false).unwrap();
        assert!(waiting.contains(r#""restart_reason":"Lost. "#), "{waiting}");
        let begun = format!(r#"{{{warnings},"workers":["a"]}}"#);
        assert_eq!(completed(&begun, false), None);
    }

    #[test]
    fn the_options_of_a_task_with_claims_are_the_end_users_unless_the_record_says_otherwise() {
        assert_eq!(completed("{}", true).unwrap(), r#"{"options_by":"client"}"#);
        assert_eq!(completed("{}", false), None);
        assert_eq!(completed(r#"{"options_by":"owner"}"#, true), None);
    }

    #[test]
    fn an_open_question_for_the_owner_is_recorded_and_keeps_its_exact_json() {
        let open = r#""open":[{"question":{"z":1.10,"to":"owner","a":12345678901234567890123}}]"#;
        assert_eq!(
            completed(&format!(r#"{{"waits":{{{open}}}}}"#), false).unwrap(),
            format!(r#"{{"waits":{{{open},"has_asked_owner":true}}}}"#)
        );
        let for_client = r#"{"waits":{"open":[{"question":{"prompt":{"to":"owner"}}}]}}"#;
        assert_eq!(completed(for_client, false), None);
    }
}
