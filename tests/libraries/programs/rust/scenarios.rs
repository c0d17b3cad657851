//! The instructions that generated scenarios use to report what a handler sees, and to pass bad
//! values.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use muster_agents::client::Upload;
use muster_agents::worker::Task;
use muster_agents::{Result, Value, json};

use crate::{errors, report, run, text};

static EFFECTS: AtomicU64 = AtomicU64::new(0);

/// Prints and returns a value that no other run of a step returns.
pub fn print_effect(task: &Task, op: &Value, key: &str) -> Value {
    let number = EFFECTS.fetch_add(1, Ordering::Relaxed);
    let value = format!("{}/{}/{number}", task.id(), task.attempt()).into();
    report(task, "effect", op, &value, Some(key));
    value
}

/// Rust's types leave two kinds of bad value: a map whose keys are not strings, and JSON that is
/// nested too deeply.
async fn pass_bad_value(task: &Task, id: &str, place: &str, kind: &str) -> Result {
    let deep = (0..300).fold(json!(0), |inner, _| Value::Array(vec![inner]));
    let foreign = BTreeMap::from([((1_u8, 2_u8), 3_u8)]);
    let input = json!({ "options": [] });
    let metadata = json!({ "metadata": deep });
    match (place, kind) {
        ("result", "deep") => task.step(id, async || Ok(deep)).await.map(drop),
        ("result", _) => task.step(id, async || Ok(foreign)).await.map(drop),
        ("input", "deep") => task
            .call("script", json!({ "options": [], "value": deep }))
            .id(id)
            .await
            .map(drop),
        ("input", _) => task.call("script", foreign).id(id).await.map(drop),
        ("option", _) => task
            .call("script", input)
            .id(id)
            .field("metadata", metadata)
            .await
            .map(drop),
        ("start", _) => task
            .start("script", input)
            .id(id)
            .field("metadata", metadata)
            .await
            .map(drop),
        ("default", _) => task.ask::<Value>(id).default(deep).await.map(drop),
        _ => {
            task.part(json!({ "type": "data", "name": id, "data": deep }))
                .await
        }
    }
}

pub async fn execute(task: &Task, name: &str, [a, b, c]: [&Value; 3]) -> Result<Value> {
    Ok(match name {
        "watch" => {
            report(task, "begun", a, &Value::Null, None);
            let outcome = run(task, b).await;
            match &outcome {
                Ok(value) => report(task, "returned", a, value, None),
                Err(_) if task.is_cancelled() => {}
                Err(error) => report(task, "raised", a, &error.to_string().into(), None),
            }
            outcome.map(|_| Value::Null)?
        }
        "effect" => {
            let key = task.idempotency_key().await?;
            print_effect(task, a, &key)
        }
        "catch" => match run(task, a).await {
            Err(_) if !task.is_cancelled() => run(task, b).await?,
            outcome => outcome?,
        },
        "withFile" => {
            let file = Box::pin(task.upload(Upload::bytes(text(a), text(a).to_owned()))).await?;
            run(task, b).await?;
            String::from_utf8(Box::pin(task.read(&file)).await?)?.into()
        }
        "bad" => Box::pin(pass_bad_value(task, text(a), text(b), text(c)))
            .await?
            .into(),
        "urlOf" => Box::pin(task.url(text(a))).await?.into(),
        "taskId" => task.id().into(),
        other => Box::pin(errors::execute(task, other, [a, b, c])).await?,
    })
}
