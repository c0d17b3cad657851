//! A typed task, and a handler that reaches it as a child, as a task and as a turn.

use muster_agents::worker::HandlerOptions;
use muster_agents::{Client, TaskType, Worker, json};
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

const BASKET: TaskType<Basket, ()> = TaskType::new("basket");
const REFUND: TaskType<Order, Receipt> = TaskType::new("refund");

pub fn add_handlers(worker: Worker) -> Worker {
    let schema = json!({ "type": "object", "properties": { "number": { "type": "integer" } } });
    let options = HandlerOptions::slots(1).input_schema(schema);
    worker
        .typed_task(REFUND, options, async |_, order| {
            Ok(Receipt { paid: order.number })
        })
        .typed_task(BASKET, HandlerOptions::slots(1), async |_, _| Ok(()))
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
