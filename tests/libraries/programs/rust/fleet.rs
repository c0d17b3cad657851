//! The program for the cases of fleets. `../../lib/fleet-cases.mjs` says what the instructions
//! mean.

use std::time::Duration;

use futures_util::future::{BoxFuture, try_join_all};
use muster_agents::client::{AgentChange, Deal, DiscoveredAgent, Discovery, Target};
use muster_agents::worker::{HandlerOptions, Step, Task};
use muster_agents::{Client, Error, Result, Value, Worker, json};
use serde::Deserialize;

use crate::{list, text};

/// Applies each of an object's fields to a builder.
fn with<T>(builder: T, options: &Value, set: impl Fn(T, &str, &Value) -> T) -> T {
    options
        .as_object()
        .into_iter()
        .flatten()
        .fold(builder, |builder, (name, value)| set(builder, name, value))
}

fn texts(values: &Value) -> Vec<&str> {
    list(values).iter().map(text).collect()
}

fn failure(error: Error) -> Value {
    json!({ "error": error.to_string(), "no_deal": error.code() == Some("NoDeal") })
}

fn note(task: &Task, what: &Value) {
    println!("{}", json!({ "task": task.id(), "note": what }));
}

fn filtered(discovery: Discovery, filters: &Value) -> Discovery {
    with(discovery, filters, |discovery, name, value| match name {
        "online" if value == true => discovery.online(),
        "online" => discovery.status("offline"),
        "status" => discovery.status(text(value)),
        "min_price" => discovery.min_price(text(value)),
        "max_price" => discovery.max_price(text(value)),
        "min_reputation" => discovery.min_reputation(value.as_f64().unwrap()),
        "sort_by" => discovery.sort_by(text(value)),
        "limit" => discovery.limit(value.as_u64().unwrap() as usize),
        other => panic!("unknown filter {other}"),
    })
}

fn shown(agents: &[DiscoveredAgent]) -> Value {
    agents
        .iter()
        .map(|agent| json!({ "id": agent.id, "capability": agent.capability }))
        .collect()
}

async fn agent(given: &Value, discover: impl Fn(&str) -> Discovery) -> Result<Target> {
    Ok(match given.as_str() {
        Some(name) => name.into(),
        None => Target::from(&filtered(discover(text(&given[1])), &given[2]).await?[0]),
    })
}

async fn negotiate(task: &Task, seller: &Value, options: &Value) -> Result<Deal> {
    let negotiation = task.negotiate(
        agent(seller, |name| task.discover(name)).await?,
        text(&options["offer"]),
    );
    with(
        negotiation,
        options,
        |negotiation, name, value| match name {
            "limit" => negotiation.limit(text(value)),
            "capability" => negotiation.capability(text(value)),
            "timeout" => {
                negotiation.timeout(std::time::Duration::from_secs_f64(value.as_f64().unwrap()))
            }
            _ => negotiation,
        },
    )
    .await
}

async fn target(task: &Task, given: &Value) -> Result<Target> {
    if given.is_object() {
        return Ok(Target::from(&Deal::deserialize(given)?));
    }
    if given[0] == "negotiate" {
        return Ok(Target::from(&negotiate(task, &given[1], &given[2]).await?));
    }
    agent(given, |name| task.discover(name)).await
}

fn run<'a>(task: &'a Task, script: &'a Value) -> BoxFuture<'a, Result<Value>> {
    Box::pin(async move { Ok(run_each(task, list(script)).await?.pop().into()) })
}

fn run_each<'a>(task: &'a Task, instructions: &'a [Value]) -> BoxFuture<'a, Result<Vec<Value>>> {
    Box::pin(async move {
        let mut results = Vec::new();
        for instruction in instructions {
            results.push(Box::pin(execute(task, instruction)).await?);
        }
        Ok(results)
    })
}

async fn execute(task: &Task, instruction: &Value) -> Result<Value> {
    let [name, a, b, c, d] = [0, 1, 2, 3, 4].map(|place| &instruction[place]);
    let rest = &list(instruction)[1..];
    Ok(match text(name) {
        "value" => a.clone(),
        "list" => run_each(task, rest).await?.into(),
        "all" => try_join_all(rest.iter().map(|branch| run(task, branch)))
            .await?
            .into(),
        "try" => run(task, a).await.unwrap_or_else(failure),
        "step" => {
            task.step_with(Step::new(text(a)).id(text(a)), || run(task, b))
                .await?
        }
        "note" => note(task, a).into(),
        "facts" => {
            let facts = json!({
                "input": task.input(),
                "text": Some(task.text()).filter(|text| !text.is_empty()),
                "options": task.options(),
                "client": task.client(),
                "price": task.price(),
                "up_to": task.up_to(),
                "sender": task.sender(),
                "message_id": task.message_id(),
            });
            note(task, &facts);
            facts
        }
        "pick" => {
            run(
                task,
                &b[task.input()[text(a)].to_string().trim_matches('"')],
            )
            .await?
        }
        "gate" => {
            while !std::fs::exists(text(a))? {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Value::Null
        }
        "fatal" => return Err(Error::fatal(text(a))),
        "write" => task.write(text(a)).await?.into(),
        "part" => task.part(a.clone()).await?.into(),
        "approve" => task.approve(text(a)).to(text(b)).await?.into(),
        "receive" => task.receive(text(a)).await?.body,
        "discover" => shown(&filtered(task.discover(text(a)), b).await?),
        "negotiate" => json!(negotiate(task, a, b).await?),
        "call" => {
            let call = with(
                task.call_to(target(task, a).await?, b),
                c,
                |call, name, value| match name {
                    "capability" => call.capability(text(value)),
                    "price" => call.price(text(value)),
                    "up_to" => call.up_to(text(value)),
                    "stream" if value == true => call.stream(),
                    _ => call.field(name, value.clone()),
                },
            );
            call.await?
        }
        "first" => {
            tokio::select! { result = run(task, a) => result?, result = run(task, b) => result? }
        }
        "map" => {
            let mut map = task.map(text(a), [b]).field("capability", c.clone());
            map.next()
                .await?
                .map(|result| result.output)
                .transpose()?
                .into()
        }
        "send" => task.send(target(task, a).await?, text(b), c).await?.into(),
        "publish" => task.publish(text(a), b).await?.into(),
        "send_to_peer" => task.send_to_peer(text(a), b).await?.into(),
        "peers" => json!(task.peers(text(a)).await?),
        "reply" => {
            let peer = task.peer().unwrap();
            let reply = json!({ "got": task.input()["data"], "sender": task.sender(), "metadata": task.peer_metadata() });
            task.send_to_peer(&peer, reply).await?.into()
        }
        "vote" => {
            let timeout = Duration::from_secs(d.as_u64().unwrap());
            task.vote(text(a), text(b), &texts(c))
                .timeout(timeout)
                .await?
                .into()
        }
        "charge" => task.charge(text(a)).await?.into(),
        "refund" => task
            .refund(text(a), b.as_str(), c.as_str())
            .await?
            .amount
            .into(),
        "accept" => task.accept(text(a)).await?.into(),
        "dispute" => task.dispute(text(a), text(b)).await?.status.into(),
        "withdraw_dispute" => task.withdraw_dispute(text(a)).await?.status.into(),
        other => panic!("unknown instruction {other}"),
    })
}

async fn subscribe(muster: &Client, channel: &str, options: &Value) -> Result<Value> {
    let subscribing = with(
        muster.subscribe(channel),
        options,
        |subscribing, name, value| match name {
            "since" => subscribing.since(value.as_u64().unwrap()),
            "last" => subscribing.last(value.as_u64().unwrap()),
            "group" => subscribing.group(text(value)),
            "presence" => subscribing.presence(),
            "direct" => subscribing.direct(),
            "gaps" => subscribing.gaps(),
            _ => subscribing,
        },
    );
    let mut subscription = subscribing.await?;
    println!("{}", json!({ "subscribed": channel }));

    if let Some(gate) = options["gate"].as_str() {
        while !std::fs::exists(gate)? {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    loop {
        println!("{}", json!({ "event": subscription.next().await? }));
    }
}

async fn request(muster: &Client, command: &Value) -> Result<Value> {
    let [name, a, b, c, d] = [0, 1, 2, 3, 4].map(|place| &command[place]);
    let target = agent(a, |name| muster.agents(name));
    Ok(match text(name) {
        "discover" => shown(&filtered(muster.agents(text(a)), b).await?),
        "run" => {
            let submission = muster.submit_to(target.await?, b);
            with(submission, c, |all, name, value| {
                all.field(name, value.clone())
            })
            .await?
            .result()
            .await?
        }
        "send" if d.is_null() => muster.send(target.await?, text(b), c).await?.into(),
        "send" => muster
            .send_with_key(target.await?, text(b), c, text(d))
            .await?
            .into(),
        "balance" => json!(muster.balance().await?),
        "refund" => muster
            .refund(text(a), b.as_str(), c.as_str())
            .await?
            .amount
            .into(),
        "accept" => muster.accept(text(a)).await?.into(),
        "dispute" => muster.dispute(text(a), text(b)).await?.status.into(),
        "withdraw_dispute" => muster.withdraw_dispute(text(a)).await?.status.into(),
        "disputed_tasks" => {
            let tasks = muster.disputed_tasks(100).await?;
            tasks.iter().map(|task| task["id"].clone()).collect()
        }
        "analytics" => json!(muster.analytics(None).await?),
        "quote" => {
            let agents = muster.agents(text(a)).await?;
            json!([agents[0].price, agents[0].pricing, agents[0].prices.len()])
        }
        "deal_status" => json!(muster.deal_status(text(a)).await?),
        "withdraw_deal" => json!(muster.withdraw_deal(text(a)).await?),
        "benchmarks" => json!(muster.benchmarks(text(a), None).await?),
        "team" => muster.create_team(text(a), &texts(b)).await?.id.into(),
        "publish" => muster.publish(text(a), b).await?.seq.into(),
        "send_to_peer" => muster.send_to_peer(text(a), b).await?.into(),
        "peers" => json!(muster.peers(text(a)).await?),
        "subscribe" => subscribe(muster, text(a), b).await?,
        "watch" => {
            let mut watch = muster.watch_agents(a.as_str());
            loop {
                let (kind, agent) = match watch.next().await? {
                    AgentChange::Online(agent) => ("online", agent),
                    AgentChange::Offline(agent) => ("offline", agent),
                };
                println!(
                    "{}",
                    json!({ "watched": kind, "id": agent.id, "price": agent.price })
                );
            }
        }
        other => panic!("unknown command {other}"),
    })
}

fn add_handler(worker: Worker, given: &Value) -> Worker {
    if let Some(name) = given["unregister"].as_str() {
        return worker.unregister(name);
    }

    let options = HandlerOptions::slots(given["slots"].as_u64().unwrap_or(10) as usize);
    let options = with(options, given, |options, name, value| match name {
        "price" => options.price(text(value)),
        "floor" => options.floor(text(value)),
        "metered" if value == true => options.metered(),
        "deal_lifetime" => options.deal_lifetime(Duration::from_secs(value.as_u64().unwrap())),
        "handoffs" if value == true => options.handoffs(),
        "disputes" if value == true => options.disputes(),
        "peers" if value == true => options.peers(),
        _ => options,
    });

    let script = given.get("script").cloned();
    let handler = move |task: Task| {
        let script = script.as_ref().unwrap_or(&task.input()["script"]).clone();
        async move { run(&task, &script).await }
    };
    match given["on"].as_str() {
        Some(kind) => worker.on_with(kind, options, handler),
        None => worker.task_with(text(&given["task"]), options, handler),
    }
}

pub async fn main() -> Result {
    let settings: Value = std::env::args().nth(2).unwrap().parse()?;
    if settings.is_object() {
        let worker = Worker::from_env()?.drain_timeout(Duration::from_secs(1));
        return list(&settings["handlers"])
            .iter()
            .fold(worker, add_handler)
            .run()
            .await;
    }

    let muster = Client::from_env()?;
    for command in list(&settings) {
        println!(
            "{}",
            json!({ "result": Box::pin(request(&muster, command)).await.unwrap_or_else(failure) })
        );
    }

    Ok(())
}
