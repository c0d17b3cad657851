//! The demo's workers. Each worker is a separate process, so that the demo can really kill one.
//!
//! The Planner is an agent that buys an article from the Writer, another agent.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use muster_agents::worker::{HandlerOptions, Task};
use muster_agents::{Error, Worker};
use muster_platform::error::RunError;
use serde_json::{Value, json};
use tokio::sync::oneshot;

/// The name of the Planner's only worker. The other two workers belong to the Writer.
pub const PLANNER: &str = "planner";
pub const WORKER_A: &str = "worker A";
pub const WORKER_B: &str = "worker B";
pub const PLAN_CAPABILITY: &str = "plan";
pub const WRITE_CAPABILITY: &str = "write";
/// The Writer streams each sentence in a separate step.
pub const ARTICLE: [&str; 2] = [
    "The Moon's gravity stretches the oceans into two bulges.\n",
    "The Earth turns through both, so most coasts get two high tides a day.\n",
];
/// Worker A stops writing after this word of the second sentence, and waits to be killed. Otherwise
/// it might finish the article before the demo manages to kill it, especially on a slow machine.
pub const LAST_WORD_OF_A: &str = "most ";
const OFFER: &str = "2";
const WORD_INTERVAL: Duration = Duration::from_millis(110);

/// A worker process, which is killed with SIGKILL when this value is dropped.
pub struct WorkerProcess(Child);

impl WorkerProcess {
    pub fn start(name: &str, url: &str, key: &str, signing_key: &str) -> std::io::Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["demo", "--worker", name]);
        command
            .env("MUSTER_URL", url)
            .env("MUSTER_KEY", key)
            .env("MUSTER_SIGNING_KEY", signing_key);

        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .map(Self)
    }

    pub fn id(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for WorkerProcess {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Serves tasks until the demo exits, which closes this process's standard input.
pub async fn run(name: &str) -> Result<(), RunError> {
    let (stdin_closed_sender, stdin_closed) = oneshot::channel();
    std::thread::spawn(move || stdin_closed_sender.send(std::io::read_to_string(std::io::stdin())));

    let worker = Worker::from_env()?.name(name).log(|_| ());
    let worker = if name == PLANNER {
        worker.task(PLAN_CAPABILITY, 4, |task| Box::pin(plan(task)))
    } else {
        let stalls = name == WORKER_A;
        // Run up to 4 tasks at once, ask for 4 USD, and accept no less than 2.50 in a negotiation.
        let options = HandlerOptions::slots(4).price("4").floor("2.50");
        worker.task_with(WRITE_CAPABILITY, options, move |task| {
            Box::pin(write(task, stalls))
        })
    };

    tokio::select! {
        result = Box::pin(worker.serve(std::future::pending())) => Ok(result?),
        _ = stdin_closed => Ok(()),
    }
}

/// The Planner's handler. It finds a writer, negotiates a price and hires the writer. It reports
/// its progress to the client by writing `data` items to the task's output stream.
async fn plan(task: Task) -> muster_agents::Result<Value> {
    let writers = task.discover(WRITE_CAPABILITY).online().await?;
    let Some(writer) = writers.first() else {
        return Err(Error::fatal(
            "the demo cannot hire its Writer agent, because that agent is not online",
        ));
    };

    task.part(json!({ "type": "data", "name": "discovered", "data": { "name": writer.name } }))
        .await?;
    let deal = task.negotiate(writer, OFFER).limit("3").await?;
    let prices = json!({ "asked": writer.base_price, "offered": OFFER, "agreed": deal.amount });
    task.part(json!({ "type": "data", "name": "negotiated", "data": prices }))
        .await?;
    // Give the Writer a task at the agreed price, and pass its output on as this task's output.
    task.call_to(&deal, task.text()).stream().await
}

/// The Writer's handler. If the task completes, the Writer is paid. If it fails, the Planner is
/// refunded.
async fn write(task: Task, stalls: bool) -> muster_agents::Result {
    task.step("first sentence", async || {
        stream_words(&task, ARTICLE[0], false).await
    })
    .await?;
    task.step("second sentence", async || {
        stream_words(&task, ARTICLE[1], stalls).await
    })
    .await?;

    let prompt = format!(
        "Accept the article and pay {} USD?",
        task.price().unwrap_or("0")
    );
    if task.approve(&prompt).await? {
        Ok(())
    } else {
        Err(Error::fatal("the article was rejected"))
    }
}

/// Writes the text at the pace of a language model.
async fn stream_words(task: &Task, text: &str, stalls: bool) -> muster_agents::Result {
    for word in text.split_inclusive(' ') {
        task.write(word).await?;
        if stalls && word == LAST_WORD_OF_A {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(WORD_INTERVAL).await;
    }
    Ok(())
}
