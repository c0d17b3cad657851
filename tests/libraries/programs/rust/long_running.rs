//! The instructions and settings for cleanup, stop reasons, sticky workers and middleware.

use std::path::Path;
use std::time::Duration;

use muster_agents::worker::{Cleanup, Invocation, Next, StopReason, Task};
use muster_agents::{Error, Result, Value, Worker, json};
use tokio::runtime::Handle;

use crate::{list, note, run, scenarios, text};

const POLL: Duration = Duration::from_millis(20);

struct OnDrop<F: Fn()>(F);

impl<F: Fn()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

fn is_open(gate: &Value) -> bool {
    Path::new(&format!("gate-{}", text(gate))).exists()
}

pub fn block_until(gate: &Value) {
    while !is_open(gate) {
        std::thread::sleep(POLL);
    }
}

fn shown(reason: Option<StopReason>) -> String {
    reason.map_or("none".into(), |reason| reason.to_string())
}

fn wait_in_thread(task: Task) -> Result<Value> {
    note(&task, "began");
    note(
        &task,
        &format!(
            "thread stopped {}",
            shown(task.wait_for_stop(Duration::MAX))
        ),
    );
    Err(Error::new("the thread was stopped"))
}

async fn defer(task: &Task, script: &Value, when: &Value) -> Result<Cleanup> {
    let deferring = task.defer("script", json!({ "options": script }));
    if when == "unsuccessful" {
        deferring.if_unsuccessful().await
    } else {
        deferring.await
    }
}

pub async fn execute(task: &Task, name: &str, [a, b, c]: [&Value; 3]) -> Result<Value> {
    Ok(match name {
        "defer" => defer(task, a, b).await.map(drop)?.into(),
        "deferWhile" => {
            let cleanup = defer(task, a, b).await?;
            run(task, c).await?;
            cleanup.withdraw().await?.into()
        }
        "outcome" => {
            json!(
                task.outcome()
                    .map(|end| (end.task_id, end.status, end.output, end.error))
            )
        }
        "moved" => task.moved().into(),
        "gate" => {
            while !is_open(a) {
                tokio::time::sleep(POLL).await;
            }
            Value::Null
        }
        "blockUntil" => block_until(a).into(),
        "onStop" => {
            let _guard = OnDrop(|| note(task, &format!("stopped {}", shown(task.stop_reason()))));
            run(task, a).await?
        }
        "slowUnwind" => {
            let _guard = OnDrop(|| {
                note(task, "unwinding");
                block_until(b);
                note(task, "unwound");
            });
            run(task, a).await?
        }
        "threadStep" => {
            task.step(text(a), || task.run_blocking(wait_in_thread))
                .await?
        }
        "exit" => panic!("the tool gave up"),
        // Only Rust has the next two.
        "onThread" => {
            let script = a.clone();
            task.run_blocking(move |task| Handle::current().block_on(run(&task, &script)))
                .await?
        }
        "spawnIgnoringErrors" => {
            let task = task.clone();
            let script = a.clone();
            tokio::spawn(async move { run(&task, &script).await })
                .await?
                .unwrap_or_default()
        }
        other => Box::pin(scenarios::execute(task, other, [a, b, c])).await?,
    })
}

async fn observe(
    label: String,
    Invocation {
        kind, name, task, ..
    }: Invocation,
    next: Next,
) -> Result<Value> {
    note(&task, &format!("{label} enters {kind} {name}"));
    next.await
        .inspect(|_| note(&task, &format!("{label} leaves {kind} {name}")))
        .inspect_err(|error| note(&task, &format!("{label} caught {kind} {name}: {error}")))
}

pub fn configure(mut worker: Worker, settings: &Value) -> Worker {
    if let Some(name) = settings["name"].as_str() {
        worker = worker.name(name);
    }
    if settings["strict"] == true {
        worker = worker.strict();
    }
    if let Some(port) = settings["probePort"].as_u64() {
        worker = worker.probe_port(port as u16);
    }

    for label in list(&settings["middleware"]) {
        let label = text(label).to_owned();
        worker = worker.middleware(move |call, next| observe(label.clone(), call, next));
    }
    worker
}
