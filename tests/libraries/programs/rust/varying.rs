//! The instructions that differ between two runs of a handler, or between two releases of its code.

use std::time::{SystemTime, UNIX_EPOCH};

use muster_agents::worker::Task;
use muster_agents::{Result, Value, json};

use crate::{dealings, map, run, step_of, text};

const DAY_SECONDS: u64 = 86_400;

fn release() -> String {
    let release = std::env::var_os("RELEASE").unwrap_or_else(|| "old".into());
    release.into_string().unwrap()
}

#[allow(
    clippy::disallowed_methods,
    reason = "The value must differ in each run, as it does in a handler that reads the clock."
)]
fn reference_of(task: &Task, name: &str) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    match name {
        "id" => task.id().to_owned(),
        "text" => format!("order {} of today", task.id()),
        "stable" => task.work_id().to_owned(),
        "time" => now.as_nanos().to_string(),
        "release" => release(),
        _ => (now.as_secs() / DAY_SECONDS).to_string(),
    }
}

async fn refer(task: &Task, how: &str, reference: &str, script: &Value) -> Result<Value> {
    let input = json!({ "options": script, "reference": reference_of(task, reference) });
    match how {
        "call" => task.call("script", input).await,
        "start" => Ok(json!(task.start("script", input).await?)),
        "defer" => task.defer("script", input).await.map(|_| Value::Null),
        _ => map(task, vec![input], &json!(1), &Value::Null).await,
    }
}

pub async fn execute(task: &Task, name: &str, [a, b, c]: [&Value; 3]) -> Result<Value> {
    Ok(match name {
        "byRelease" => run(task, if release() == "new" { b } else { a }).await?,
        "refer" => Box::pin(refer(task, text(a), text(b), c)).await?,
        "stepGiven" => Box::pin(task.step_with(step_of(a), || run(task, c))).await?,
        "writeWith" => {
            let word = format!("{}/{}", text(a), reference_of(task, text(b)));
            task.write(&format!("{word} ")).await?;
            word.into()
        }
        other => Box::pin(dealings::execute(task, other, [a, b, c])).await?,
    })
}
