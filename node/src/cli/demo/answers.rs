//! Reads the answers to the demo's questions from a terminal or a pipe. If a pipe provides no
//! answer, the demo answers yes.

use std::io::IsTerminal;
use std::sync::LazyLock;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;

use super::{print_inline, print_line};
use crate::cli::common::output::format_value;
use crate::cli::tasks::run::read_stdin_lines;
use crate::typed_answer::read_answer;

/// How long to wait for an answer from a pipe. In a CI job, the pipe may stay open and never
/// deliver any data, so the demo would hang without a timeout.
const PIPE_TIMEOUT: Duration = Duration::from_secs(5);

/// The lines of standard input. Reading starts when the first question is asked.
static STDIN_LINES: LazyLock<Mutex<mpsc::Receiver<String>>> =
    LazyLock::new(|| Mutex::new(read_stdin_lines()));

/// Where the answers to the demo's questions come from.
#[derive(Clone, Copy, PartialEq)]
pub enum AnswerSource {
    AlwaysYes,
    Terminal,
    /// Any other standard input, including a file and `/dev/null`.
    Piped,
}

impl AnswerSource {
    pub fn from_stdin() -> Self {
        if std::io::stdin().is_terminal() {
            Self::Terminal
        } else {
            Self::Piped
        }
    }

    /// Asks a question and returns the answer. Returns `None` if the terminal's input has ended, in
    /// which case the user can still answer in the web console.
    pub async fn ask(self, question: &Value) -> Option<Value> {
        let prompt = format!("     {} [y/n] ", format_value(&question["prompt"]));
        match self {
            Self::AlwaysYes => print_line(&format!("{prompt}y")),
            Self::Terminal => return self.prompt_until_valid(question, &prompt).await,
            Self::Piped => {
                match timeout(PIPE_TIMEOUT, self.prompt_until_valid(question, &prompt)).await {
                    Ok(Some(value)) => return Some(value),
                    Ok(None) => print_line("y (the input has ended, so the demo answers yes)"),
                    Err(_) => print_line(&format!(
                        "y (no answer within {PIPE_TIMEOUT:?}, so the demo answers yes)"
                    )),
                }
            }
        }

        Some(true.into())
    }

    /// Prompts until a line is a valid answer. Returns `None` at the end of the input.
    async fn prompt_until_valid(self, question: &Value, prompt: &str) -> Option<Value> {
        let mut lines = STDIN_LINES.lock().await;
        loop {
            print_inline(prompt);
            let line = lines.recv().await?;
            // A terminal echoes the line itself.
            if self == Self::Piped {
                print_line(&line);
            }
            if let Some(value) = read_answer(question, line.trim()) {
                return Some(value);
            }
        }
    }
}
