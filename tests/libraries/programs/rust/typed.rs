//! A typed task, and a handler that reaches it as a child, as a task and as a turn.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use muster_agents::worker::{HandlerOptions, Step, Task};
use muster_agents::{Client, Error, Result, TaskType, Worker, json};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Order {
    number: u32,
}

#[derive(Serialize, Deserialize)]
struct Receipt {
    paid: u32,
}

#[derive(Serialize, Deserialize)]
struct Basket {
    lines: Option<Vec<Line>>,
}

#[derive(Serialize, Deserialize)]
struct Line {
    euros: Option<u32>,
}

#[derive(Serialize, Deserialize)]
struct Purchase {
    #[serde(default = "next_number")]
    number: u32,
}

fn next_number() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

const PURCHASE: TaskType<Purchase, ()> = TaskType::new("purchase");
const REVERSAL: TaskType<Option<Receipt>, Option<Receipt>> = TaskType::new("reversal");
const BASKET: TaskType<Basket, ()> = TaskType::new("basket");
const REFUND: TaskType<Order, Receipt> = TaskType::new("refund");

/// Charges in its first attempt, and fails with the purchase's number in its second.
async fn purchase(task: Task, Purchase { number }: Purchase) -> Result {
    let hold = async || Ok("not a receipt".to_owned());
    task.step_with(Step::new("hold").undo("reversal"), hold)
        .await?;
    let charge = async || Ok(Receipt { paid: number });
    task.step_with(Step::new("charge").undo("reversal"), charge)
        .await?;
    if task.attempt() == 1 {
        return Err(Error::retry(Duration::ZERO));
    }
    Err(Error::fatal(format!("purchase {number} is sold out")))
}

pub fn add_handlers(worker: Worker) -> Worker {
    let schema = json!({ "type": "object", "properties": { "number": { "type": "integer" } } });
    let options = HandlerOptions::slots(1).input_schema(schema);
    worker
        .typed_task(REFUND, options, async |_, order| {
            Ok(Receipt { paid: order.number })
        })
        .typed_task(BASKET, HandlerOptions::slots(1), async |_, _| Ok(()))
        .typed_task(PURCHASE, HandlerOptions::slots(1), purchase)
        .typed_task(REVERSAL, HandlerOptions::slots(1), async |_, receipt| {
            Ok(receipt)
        })
        .task("refunds", 1, async |task| {
            let client = Client::from_env()?;
            let of_child = REFUND.call(&task, &Order { number: 1 }).await?;
            let of_task = REFUND
                .submit(&client, &Order { number: 2 })
                .field("options", 1)
                .await?;

            let of_turn = REFUND
                .submit(&client, &Order { number: 3 })
                .conversation("c")
                .await?;
            Ok([
                of_child.paid,
                of_task.result().await?.paid,
                of_turn.result().await?.paid,
            ])
        })
}
