//! The demo's story: an answer streams, its worker is killed, another finishes it, and the user is asked for an
//! approval and for more budget.

use muster_agents::Client;
use muster_agents::client::TaskHandle;
use muster_agents::http_client::HttpClient;
use muster_platform::error::RunError;
use serde_json::{Value, json};

use super::answers::Answers;
use super::worker::{BUDGET, CAPABILITY, Process, WORD_OF_KILL};
use super::{STAYS, new_user, register, say, say_token};
use crate::cli::output::text;

const MESSAGE: &str = "My teapot arrived broken. Order 1042.";

pub async fn tell(admin: &HttpClient, operator: &str, exit: bool) -> Result<(), RunError> {
    let url = admin.url();
    let owner = admin.with_token(&new_user(admin, "demo").await?.1);
    let (_, shop_key) = register(&owner, "Shop", "shop", &[], true).await?;
    let (_, first_key) = register(&owner, "Worker A", "a", &[CAPABILITY], true).await?;
    let (_, second_key) = register(&owner, "Worker B", "b", &[CAPABILITY], true).await?;
    let mut first = Some(Process::start(url, &first_key)?);
    let mut second = None;

    say(&format!(
        "A customer writes: {MESSAGE}\nWorker A takes the task. Its answer is scripted; all else is real.\n"
    ));
    let task = Client::new(url, &shop_key)?
        .submit(CAPABILITY, MESSAGE)
        .conversation("help")
        .user("customer-7")
        .field("budget", json!({ "cost": BUDGET }))
        .field("if_spent", "ask")
        .await?;
    let mut parts = task.parts();
    let answers = if exit { Answers::AlwaysYes } else { Answers::from_stdin() };
    let stays = answers == Answers::Terminal;
    let mut asking = None;
    let ending = loop {
        let part = match Box::pin(parts.next()).await {
            Ok(Some(part)) => part,
            Ok(None) => break "* The task is complete, and nothing was lost.".to_owned(),
            // Denying more budget is one of the story's endings, and not a failure of the demo.
            Err(error) if !stays && error.code() != Some("budget_spent") => return Err(error.into()),
            // The user may have cancelled it in the console, and is still there.
            Err(error) => break format!("* The task has ended early: {error}"),
        };
        // Worker B starts after the first part, so that worker A gets the task.
        if second.is_none() {
            second = Some(Process::start(url, &second_key)?);
        }
        match part["type"].as_str().unwrap_or_default() {
            "text" => say_token(&text(&part["text"])),
            // An approval is shown as its question.
            "tool_call" if part["name"] != "approval" => say(&format!("[calls {}]", text(&part["name"]))),
            "restart" => say("* Worker B takes over after the last step. The tool is not called again."),
            "wait" => {
                let question = part["questions"][0].clone();
                asking = Some(tokio::spawn(Box::pin(ask(task.clone(), question, answers))));
            }
            "answer" => {
                // After an answer in the console, the terminal's next line is for the next question.
                asking.take().inspect(|asking| asking.abort());
                say("");
            }
            _ => {}
        }
        if let Some(killed) = first.take_if(|_| text(&part["text"]).contains(WORD_OF_KILL)) {
            say(&format!("\n\n* kill -9 {}: Worker A dies in the middle of a sentence.", killed.id()));
        }
    };
    say(&ending);
    if stays {
        say("In the console, open the task for its timeline, or chat in the playground.");
        say(&format!("Or in a terminal: muster top --url {url} --token {operator}\n{STAYS}"));
        std::future::pending::<()>().await;
    } else if !exit {
        say("The demo exits because its input is not a terminal. In a terminal, the node stays up.");
    }
    Ok(())
}

async fn ask(task: TaskHandle, question: Value, answers: Answers) -> Option<()> {
    // The worker's own question has no `task_id`.
    say(match question["task_id"] {
        Value::Null => "\n* The task now waits for you. Answer here or in the console.",
        _ => "* The first step has spent the task's budget, so Muster asks before the next step.",
    });
    let value = answers.ask(&question).await?;
    // The question may have been answered in the console.
    task.answer(&text(&question["id"]), value).await.ok()
}
