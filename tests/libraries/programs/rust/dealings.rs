//! The instructions with which generated scenarios message, hire and pay another agent, and that
//! agent's handlers.

use std::sync::Arc;

use muster_agents::client::Target;
use muster_agents::worker::{HandlerOptions, Task};
use muster_agents::{Result, Value, Worker, json};

use crate::{handle, list, ms, report, schedules, text};

pub fn add_handlers(worker: Worker, settings: &Value) -> Worker {
    let sells = &settings["sells"];
    let slots = settings["slots"].as_u64().unwrap() as usize;
    let shared_settings = Arc::new(settings.clone());
    let handler = move |task: Task| handle(task, Arc::clone(&shared_settings));
    let options = HandlerOptions::slots(slots)
        .price(text(&sells["price"]))
        .floor(text(&sells["floor"]));
    let worker = worker.task_with(text(&sells["capability"]), options, handler.clone());
    worker
        .on("note", slots, handler.clone())
        .on("vote", slots, handler)
}

async fn hire(task: &Task, op: &Value, terms: &Value, script: &Value) -> Result<Value> {
    let agents = match terms["discover"].as_str() {
        Some(capability) => task.discover(capability).await?,
        None => Vec::new(),
    };
    let mut target: Target = agents
        .first()
        .map_or_else(|| text(&terms["to"]).into(), Into::into);
    let mut capability = terms["capability"].as_str();
    if let Some(offer) = terms["offer"].as_str() {
        report(task, "begun", op, &Value::Null, None);
        let mut negotiation = task.negotiate(target, offer).limit(text(&terms["limit"]));
        if let Some(capability) = capability.take() {
            negotiation = negotiation.capability(capability);
        }

        let deal = match negotiation.await {
            Err(error) if error.code() == Some("NoDeal") => {
                return Ok(report(task, "returned", op, &Value::Null, None).into());
            }
            deal => deal?,
        };

        report(
            task,
            "returned",
            op,
            &json!({ "id": deal.agreement_id, "amount": deal.amount }),
            None,
        );
        target = (&deal).into();
    }

    let mut call = task.call_to(target, json!({ "options": script }));
    if let Some(capability) = capability {
        call = call.capability(capability);
    }
    if let Some(price) = terms["price"].as_str() {
        call = call.price(price);
    }
    if let Some(up_to) = terms["up_to"].as_str() {
        call = call.up_to(up_to);
    }
    if terms["stream"] == true {
        call = call.stream();
    }
    call.await
}

pub async fn execute(task: &Task, name: &str, [a, b, c]: [&Value; 3]) -> Result<Value> {
    Ok(match name {
        "hire" => Box::pin(hire(task, a, b, c)).await?,
        "charge" => Box::pin(task.charge(text(a))).await?.into(),
        "send" => Box::pin(task.send(text(a), text(b), text(c))).await?.into(),
        "publish" => Box::pin(task.publish(text(a), text(b)))
            .await
            .map(|_| Value::Null)?,
        "vote" => {
            let options: Vec<_> = list(&c["options"]).iter().map(text).collect();
            let vote = task
                .vote(text(a), text(b), &options)
                .timeout(ms(&c["timeoutMs"]));
            match vote.await {
                Err(error) if error.code() == Some("vote_incomplete") => Value::Null,
                winner => winner?.into(),
            }
        }
        other => Box::pin(schedules::execute(task, other, [a, b, c])).await?,
    })
}
