//! Runs the Rust workers of generated markets. `../../../scenarios/owners/hosts.mjs` describes
//! this program.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use muster_agents::client::Target;
use muster_agents::worker::{HandlerOptions, Task, log_to_task};
use muster_agents::{Error, Result, Value, Worker, json};
use tokio::sync::{mpsc, oneshot};

use crate::{list, ms, text};

const TRIGGER_SLOTS: usize = 10;
const VOTE_PERIOD: Duration = Duration::from_secs(86_400);

fn say(settings: &Value, kind: &str, mut fields: Value) {
    fields["worker"] = settings["worker"].clone();
    fields["type"] = kind.into();
    println!("{fields}");
}

async fn buy(settings: &Value, task: &Task, op: &Value) -> Result {
    let mut target: Target = text(&op["to"]).into();
    let mut options = op["options"].as_object().unwrap().clone();
    if op["discovers"] == true {
        let sellers = task.discover(text(&options["capability"])).await?;
        let Some(seller) = sellers.iter().find(|agent| op["to"] == agent.id) else {
            say(settings, "unlisted", json!({ "op": op["id"] }));
            return Ok(());
        };
        options.insert("price".to_owned(), json!(seller)["price"].clone());
    }

    let mut price = options.get("price").cloned();
    if let Some(terms) = op.get("haggling") {
        let capability = options.remove("capability").unwrap();
        let negotiation = task
            .negotiate(target, text(&terms["offer"]))
            .limit(text(&terms["limit"]))
            .capability(text(&capability));
        let deal = match terms.get("timeoutMs") {
            Some(timeout) => negotiation.timeout(ms(timeout)).await?,
            None => negotiation.await?,
        };
        price = Some(json!(deal.amount));
        target = (&deal).into();
    }

    say(
        settings,
        "priced",
        json!({ "op": op["id"], "price": price }),
    );
    let mut call = task.call_to(target, &op["input"]);
    for (name, value) in options {
        call = match name.as_str() {
            "capability" => call.capability(text(&value)),
            "price" => call.price(text(&value)),
            "up_to" => call.up_to(text(&value)),
            "stream" => call.stream(),
            _ => call.field(&name, value),
        };
    }
    let _: Value = call.await?;
    Ok(())
}

async fn perform(settings: &Value, task: &Task, op: &Value) -> Result {
    let secret = text(&settings["secret"]);
    let chore = text(&settings["chore"]);
    let mut private_input = op["input"].clone();
    private_input["secret"] = secret.into();

    match text(&op["kind"]) {
        "jot" => {
            log_to_task(log::Level::Warn, secret);
            let _: Value = task
                .step(text(&op["id"]), || async { Ok(json!(secret)) })
                .await?;
        }
        "write" => task.write(text(&op["id"])).await?,
        "wait" => {
            task.receive("go").await?;
        }
        "ask" => {
            let _: Value = task.ask(secret).to("provider").await?;
        }
        "charge" => task.charge(text(&op["amount"])).await?,
        "subtask" => {
            let _: Value = task.call(chore, private_input).await?;
        }
        "cleanup" => {
            task.defer(chore, private_input).await?;
        }
        "order" => Box::pin(buy(settings, task, op)).await?,
        "send" => {
            let payload = json!({ "op": op["id"] });
            task.send(text(&op["to"]), "note", &payload).await?;
        }
        "vote" => {
            task.vote(text(&op["team"]), text(&op["id"]), &["yes", "no"])
                .timeout(VOTE_PERIOD)
                .quorum(0)
                .await?;
        }
        _ => return Err(Error::fatal("planned")),
    }
    Ok(())
}

async fn work(settings: Arc<Value>, task: Task) -> Result<Value> {
    let input = task.input();
    let start = json!({ "op": input["op"], "task": task.id() });
    say(&settings, "started", start);

    for op in list(&input["body"]) {
        say(&settings, "begun", json!({ "op": op["id"] }));
        match Box::pin(perform(&settings, &task, op)).await {
            Ok(()) => say(&settings, "returned", json!({ "op": op["id"] })),
            Err(error) if op["isCaught"] == true => {
                let code = error.code().map(|code| code.replace("NoDeal", "no_deal"));
                let fields = json!({ "op": op["id"], "code": code, "message": error.to_string() });
                say(&settings, "raised", fields);
            }
            Err(error) => return Err(error),
        }
    }

    say(&settings, "finished", json!({ "op": input["op"] }));
    Ok(input.get("secret").cloned().unwrap_or(json!("done")))
}

fn trigger(settings: &Value, kind: &str, task: &Task) -> Result<Value> {
    if kind == "offer" {
        return Err(Error::fatal("planned"));
    }
    if kind == "note" {
        say(settings, "received", json!({ "op": task.input()["op"] }));
    }
    Ok(json!("yes"))
}

fn handler_options(given: &Value) -> HandlerOptions {
    let mut options = HandlerOptions::slots(given["slots"].as_u64().unwrap() as usize);
    for (name, value) in given.as_object().unwrap() {
        options = match name.as_str() {
            "price" => options.price(text(value)),
            "floor" => options.floor(text(value)),
            "metered" => options.metered(),
            "disputes" => options.disputes(),
            _ => options,
        };
    }
    options
}

fn create_worker(settings: &Arc<Value>) -> Result<Worker> {
    let mut worker = Worker::new(text(&settings["url"]), text(&settings["key"]))?
        .signing_key(text(&settings["seed"]))
        .drain_timeout(Duration::from_secs(1));
    if settings["strict"] == true {
        worker = worker.strict();
    }

    for (capability, options) in settings["handlers"].as_object().unwrap() {
        let settings = Arc::clone(settings);
        let handler = move |task: Task| work(Arc::clone(&settings), task);
        worker = worker.task_with(capability, handler_options(options), handler);
    }
    for kind in list(&settings["triggers"]) {
        let settings = Arc::clone(settings);
        let name = text(kind).to_owned();
        let handler = move |task: Task| std::future::ready(trigger(&settings, &name, &task));
        worker = worker.on(text(kind), TRIGGER_SLOTS, handler);
    }
    for name in list(&settings["unregister"]) {
        worker = worker.unregister(text(name));
    }
    Ok(worker)
}

async fn serve(settings: Arc<Value>, worker: Worker, stop: oneshot::Receiver<()>) {
    let shutdown = async { stop.await.unwrap_or_default() };
    let message = worker.serve(shutdown).await.err();
    let message = message.map(|error| error.to_string());
    say(&settings, "ended", json!({ "message": message }));
}

pub async fn main() -> Result {
    let (sender, mut lines) = mpsc::channel(16);
    std::thread::spawn(move || {
        for line in std::io::stdin().lines() {
            sender.blocking_send(line.unwrap()).unwrap();
        }
    });

    // Dropping a worker's sender stops that worker.
    let mut running = HashMap::new();
    while let Some(line) = lines.recv().await {
        let command: Arc<Value> = Arc::new(line.parse()?);
        if let Some(number) = command["stop"].as_u64() {
            running.remove(&number);
            continue;
        }

        let (stop_sender, stop) = oneshot::channel();
        running.insert(command["worker"].as_u64().unwrap(), stop_sender);
        let worker = create_worker(&command)?;
        tokio::spawn(serve(command, worker, stop));
    }
    Ok(())
}
