//! An order and its undos, against the shop in `../../lib/shop.mjs`. `../../lib/saga.mjs`
//! describes the arguments.

use std::time::Duration;

use muster_agents::worker::{Step, Task};
use muster_agents::{Error, Result, Value, Worker, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

async fn ask_shop(port: u16, request: Value) -> Result<Value> {
    let mut connection = TcpStream::connect(("127.0.0.1", port)).await?;
    let line = format!("{request}\n");
    connection.write_all(line.as_bytes()).await?;
    let mut response = String::new();
    connection.read_to_string(&mut response).await?;

    let mut reply: Value = response.parse()?;
    if let Some(message) = reply["error"].as_str() {
        return Err(Error::new(message));
    }
    Ok(reply["receipt"].take())
}

async fn perform(task: &Task, port: u16, action: &str) -> Result<Value> {
    let key = task.idempotency_key().await?;
    let request = json!({ "action": action, "order": task.text(), "task": task.id(), "key": key });
    ask_shop(port, request).await
}

async fn order(task: Task, port: u16) -> Result<Value> {
    let charge = Step::new("charge").undo("refund");
    let reserve = Step::new("reserve").undo("release");
    let ship = Step::new("ship")
        .retries(5)
        .backoff(Duration::from_millis(1))
        .undo("recall");

    let mut receipts = Vec::new();
    for (step, action) in [(charge, "charge"), (reserve, "reserve"), (ship, "ship")] {
        let receipt = task
            .step_with(step, || perform(&task, port, action))
            .await?;
        receipts.push(receipt);
    }
    Ok(receipts.into())
}

async fn undo(task: Task, port: u16, action: &'static str) -> Result<Value> {
    let request = {
        let undoing = task.undoing().unwrap();
        json!({ "action": action, "key": undoing.key, "receipt": undoing.result })
    };
    task.step(action, || ask_shop(port, request.clone())).await
}

pub async fn main() -> Result {
    let settings: Value = std::env::args().nth(2).unwrap().parse()?;
    let port = settings["port"].as_u64().unwrap() as u16;
    let slots = settings["slots"].as_u64().unwrap() as usize;

    let mut worker = Worker::from_env()?.strict();
    if settings["role"] == "orders" {
        worker = worker.task("order", slots, move |task| order(task, port));
    } else {
        for action in ["refund", "release", "recall"] {
            worker = worker.task(action, slots, move |task| undo(task, port, action));
        }
    }
    worker.run().await
}
