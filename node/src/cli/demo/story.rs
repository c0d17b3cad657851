//! The default demo. A Planner agent discovers a Writer agent and hires it. The demo kills the
//! Writer's worker process, and a second worker finishes the task. The user then approves the
//! result, and the Writer is paid exactly once. The printed lines report events that the node
//! really sent.
//!
//! The demo prints its narration by reading the output stream of the Planner's task. In that
//! stream, a `wait` part asks the user a question. A `restart` part says that the task is being run
//! again, and that the output after the sequence number `keep_seq` must be discarded.

use std::time::Duration;

use http::Method;
use muster_agents::Client;
use muster_agents::client::TaskHandle;
use muster_agents::http_client::HttpClient;
use muster_platform::error::RunError;
use muster_platform::system_clock;
use muster_protocol::base::text::hex;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::answers::AnswerSource;
use super::worker::{
    ARTICLE, LAST_WORD_OF_A, PLAN_CAPABILITY, PLANNER, WORKER_A, WORKER_B, WRITE_CAPABILITY,
    WorkerProcess,
};
use super::{KEEPS_RUNNING_MESSAGE, create_user, ledger, print_inline, print_line, register_agent};
use crate::cli::common::output::format_value;

const REQUEST: &str = "Write an article about the tides.";
const FUNDS: &str = "10";
const INDENT: &str = "     ";
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);
const START_POLLS_MAX: u32 = 600;

/// A registered agent, with the keys that its workers share.
struct StoryAgent {
    id: String,
    url: String,
    key: String,
    signing_key: String,
    client: Client,
}

impl StoryAgent {
    async fn new(owner: &HttpClient, name: &str, capabilities: &[&str]) -> Result<Self, RunError> {
        let (id, key) = Box::pin(register_agent(
            owner,
            name,
            &name.to_lowercase(),
            capabilities,
            true,
        ))
        .await?;
        let client = Client::new(owner.url(), &key)?;
        let signing_key = hex(&system_clock::environment().random::<32>());
        Ok(Self {
            id,
            url: owner.url().to_owned(),
            key,
            signing_key,
            client,
        })
    }

    fn start_worker(&self, name: &str) -> std::io::Result<WorkerProcess> {
        WorkerProcess::start(name, &self.url, &self.key, &self.signing_key)
    }
}

/// Prints the parts of the Planner's stream, and records what happened so that the outcome can be
/// checked.
struct Narrator {
    task: TaskHandle,
    answers: AnswerSource,
    planner: StoryAgent,
    writer: StoryAgent,
    /// The Writer's current worker process.
    worker: WorkerProcess,
    /// The background task that prompts the user for approval.
    approval_prompt: Option<JoinHandle<Option<()>>>,
    observed: ObservedEvents,
}

/// What the narrator has observed in the stream so far.
#[derive(Default)]
struct ObservedEvents {
    price: String,
    /// The id of the Writer's task.
    hired_task_id: String,
    /// The pieces of the article, with their sequence numbers. The first worker is killed in the
    /// middle of a sentence. When the second worker takes over, the pieces of that sentence are
    /// removed.
    pieces: Vec<(u64, String)>,
    was_killed: bool,
    was_taken_over: bool,
    was_rejected: bool,
}

impl ObservedEvents {
    fn article(&self) -> String {
        self.pieces
            .iter()
            .map(|(_, piece)| piece.as_str())
            .collect()
    }
}

/// Runs the demo. If the demo runs in a terminal and `exit` is not set, the function never returns,
/// so that the workers keep running.
pub async fn run(admin: &HttpClient, operator_token: &str, exit: bool) -> Result<(), RunError> {
    let publisher = admin.with_token(&create_user(admin, "Publisher").await?.1);
    let studio = admin.with_token(&create_user(admin, "Studio").await?.1);
    let user_client = StoryAgent::new(&publisher, "You", &[]).await?.client;
    let planner = StoryAgent::new(&publisher, "Planner", &[PLAN_CAPABILITY]).await?;
    let writer = StoryAgent::new(&studio, "Writer", &[WRITE_CAPABILITY]).await?;

    let deposit = json!({ "agent_id": planner.id, "amount": FUNDS });
    admin
        .send(Method::POST, "/api/v1/admin/ledger/credit", Some(&deposit))
        .await?;

    let _planner_worker = planner.start_worker(PLANNER)?;
    let worker = writer.start_worker(WORKER_A)?;
    wait_until_online(&user_client, PLAN_CAPABILITY).await?;
    wait_until_online(&user_client, WRITE_CAPABILITY).await?;

    print_line(&format!(
        "You ask the Planner, an agent with {FUNDS} USD, for an article about the tides."
    ));
    print_line("The article is scripted. The processes, signatures and ledger are real.");

    let task = user_client.submit(PLAN_CAPABILITY, REQUEST).await?;
    let answers = if exit {
        AnswerSource::AlwaysYes
    } else {
        AnswerSource::from_stdin()
    };

    let mut narrator = Narrator {
        task,
        answers,
        planner,
        writer,
        worker,
        approval_prompt: None,
        observed: ObservedEvents::default(),
    };
    Box::pin(narrator.follow_stream(admin)).await?;

    if answers == AnswerSource::Terminal {
        print_line(
            "The map shows who paid whom, and the console has each task's timeline. Or run:",
        );
        print_line(&format!(
            "{INDENT}muster top --url {} --token {operator_token}\n{KEEPS_RUNNING_MESSAGE}",
            admin.url()
        ));
        std::future::pending::<()>().await;
    } else if !exit {
        print_line("The demo exits because its input is not a terminal.");
    }
    Ok(())
}

async fn wait_until_online(client: &Client, capability: &str) -> Result<(), RunError> {
    for _ in 0..START_POLLS_MAX {
        if !client.agents(capability).online().await?.is_empty() {
            return Ok(());
        }
        sleep(START_POLL_INTERVAL).await;
    }
    Err(
        format!("the demo's worker for \"{capability}\" did not start. Look for its error above.")
            .into(),
    )
}

impl Narrator {
    async fn follow_stream(&mut self, admin: &HttpClient) -> Result<(), RunError> {
        let mut parts = self.task.parts();
        loop {
            match Box::pin(parts.next()).await {
                Ok(Some(part)) => Box::pin(self.show_part(&part)).await?,
                Ok(None) => break,
                // A rejection fails the task, but it is an expected outcome of the demo.
                Err(_) if self.observed.was_rejected => break,
                // The user may have cancelled the task in the console. The demo keeps running so
                // that they can look around.
                Err(error) if self.answers == AnswerSource::Terminal => {
                    print_line(&format!("\nThe task ended early: {error}"));
                    return Ok(());
                }
                Err(error) => return Err(error.into()),
            }
        }

        Box::pin(self.verify_and_print_outcome(admin)).await
    }

    async fn show_part(&mut self, part: &Value) -> Result<(), RunError> {
        match part["type"].as_str().unwrap_or_default() {
            "data" if part["name"] == "discovered" => {
                let name = format_value(&part["data"]["name"]);
                print_line(&format!(
                    "1. The Planner searches for an agent that can write, and discovers the {name}."
                ));
            }
            "data" if part["name"] == "negotiated" => {
                let [offered, asked, agreed] =
                    ["offered", "asked", "agreed"].map(|name| format_value(&part["data"][name]));
                print_line(&format!(
                    "2. The Planner offers {offered} USD and the Writer asks for {asked} USD. They agree on {agreed} USD."
                ));
                self.observed.price = agreed;
            }
            "task" if self.observed.hired_task_id.is_empty() => {
                self.observed.hired_task_id = format_value(&part["task_id"]);
                let escrow = Box::pin(self.planner.client.balance()).await?.escrow;
                print_line(&format!(
                    "3. The Planner hires the Writer, and Muster puts {escrow} USD in escrow."
                ));
                print_line("4. Worker A, a process of the Writer, streams the article:");
            }
            "text" => self.show_text(part)?,
            "restart" if self.observed.was_killed => self.show_takeover(part)?,
            "wait" if part["questions"][0].is_object() => {
                print_line("7. The task waits for your approval. Answer here or in the console.");
                let question = part["questions"][0].clone();
                self.approval_prompt = Some(tokio::spawn(Box::pin(prompt_and_submit_answer(
                    self.task.clone(),
                    question,
                    self.answers,
                ))));
            }
            "answer" => {
                // If the user answered in the console, the prompt in the terminal is still waiting
                // and must be stopped.
                if let Some(asking) = self.approval_prompt.take() {
                    asking.abort();
                }
                self.observed.was_rejected = part["value"] == false;
                print_line("");
            }
            _ => {}
        }

        Ok(())
    }

    fn show_text(&mut self, part: &Value) -> Result<(), RunError> {
        let piece = format_value(&part["text"]);
        let starts_new_line = self
            .observed
            .pieces
            .last()
            .is_none_or(|(_, last)| last.ends_with('\n'));
        if starts_new_line {
            print_inline(INDENT);
        }

        print_inline(&piece);
        let seq = part["seq"].as_u64().unwrap_or_default();
        self.observed.pieces.push((seq, piece));

        if !self.observed.was_killed && self.observed.article().ends_with(LAST_WORD_OF_A) {
            let pid = self.worker.id();
            // This assignment drops worker A, which kills it.
            self.worker = self.writer.start_worker(WORKER_B)?;
            self.observed.was_killed = true;
            print_line(&format!(
                "\n5. The demo kills worker A in the middle of a sentence (kill -9 {pid})."
            ));
        }

        Ok(())
    }

    fn show_takeover(&mut self, restart: &Value) -> Result<(), RunError> {
        let keep_seq = restart["keep_seq"].as_u64().unwrap_or_default();
        self.observed.pieces.retain(|(seq, _)| *seq <= keep_seq);

        let remaining_text = self.observed.article();
        if remaining_text != ARTICLE[0] {
            return Err(format!(
                "the demo expected the stream to keep the article's first sentence after worker A was \
                 killed. Instead, the stream contains {remaining_text:?}"
            )
            .into());
        }

        self.observed.was_taken_over = true;
        print_line("6. Worker B takes over, and repeats only the unfinished sentence:");
        Ok(())
    }

    async fn verify_and_print_outcome(&self, admin: &HttpClient) -> Result<(), RunError> {
        let article = self.observed.article();
        if !self.observed.was_taken_over || article != ARTICLE.concat() {
            return Err(format!(
                "the demo expected worker B to finish the article, but received {article:?}"
            )
            .into());
        }

        let (payee, outcome_message) = if self.observed.was_rejected {
            (
                "Planner",
                "8. You rejected the article. The ledger shows that the Planner was refunded:",
            )
        } else {
            (
                "Writer",
                "8. The task is complete. The ledger shows that the Writer was paid once:",
            )
        };

        let transfers = Box::pin(ledger::verified_transfers(
            admin,
            &self.observed.hired_task_id,
            &self.observed.price,
            payee,
        ))
        .await?;

        print_line(outcome_message);
        for transfer in transfers {
            print_line(&format!("{INDENT}{transfer}"));
        }

        let planner_balance = Box::pin(self.planner.client.balance()).await?.available;
        let writer_balance = Box::pin(self.writer.client.balance()).await?.available;
        print_line(&format!(
            "   The Planner now has {planner_balance} USD, and the Writer has {writer_balance} USD."
        ));
        Ok(())
    }
}

async fn prompt_and_submit_answer(
    task: TaskHandle,
    question: Value,
    answers: AnswerSource,
) -> Option<()> {
    let value = answers.ask(&question).await?;
    // An error is ignored, because the user may already have answered in the console.
    task.answer(&format_value(&question["id"]), value)
        .await
        .ok()
}
