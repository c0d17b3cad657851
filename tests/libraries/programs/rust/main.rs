//! The Rust library under the table of cases. `../../lib/script.mjs` says what the instructions
//! mean.
#![allow(
    clippy::unit_arg,
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a test's program"
)]

mod bad_values;
mod dealings;
mod errors;
mod files;
mod fleet;
mod long_running;
mod saga;
mod scenarios;
mod schedules;
mod traders;
mod typed;
mod varying;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, try_join_all};
use muster_agents::client::{History, TaskHandle};
use muster_agents::worker::{HandlerOptions, Step, Task, log_to_task};
use muster_agents::{Client, Error, Result, Value, Worker, json};
use opentelemetry::trace::TraceContextExt;
use tokio::time::sleep;

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn ms(value: &Value) -> Duration {
    Duration::from_millis(value.as_u64().unwrap())
}

fn note(task: &Task, what: &str) {
    println!("{}", json!({ "task": task.id(), "note": what }));
}

fn report(task: &Task, kind: &str, op: &Value, value: &Value, key: Option<&str>) {
    let id = task.id();
    let attempt = task.attempt();
    println!(
        "{}",
        json!({ "type": kind, "task": id, "attempt": attempt, "op": op, "value": value, "key": key })
    );
}

fn shown(history: &History) -> Value {
    let texts: Vec<_> = history.iter().map(|message| &message.text).collect();
    json!({ "texts": texts, "openai": history.openai(), "anthropic": history.anthropic(), "aiSdk": history.ai_sdk() })
}

struct Unwinds<'a>(&'a Task);

impl Drop for Unwinds<'_> {
    fn drop(&mut self) {
        note(self.0, "unwound");
    }
}

/// Shows the library's warnings, as a caller's own logger would.
struct WarningLogger;

impl log::Log for WarningLogger {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.level() <= log::Level::Warn
    }

    fn log(&self, record: &log::Record<'_>) {
        eprintln!("{}", record.args());
    }

    fn flush(&self) {}
}

fn step_of(options: &Value) -> Step {
    let step = Step::new(text(&options["name"]));
    options
        .as_object()
        .unwrap()
        .iter()
        .fold(step, |step, (name, value)| match name.as_str() {
            "id" => step.id(text(value)),
            "formerly" => step.formerly(text(value)),
            "retries" => step.retries(value.as_u64().unwrap() as u32),
            "backoffMs" => step.backoff(ms(value)),
            "timeoutMs" => step.timeout(ms(value)),
            "undo" => step.undo(text(value)),
            "repeatable" if value == true => step.repeatable(),
            "reversesNothing" if value == true => step.reverses_nothing(),
            _ => step,
        })
}

async fn map(task: &Task, inputs: Vec<Value>, limit: &Value, each: &Value) -> Result<Value> {
    let mut results = vec![Value::Null; inputs.len()];
    let mut children = task
        .map("script", inputs)
        .limit(limit.as_u64().unwrap() as usize);
    while let Some(end) = children.next().await? {
        results[end.index] = end.output.unwrap_or_else(|error| error.to_string().into());
        run(task, each).await?;
    }
    Ok(results.into())
}

fn run<'a>(task: &'a Task, script: &'a Value) -> BoxFuture<'a, Result<Value>> {
    Box::pin(async move {
        let mut results = Vec::new();
        for instruction in list(script) {
            results.push(Box::pin(execute(task, instruction)).await?);
        }
        results.retain(|result| !result.is_null());
        Ok(if results.len() > 1 {
            results.into()
        } else {
            results.pop().into()
        })
    })
}

async fn handle(task: Task, settings: Arc<Value>) -> Result<Value> {
    if let Some(undoing) = task.undoing() {
        return run(&task, &settings["undos"][undoing.step]).await;
    }

    let handlers = &settings["handlers"];
    let is_named = handlers.is_object() && !task.text().is_empty();
    run(
        &task,
        if is_named {
            &handlers[task.text()]
        } else {
            task.options()
        },
    )
    .await
}

async fn event(task: &Task, instruction: &Value) -> Result<Value> {
    let [kind, name, timeout, otherwise] = [0, 1, 2, 3].map(|place| &instruction[place]);
    let receive = task.receive(text(name));
    Ok(match text(kind) {
        "url" => note(task, &task.url(text(name)).await?).into(),
        "query" => receive.await?.query.into(),
        "callback" => {
            let event = receive.await?;
            json!([event.raw, event.headers["x-signature"], event.body])
        }
        _ if timeout.is_null() => receive.await?.body,
        _ if otherwise.is_null() => receive.timeout(ms(timeout)).await?.body,
        _ => receive
            .within(ms(timeout))
            .await?
            .map_or(otherwise.clone(), |event| event.body),
    })
}

async fn race_with_outside(
    task: &Task,
    [outside_script, other_script]: [&Value; 2],
) -> Result<Value> {
    let (sender, outside_ended) = tokio::sync::oneshot::channel();
    let outside = async {
        let _ = sender.send(run(task, outside_script).await?);
        Ok(())
    };
    let late = async {
        let _ = outside_ended.await;
        std::future::pending::<Result<Value>>().await
    };

    let race = task
        .race()
        .branch("late", late)
        .branch("other", run(task, other_script));
    let ((), winner) = tokio::try_join!(outside, race.into_future())?;
    Ok(json!(winner))
}

async fn approve(task: &Task, [prompt, id, timeout]: [&Value; 3]) -> Result<bool> {
    let approval = task.approve(text(prompt)).id(text(id)).to("owner");
    if timeout.is_null() {
        approval.await
    } else {
        approval.default(true).timeout(ms(timeout)).await
    }
}

async fn execute(task: &Task, instruction: &Value) -> Result<Value> {
    let [name, a, b, c] = [0, 1, 2, 3].map(|place| &instruction[place]);
    Ok(match text(name) {
        "write" => task.write(text(a)).await?.into(),
        "part" => task.part(a.clone()).await?.into(),
        "step" | "closure" => task.step(text(a), || run(task, b)).await?,
        "stepWith" => task.step_with(step_of(a), || run(task, b)).await?,
        "stepOf" => {
            task.step_with(Step::new(text(a)).id(b), || run(task, b))
                .await?
        }
        "key" => note(task, &format!("key {}", task.idempotency_key().await?)).into(),
        "race" => {
            let branches = list(instruction)[1..].iter();
            let race = branches.fold(task.race(), |race, one| {
                race.branch(text(&one[0]), run(task, &one[1]))
            });
            json!(race.await?)
        }
        "raceWithOutside" => Box::pin(race_with_outside(task, [a, b])).await?,
        "map" => {
            let inputs = list(a).iter().map(|script| json!({ "options": script }));
            map(task, inputs.collect(), b, c).await?
        }
        "catchIf" => Box::pin(errors::catch_if(task, instruction)).await?,
        "askFor" => task.ask(text(a)).schema(b.clone()).await?,
        "approve" => Box::pin(approve(task, [a, b, c])).await?.into(),
        "confirm" => task.approve(text(a)).await?.into(),
        "ask" if b.is_null() => task.ask(text(a)).await?,
        "askWithin" => task.ask(text(a)).timeout(ms(b)).await?,
        "ask" => task.ask(text(a)).default(b.clone()).timeout(ms(c)).await?,
        "call" => task.call(text(a), json!({ "options": b })).await?,
        "sleep" => task.sleep(ms(a)).await?.into(),
        "message" => task.messages().next().await?.into(),
        "pending" => {
            let mut messages = task.messages();
            let mut all = Vec::new();
            while let Some(message) = messages.try_next().await? {
                all.push(message);
            }
            all.into()
        }
        "history" => shown(&task.history().await?),
        "state" => task
            .state::<Value>()
            .await?
            .map_or(0.into(), |state| state["n"].clone()),
        "keep" => task.keep(json!({ "n": a }))?.into(),
        "recent" => shown(&recent(task, a).await?)["texts"].take(),
        "place" => json!([task.conversation(), task.metadata()["org"]]),
        "receive" | "callback" | "query" | "url" => Box::pin(event(task, instruction)).await?,
        "use" => task.report(a.clone()).await?.into(),
        "acquire" => task.acquire(a.clone()).await?.into(),
        "sorry" => return Err(Error::for_user(text(a))),
        "tag" => json!(task.tag(text(a))),
        "users" => {
            let named = task.client_user();
            json!(named.map(|named| (task.user(), named.id, named.client)))
        }
        "fields" => json!([
            task.text(),
            task.attempt(),
            task.user(),
            task.claims()["plan"]
        ]),
        "all" => try_join_all(
            list(instruction)[1..]
                .iter()
                .map(|branch| run(task, branch)),
        )
        .await?
        .into(),
        "first" => run(task, if task.attempt() == 1 { a } else { b }).await?,
        "try" => run(task, a)
            .await
            .unwrap_or_else(|error| error.to_string().into()),
        "finally" => {
            let _unwinds = Unwinds(task);
            run(task, a).await?
        }
        "rethrow" => match run(task, a).await {
            Err(error) => return run(task, b).await.and(Err(error)),
            result => result?,
        },
        "repeat" => {
            for _ in 0..a.as_u64().unwrap() {
                run(task, b).await?;
            }
            Value::Null
        }
        "throw" => return Err(Error::new(text(a))),
        "fatal" => return Err(Error::fatal(text(a))),
        "retry" => return Err(Error::retry(ms(a))),
        "later" => return Err(Error::retry_later(ms(a))),
        "once" if std::fs::File::create_new(format!("once-{}", text(a))).is_ok() => {
            run(task, b).await?
        }
        "once" => Value::Null,
        "log" => log_to_task(log::Level::Warn, text(a)).into(),
        "deep" => (0..a.as_u64().unwrap()).fold(json!(0), |inner, _| json!([inner])),
        "value" => a.clone(),
        "badValue" => Box::pin(bad_values::execute(task, text(a), text(b))).await?,
        "large" => "x".repeat(a.as_u64().unwrap() as usize).into(),
        "note" => note(task, text(a)).into(),
        "pause" => sleep(ms(a)).await.into(),
        "block" => std::thread::sleep(ms(a)).into(),
        "trace" => opentelemetry::Context::current()
            .span()
            .span_context()
            .trace_id()
            .to_string()
            .into(),
        name @ ("files" | "read" | "readAll" | "file" | "handOn" | "fileUrl" | "attachments") => {
            Box::pin(files::execute(task, name, [a, b])).await?
        }
        other => Box::pin(long_running::execute(task, other, [a, b, c])).await?,
    })
}

async fn request(muster: &Client, task: &mut TaskHandle, instruction: &Value) -> Result<Value> {
    let [name, a, b, c] = [0, 1, 2, 3].map(|place| &instruction[place]);
    let conversation = || muster.conversation(text(a)).user(text(b));
    Ok(match text(name) {
        "submit" => {
            let fields = c.as_object().into_iter().flatten();
            let submission =
                fields.fold(
                    muster.submit(text(a), b),
                    |submission, (name, value)| match name.as_str() {
                        "conversation" => submission.conversation(text(value)),
                        "user" => submission.user(text(value)),
                        _ => submission.field(name, value.clone()),
                    },
                );
            *task = submission.await?;
            json!(task.id)
        }
        "task" => {
            *task = muster.task(text(a));
            Value::Null
        }
        "text" => {
            let mut stream = task.text_stream();
            let mut all = String::new();
            while let Some(piece) = stream.next().await? {
                println!("{}", json!({ "task": task.id, "note": "read" }));
                all += &piece;
            }
            all.into()
        }
        "parts" => {
            let mut parts = task.parts();
            let mut types = Vec::new();
            while let Some(part) = parts.next().await? {
                println!("{}", json!({ "task": task.id, "note": "read" }));
                types.push(part["type"].clone());
            }
            types.into()
        }
        "question" => loop {
            if let Some(question) = task.questions().await?.first() {
                break question["prompt"].clone();
            }
            sleep(Duration::from_millis(50)).await;
        },
        "setBudget" => task.set_budget(a.clone()).await?.into(),
        "treeUsage" => task.usage().await?["tree"].take(),
        "get" => task.get().await?,
        "latest" => {
            *task = task.latest().await?;
            json!(task.id)
        }
        "existed" => task.existed.into(),
        "result" => task.result().await?,
        "answer" => task.answer(text(a), b).await?.into(),
        "send" => task.send(text(a)).await?.into(),
        "event" => task.notify_with_key(text(a), b, text(c)).await?.into(),
        "notify" => muster
            .notify_with_key(a.clone(), text(b), c, text(&instruction[4]))
            .await?
            .into(),
        "cancel" => task.cancel().await?.into(),
        "retry" => {
            *task = task.retry_from(a.clone()).await?;
            json!(task.id)
        }
        "steps" => task
            .steps()
            .await?
            .iter()
            .map(|step| format!("{} {}", text(&step["name"]), text(&step["status"])))
            .collect(),
        "history" => shown(&conversation().history().await?)["texts"].take(),
        "lists" => shown(&conversation().history().await?),
        "instruct" => {
            *task = conversation()
                .instruct(c)
                .field("options", instruction[4].clone())
                .await?;
            Value::Null
        }
        "stop" => conversation().stop().await?.into(),
        "delete" => conversation().delete().await?.into(),
        "discover" => muster
            .discover(text(a))
            .await?
            .iter()
            .map(|agent| agent["online"].clone())
            .collect(),
        "token" => muster
            .user_token_with(text(a), &[text(b)], c.clone(), Duration::from_secs(600))
            .await?
            .into(),
        other => return control(muster, other, [a, b, c]).await,
    })
}

async fn control(muster: &Client, name: &str, [a, b, c]: [&Value; 3]) -> Result<Value> {
    Ok(match name {
        "taggedToken" => {
            let lifetime = Duration::from_secs(600);
            muster
                .user_token_with_tags(text(a), &[text(b)], Value::Null, c.clone(), lifetime)
                .await?
                .into()
        }
        "tasks" => {
            let tasks = muster
                .tasks(a.clone(), b.as_u64().unwrap() as usize)
                .await?;
            tasks
                .iter()
                .map(|task| task["input"]["n"].clone())
                .collect()
        }
        "openQuestions" => json!(muster.questions(a.clone()).await?),
        "rename" => muster
            .conversation(text(a))
            .user(text(b))
            .rename(text(c))
            .await?
            .into(),
        "titles" => {
            let conversations = muster.conversations(a.as_str(), b.as_str(), 100).await?;
            conversations
                .iter()
                .map(|conversation| conversation["title"].clone())
                .collect()
        }
        "bulk" => {
            let mut request = b.clone();
            request["action"] = a.clone();
            request["dry_run"] = c.clone();
            let result = muster.bulk(request, |_| ()).await?;
            json!([result.matching, result.done])
        }
        "rule" => muster.rule(text(a), b.clone()).await?["every_ms"].take(),
        "usage" => muster.usage(a.clone()).await?.into(),
        "rules" => muster
            .rules()
            .await?
            .iter()
            .map(|rule| rule["name"].clone())
            .collect(),
        "deleteRule" => muster.delete_rule(text(a)).await?.into(),
        "upload" | "read" | "download" | "fileUrl" | "attach" => {
            Box::pin(files::request(muster, name, [a, b, c])).await?
        }
        other => Box::pin(schedules::request(muster, other, [a, b, c])).await?,
    })
}

async fn recent(task: &Task, bound: &Value) -> Result<History> {
    match bound.as_u64() {
        Some(last) => task.history_last(last as u32).await,
        None => task.history_after(bound.as_str()).await,
    }
}

async fn read_key() -> Result<String> {
    Ok(std::fs::read_to_string(
        std::env::var_os("KEY_FILE").unwrap(),
    )?)
}

fn failure(error: &Error) -> Value {
    let mut shown = json!({ "error": error.code() });
    if std::env::var_os("SHOW_MESSAGES").is_some() {
        shown["message"] = error.to_string().into();
    }
    shown
}

// One thread, which a handler that blocks takes whole.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    if std::env::args().nth(1).unwrap() == "fleet" {
        return fleet::main().await;
    }
    if std::env::args().nth(1).unwrap() == "traders" {
        return traders::main().await;
    }
    if std::env::args().nth(1).unwrap() == "saga" {
        return saga::main().await;
    }

    let settings: Value = std::env::args().nth(1).unwrap().parse()?;
    let url = muster_agents::settings::url()?;
    let has_key_fn = std::env::var_os("KEY_FILE").is_some();
    if settings.is_array() {
        log::set_logger(&WarningLogger).unwrap();
        log::set_max_level(log::LevelFilter::Warn);
        let muster = if has_key_fn {
            Client::with_key_fn(&url, read_key)
        } else {
            Client::from_env()
        }?;
        let mut task = muster.task("none");
        for instruction in list(&settings) {
            let result = Box::pin(request(&muster, &mut task, instruction)).await;
            println!(
                "{}",
                json!({ "result": result.unwrap_or_else(|error| failure(&error)) })
            );
        }

        return Ok(());
    }

    let number = |value: &Value| value.as_u64().unwrap() as u32;
    let options = HandlerOptions::slots(number(&settings["slots"]) as usize);
    let options = settings
        .as_object()
        .unwrap()
        .iter()
        .fold(options, |options, (name, value)| match name.as_str() {
            "version" => options.version(number(value)),
            "continues" => options.continues(&list(value).iter().map(number).collect::<Vec<_>>()),
            "timeoutMs" => options.timeout(ms(value)),
            "sticky" if value == true => options.sticky(),
            "stickyMs" => options.sticky_for(ms(value)),
            _ => options,
        });

    let worker = if has_key_fn {
        Worker::with_key_fn(&url, read_key)
    } else {
        Worker::from_env()
    }?;
    let worker = if settings["typed"] == true {
        typed::add_handlers(worker)
    } else {
        worker
    };

    let worker = if settings["probe"] == true {
        worker.task("probe", 1, async |_| Ok(()))
    } else {
        worker
    };
    let worker = if settings["sells"].is_null() {
        worker
    } else {
        dealings::add_handlers(worker, &settings)
    };

    let shared_settings = Arc::new(settings.clone());
    long_running::configure(worker, &settings)
        .drain_timeout(ms(&settings["drainMs"]))
        .task_with(text(&settings["capability"]), options, move |task| {
            handle(task, Arc::clone(&shared_settings))
        })
        .run()
        .await
}
