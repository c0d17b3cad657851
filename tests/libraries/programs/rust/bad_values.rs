//! Passes a bad value to an operation. `../../bad-values.test.mjs` has the table.

use std::collections::BTreeMap;

use muster_agents::worker::Task;
use muster_agents::{Result, Value, json};

async fn refuses_deep(task: &Task, operation: &str) -> bool {
    let deep = (0..100).fold(json!(0), |inner, _| Value::Array(vec![inner]));
    match operation {
        "part" => task
            .part(json!({ "type": "data", "name": "a", "data": deep }))
            .await
            .is_err(),
        "keep state" => task.keep(deep).is_err(),
        "ask default" => task.ask::<Value>("a").default(deep).await.is_err(),
        "call input" => task.call("script", deep).await.is_err(),
        "call beside another" => {
            let good = task.call("script", json!({ "options": [] }));
            let bad = task.call("script", deep);
            matches!(
                tokio::join!(good.into_future(), bad.into_future()),
                (Ok(_), Err(_))
            )
        }
        "map input" => task.map("script", [deep]).next().await.is_err(),
        other => panic!("unknown operation: {other}"),
    }
}

pub async fn execute(task: &Task, operation: &str, value: &str) -> Result<Value> {
    // JSON has no keys other than strings.
    let bad = BTreeMap::from([((1_u8, 2_u8), 3_u8)]);
    let has_failed = match operation {
        _ if value == "deep" => Box::pin(refuses_deep(task, operation)).await,
        "step result" => task.step("a", || async { Ok(bad) }).await.is_err(),
        "race result" => task.race().branch("a", async { Ok(bad) }).await.is_err(),
        "call input" => task.call("script", bad).await.is_err(),
        "map input" => task.map("script", [bad]).next().await.is_err(),
        "start input" => task.start("script", bad).await.is_err(),
        "post input" => task.post(bad).await.is_err(),
        "schedule input" => task
            .schedule("a", "script", bad)
            .cron("0 0 1 1 *")
            .await
            .is_err(),
        "keep state" => task.keep(bad).is_err(),
        other => panic!("unknown operation: {other}"),
    };
    let outcome = if has_failed { "raised" } else { "accepted" };
    task.step("afterwards", || async { Ok(outcome.into()) })
        .await
}
