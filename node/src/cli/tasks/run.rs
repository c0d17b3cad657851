//! `muster run`: submits a task, prints its output as it arrives, and asks the task's questions in
//! the terminal.
//!
//! Some parts of the task's output are not text. A `wait` part asks questions, and an `answer` part
//! reports an answer. A `restart` part says that the task is being tried again, and that earlier
//! output is no longer valid. A part with a `parent` field comes from delegated work, such as a
//! sub-agent, and is not printed.

use std::collections::VecDeque;
use std::io::{BufRead, IsTerminal};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use futures_util::{StreamExt, stream};
use muster_agents::client::{File, TaskHandle, Upload};
use muster_agents::{Client, settings};
use muster_protocol::base::charset;
use serde_json::Value;
use tokio::sync::mpsc;

use super::run_files;
use super::task_report::warning_line;
use super::watch::StreamPrinter;
use crate::cli::common::output::format_value;
use crate::cli::common::{input, output};
use crate::cli::{RunError, wait_for_shutdown_signal};
use crate::typed_answer::read_answer;

/// The command exits without the task's warnings if reading them takes longer than this.
const WARNINGS_TIMEOUT: Duration = Duration::from_secs(3);
const CANCEL_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Args)]
pub(crate) struct RunArguments {
    /// The capability to submit the task to.
    target: String,
    /// The task's input text. Use `-` for standard input.
    #[arg(required = true, allow_negative_numbers = true)]
    text: Vec<String>,
    /// Read the input as JSON instead of text.
    #[arg(long)]
    json: bool,
    /// Submit the task as a turn of this conversation.
    #[arg(long, short, value_name = "NAME")]
    conversation: Option<String>,
    /// Attach this file. You can repeat this flag.
    #[arg(long = "file", short, value_name = "PATH")]
    files: Vec<PathBuf>,
    /// Save the files that the task produces in this folder. By default, the command prints their URLs.
    #[arg(long, value_name = "FOLDER")]
    save_to: Option<PathBuf>,
    /// The end user that the task belongs to.
    #[arg(long)]
    user: Option<String>,
    /// The URL of the node. Default: MUSTER_URL from the environment or from ./.env.
    #[arg(long)]
    url: Option<String>,
}

pub(crate) async fn run(
    RunArguments {
        target,
        text,
        json,
        conversation,
        files,
        save_to,
        user,
        url,
    }: RunArguments,
) -> Result<(), RunError> {
    let client = Client::new(
        &url.map_or_else(settings::url, Ok)?,
        &settings::key("MUSTER_CLIENT_KEY")?,
    )?;
    let text = input::text_or_stdin(&text.join(" "))?;
    let task_input = if json {
        input::parse_json(&text).map_err(|error| format!("the input is not valid JSON: {error}"))?
    } else {
        Value::from(text)
    };

    let mut submission = client
        .submit(&target, task_input)
        .field("external_client", user);
    for path in files {
        submission = submission.file(&Box::pin(client.upload(Upload::path(path))).await?);
    }

    if let Some(name) = &conversation {
        submission = submission.conversation(name);
    }

    let task = submission.await?;
    let mut reader = TaskFollower {
        task,
        printer: StreamPrinter::new(false),
        texts: Vec::new(),
        files: Vec::new(),
        questions: VecDeque::new(),
    };

    // If the task is held or no worker may claim it, the library prints the reason while `follow` waits.
    let result = tokio::select! {
        result = Box::pin(reader.follow()) => Some(result),
        () = wait_for_shutdown_signal() => None,
    };
    reader.printer.end_line();

    if let Some(result) = result {
        Box::pin(print_warnings(&reader.task)).await;
        result?;

        // Standard output holds only the task's response. Without any text, that is the files.
        let has_text = !reader.texts.is_empty();
        for (_, file) in std::mem::take(&mut reader.files) {
            let line = run_files::save_or_link(&client, &file, save_to.as_deref()).await?;
            if has_text {
                output::print_to_stderr(&line);
            } else {
                reader.print(0, format!("{line}\n"))?;
            }
        }
        return Ok(());
    }

    let cancelled = tokio::time::timeout(CANCEL_TIMEOUT, reader.task.cancel()).await;
    let outcome = if matches!(cancelled, Ok(Ok(()))) {
        "was cancelled"
    } else {
        "could not be cancelled"
    };
    Err(format!("task {} {outcome}", reader.task.id).into())
}

/// Prints the warnings of a task that has ended.
async fn print_warnings(task: &TaskHandle) {
    let Ok(Ok(view)) = tokio::time::timeout(WARNINGS_TIMEOUT, task.get()).await else {
        return;
    };
    for warning in view["warnings"].as_array().into_iter().flatten() {
        output::print_to_stderr(&format!("Warning: {}", warning_line(warning)));
    }
}

/// Follows a task's stream: prints its text, collects its files and asks its questions.
struct TaskFollower {
    task: TaskHandle,
    printer: StreamPrinter,
    /// The pieces of text printed so far, with their sequence numbers. If the task is tried again,
    /// the most recent pieces may become invalid. The command then discards the printed output, and
    /// uses this list to print the valid pieces again.
    texts: Vec<(u64, String)>,
    /// The files that the task has produced, with their sequence numbers.
    files: Vec<(u64, File)>,
    /// The unanswered questions. The user is being prompted for the first one.
    questions: VecDeque<Value>,
}

impl TaskFollower {
    async fn follow(&mut self) -> Result<(), RunError> {
        let mut parts = Box::pin(stream::try_unfold(self.task.parts(), async |mut parts| {
            parts
                .next()
                .await
                .map(|part| part.map(|part| (part, parts)))
        }));

        // A background job is suspended as soon as it reads from the terminal. So standard input is
        // not read until the task asks its first question.
        let mut lines = None;
        let mut has_input = true;
        loop {
            let line = async { lines.get_or_insert_with(read_stdin_lines).recv().await };
            tokio::select! {
                part = parts.next() => match part {
                    Some(Ok(part)) => self.handle_part(&part)?,
                    Some(Err(error)) => return Err(format!("the task did not complete: {error}").into()),
                    None => return self.show_result().await,
                },
                line = line, if has_input && !self.questions.is_empty() => match line {
                    Some(line) => self.submit_answer(line.trim()).await?,
                    None => {
                        has_input = false;
                        let id = &self.task.id;
                        self.printer.print_status(&format!("Standard input has ended, but task {id} still waits for an answer. You can \
                             answer in the console."));
                    }
                },
            }
        }
    }

    fn handle_part(&mut self, part: &Value) -> Result<(), RunError> {
        match part["type"].as_str().unwrap_or_default() {
            "text" if part["parent"].is_null() => self.print(
                part["seq"].as_u64().unwrap_or_default(),
                format_value(&part["text"]),
            )?,
            "file" if part["parent"].is_null() => self.files.push((
                part["seq"].as_u64().unwrap_or_default(),
                serde_json::from_value(part.clone())?,
            )),
            "restart" => self.restart(part["keep_seq"].as_u64().unwrap_or_default())?,
            "wait" => {
                let is_asking = !self.questions.is_empty();
                self.questions
                    .extend(part["questions"].as_array().into_iter().flatten().cloned());
                if !is_asking {
                    self.prompt_next_question();
                }
            }
            "answer" => {
                let was_being_asked = self
                    .questions
                    .front()
                    .is_some_and(|question| question["id"] == part["question"]);
                self.questions
                    .retain(|question| question["id"] != part["question"]);
                if was_being_asked {
                    self.printer
                        .print_status("The question was answered elsewhere.");
                    self.prompt_next_question();
                }
            }
            _ => {}
        }

        Ok(())
    }

    fn print(&mut self, seq: u64, text: String) -> Result<(), RunError> {
        self.printer.add(&text);
        self.texts.push((seq, text));
        if self.printer.flush() {
            Ok(())
        } else {
            Err("cannot print the task's output, because standard output is closed".into())
        }
    }

    /// Discards the output after `keep_seq`, because a new attempt of the task replaces it.
    fn restart(&mut self, keep_seq: u64) -> Result<(), RunError> {
        self.files.retain(|(seq, _)| *seq <= keep_seq);
        if self.texts.last().is_none_or(|(seq, _)| *seq <= keep_seq) {
            return Ok(());
        }

        self.printer
            .print_status("A new attempt starts over. Ignore the output so far.");
        if !self.printer.discard_output() {
            return Err(format!(
                "the task restarted its output. Discard the text printed so far. To get the new output, run \
                 `muster task watch {}`",
                self.task.id
            )
            .into());
        }

        for (seq, text) in std::mem::take(&mut self.texts) {
            if seq <= keep_seq {
                self.print(seq, text)?;
            }
        }
        Ok(())
    }

    async fn show_result(&mut self) -> Result<(), RunError> {
        match self.task.result().await? {
            Value::Null => {}
            result if self.texts.is_empty() => self.print(0, format!("{result:#}\n"))?,
            // A string result is not shown, because it usually repeats the streamed text.
            result if !result.is_string() && std::io::stderr().is_terminal() => {
                self.printer.print_status(&format!("Result: {result}"))
            }
            _ => {}
        }
        Ok(())
    }

    fn prompt_next_question(&mut self) {
        let Some(question) = self.questions.front() else {
            return;
        };

        let prompt = format_value(question.get("prompt").unwrap_or(&question["id"]));
        let format_hint = match question.get("schema") {
            _ if question["kind"] == "approval" => " [y/n]".to_owned(),
            Some(schema) => format!(" {schema}"),
            None => String::new(),
        };

        let default = question
            .get("default")
            .map(|default| format!(" (default: {default})"))
            .unwrap_or_default();
        self.printer
            .print_status(&format!("? {prompt}{format_hint}{default}"));
    }

    async fn submit_answer(&mut self, line: &str) -> Result<(), RunError> {
        if let Some(question) = self.questions.front()
            && let Some(value) = read_answer(question, line)
        {
            match self
                .task
                .answer(&format_value(&question["id"]), value)
                .await
            {
                // Someone else has answered, or the task has ended. The next event on the stream
                // reports that, so the error needs no message.
                Err(error)
                    if matches!(error.code(), Some("already_answered" | "task_not_active")) =>
                {
                    return Ok(());
                }
                result => result?,
            }
            self.questions.pop_front();
        }

        self.prompt_next_question();
        Ok(())
    }
}

/// Returns a channel with the lines of standard input. The lines are read on a thread outside the
/// Tokio runtime. Otherwise the runtime could not shut down while a read is waiting for input.
pub(crate) fn read_stdin_lines() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut raw_lines = std::io::stdin().lock().split(b'\n').map_while(Result::ok);
        raw_lines
            .try_for_each(|line| sender.blocking_send(charset::decode(&line, None).into_owned()))
    });
    lines
}
