//! The instructions that raise and catch errors, and undo steps.

use std::{fmt, io};

use muster_agents::client::Target;
use muster_agents::worker::Task;
use muster_agents::{Error, Result, Value, json};

use crate::long_running::block_until;
use crate::scenarios::print_effect;
use crate::{report, run, step_of, text, varying};

const REFUSED: &str = "the connection was refused";

#[derive(Debug)]
struct RequestFailed {
    message: String,
    source: io::Error,
}

impl fmt::Display for RequestFailed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for RequestFailed {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.source)
    }
}

/// Rust's errors have no classes, so most shapes are the program's own codes.
fn error_of(shape: &str, message: &str) -> Error {
    match shape {
        "cause" => Error::from(RequestFailed {
            message: message.to_owned(),
            source: io::Error::other(REFUSED),
        }),
        "response" => Error::new(message).with_details(json!({ "response": { "status": 402 } })),
        code => Error::new(message).with_code(code),
    }
}

fn has_shape(error: &Error, shape: &str) -> bool {
    match shape {
        "cause" => error.causes().iter().any(|cause| cause == REFUSED),
        "response" => error.details()["response"]["status"] == 402,
        code => error.code() == Some(code),
    }
}

pub async fn catch_if(task: &Task, instruction: &Value) -> Result<Value> {
    let [shape, script, matched, otherwise] = [1, 2, 3, 4].map(|place| &instruction[place]);
    match run(task, script).await {
        Err(error) if task.is_cancelled() => Err(error),
        Err(error) if has_shape(&error, text(shape)) => run(task, matched).await,
        Err(_) if !otherwise.is_null() => run(task, otherwise).await,
        outcome => outcome,
    }
}

async fn approach(task: &Task, how: &str, did: &str, script: &Value) -> Result {
    let input = json!({ "options": script });
    let target = Target::from(did).capability("script");
    match how {
        "call" => task.call_to(target, input).await.map(drop),
        "start" => task.start_to(target, input).await.map(drop),
        "send" => task.send(did, "note", "hello").await.map(drop),
        _ => task.negotiate(target, "1").await.map(drop),
    }
}

async fn work_until_open(task: &Task, op: Value, gate: Value) -> Result<Value> {
    let key = task.idempotency_key().await?;
    task.run_blocking(move |task| {
        let value = print_effect(&task, &op, &key);
        block_until(&gate);
        report(&task, "landed", &op, &value, Some(&key));
        Ok(value)
    })
    .await
}

pub async fn execute(task: &Task, name: &str, [a, b, c]: [&Value; 3]) -> Result<Value> {
    Ok(match name {
        "decline" => return Err(error_of(text(a), text(b))),
        "always" => {
            let outcome = run(task, a).await;
            run(task, b).await?;
            outcome?
        }
        "codeOf" => run(task, a)
            .await
            .unwrap_or_else(|error| error.code().into()),
        "approach" => Box::pin(approach(task, text(a), text(b), c)).await?.into(),
        "slowStep" => {
            let work = || work_until_open(task, a["name"].clone(), b.clone());
            Box::pin(task.step_with(step_of(a), work)).await?
        }
        "undoing" => {
            let undoing = task.undoing().unwrap();
            json!({ "key": undoing.key, "result": undoing.result })
        }
        other => Box::pin(varying::execute(task, other, [a, b, c])).await?,
    })
}
