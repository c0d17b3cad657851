//! `muster task watch`: follows a task's event stream across reconnects. The task's output goes to
//! standard output, and status messages go to standard error, so a redirect captures exactly what
//! the worker wrote.

use std::fs::File;
use std::io::{IsTerminal, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::time::Duration;

use muster_agents::http_client::HttpClient;
use muster_agents::sse::Event;
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::generation::split_event_id;
use muster_protocol::wire::topic::event::{
    STREAM_CHUNK, STREAM_DONE, STREAM_ERROR, STREAM_RESTART,
};
use serde_json::json;

use crate::cli::common::output;
use crate::cli::{RunError, wait_for_shutdown_signal};

/// The command gives up after this many reconnects in a row. Because of the delays between them,
/// that takes at least five minutes.
const RECONNECTS_MAX: u32 = 70;
const BACKOFF_STEP: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// Prints a task's output. If the task is tried again, the new attempt replaces the earlier output.
/// The printer then removes the earlier output if it can, for example by truncating the output
/// file.
pub(crate) struct StreamPrinter {
    json: bool,
    is_terminal: bool,
    has_written: bool,
    /// Whether the output ends in the middle of a line.
    is_mid_line: bool,
    /// The stream's latest sequence number at the time of connecting.
    joined_seq: u64,
    /// Whether some of the current attempt's output had expired before it could be printed.
    has_gap: bool,
    /// Output that has not been written yet. When the command connects, the stream may already
    /// contain a retry of the task, which makes the text before the retry invalid. Text that has
    /// gone into a pipe cannot be taken back. So if standard output is redirected, the text waits
    /// here until the command has caught up to `joined_seq`.
    buffer: String,
    /// Standard output, if it is a regular file, and the file's length before this command started.
    file: Option<(File, u64)>,
}

fn output_file() -> Option<(File, u64)> {
    let file = File::from(std::io::stdout().as_fd().try_clone_to_owned().ok()?);
    let length = file
        .metadata()
        .ok()
        .filter(std::fs::Metadata::is_file)?
        .len();
    Some((file, length))
}

/// Whether a file or a program receives standard output. A terminal and `/dev/null` keep nothing.
fn is_output_captured() -> bool {
    let descriptor = std::io::stdout().as_fd().try_clone_to_owned();
    let metadata = descriptor.and_then(|descriptor| File::from(descriptor).metadata());
    metadata.is_ok_and(|metadata| !metadata.file_type().is_char_device())
}

/// Validates the value of `--after`, which is a sequence number or an event id.
pub(crate) fn parse_position(text: &str) -> Result<String, &'static str> {
    match split_event_id(text).0.parse::<u64>() {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err("must be a sequence number, which is a whole number of 0 or more"),
    }
}

pub(crate) async fn run(
    client: &HttpClient,
    task_id: TaskId,
    mut position: String,
    json: bool,
) -> Result<(), RunError> {
    let mut printer = StreamPrinter::new(json);
    let result = tokio::select! {
        result = Box::pin(follow(client, task_id, &mut position, &mut printer)) => Some(result),
        () = wait_for_shutdown_signal() => None,
    };
    printer.flush();
    printer.end_line();
    if json && (printer.has_written || result.is_none()) {
        output::write_to_stdout(if printer.has_written { "\n]\n" } else { "[]\n" });
    }

    result.unwrap_or_else(|| {
        Err(format!(
            "stopped watching the task. To resume the output where it stopped, run the command again with \
         --after {position}"
        )
        .into())
    })
}

async fn follow(
    client: &HttpClient,
    task_id: TaskId,
    position: &mut String,
    printer: &mut StreamPrinter,
) -> Result<(), RunError> {
    let path = format!("/api/v1/tasks/{task_id}/stream");
    let is_resumed = position.as_str() != "0";
    let mut failures = 0;
    while failures < RECONNECTS_MAX {
        match client.events(&path, position).await {
            Ok(mut events) => {
                while let Some(event) = events
                    .next()
                    .await
                    .filter(|event| event.name != "stream.interrupted")
                {
                    failures = 0;
                    if !printer.print_event(&event) {
                        return Ok(());
                    }
                    if event.name == STREAM_DONE {
                        return printer.require_whole_output();
                    }

                    if event.name == STREAM_ERROR {
                        let error = &event.data["error"];
                        let message = error.get("message").filter(|message| message.is_string());
                        let reason = output::format_value(message.unwrap_or(error));
                        return Err(format!("the task did not complete: {reason}").into());
                    }

                    if event.name == STREAM_RESTART && event.data["restored"] == true {
                        *position = "0".to_owned();
                        // The server's data was restored from a backup, so the task's output may
                        // have changed. If the user passed `--after`, an earlier run of this
                        // command already printed the start of the output. That text may now be
                        // wrong, and this run cannot remove it.
                        if is_resumed {
                            return Err(
                                "the store was restored from a backup, so the task's output may have \
                                 changed. Discard the earlier output. Then watch again with --after 0"
                                    .into(),
                            );
                        }
                    }

                    // A restart event means that the task is being tried again, so the output so
                    // far must be discarded. That is impossible if the output has gone into a pipe,
                    // or if an earlier run of this command printed it. The command then fails, so
                    // that the reader does not get the old and the new text with nothing to
                    // separate them.
                    let would_mix_attempts = is_resumed && !printer.shows_restarts();
                    if event.name == STREAM_RESTART
                        && (!printer.discard_output() || would_mix_attempts)
                    {
                        return Err(
                            "the task started over. Discard the text printed so far. To get the new \
                             output, run the command again with --after 0"
                                .into(),
                        );
                    }

                    if let Some(id) = event.id {
                        *position = id;
                    }
                }
            }
            // Retry only when reconnecting. If the very first connection fails, the address is
            // probably wrong, so that error is reported immediately.
            Err(error) if failures > 0 && error.is_transient() => {}
            Err(error) => return Err(error.into()),
        }

        if failures == 0 {
            printer.print_status("Connection lost; reconnecting.");
        }

        failures += 1;
        tokio::time::sleep(BACKOFF_MAX.min(BACKOFF_STEP * failures)).await;
    }

    Err(format!(
        "the node is still unavailable. Wait until `muster ready` succeeds, then run this command again \
         with --after {position}"
    )
    .into())
}

impl StreamPrinter {
    pub fn new(json: bool) -> Self {
        Self {
            json,
            is_terminal: std::io::stdout().is_terminal(),
            has_written: false,
            is_mid_line: false,
            joined_seq: 0,
            has_gap: false,
            buffer: String::new(),
            file: output_file(),
        }
    }

    /// Buffers text until the next flush.
    pub fn add(&mut self, text: &str) {
        if self.is_terminal {
            self.buffer += &output::escape_for_terminal(text);
        } else {
            self.buffer += text;
        }
    }

    /// Prints one event of the stream. Returns false if standard output is closed.
    fn print_event(&mut self, Event { name, data, .. }: &Event) -> bool {
        if self.json {
            let separator = if std::mem::replace(&mut self.has_written, true) {
                ","
            } else {
                "["
            };
            let item = json!({ "event": name, "data": data });
            return output::write_to_stdout(&output::escape_for_terminal(&format!(
                "{separator}\n{item}"
            )));
        }

        if name == "stream.joined" {
            self.joined_seq = data["seq"].as_u64().unwrap_or_default();
            self.has_gap |= data["truncated"] == true;
        }

        match name.as_str() {
            STREAM_CHUNK => {
                self.add(&output::format_value(data.get("content").unwrap_or(data)));
                let is_catching_up = data["seq"]
                    .as_u64()
                    .is_some_and(|seq| seq < self.joined_seq);
                if is_catching_up && !self.is_terminal {
                    return true;
                }
                return self.flush();
            }
            "stream.joined" if data["truncated"] == true => {
                self.print_status("Earlier output is no longer stored.")
            }
            "stream.joined" if data["status"] == "pending" => self.print_status(
                "The task is pending. Run `muster task show` to see what it waits for.",
            ),
            STREAM_RESTART if self.is_terminal => {
                self.print_status("A new attempt starts over. Ignore the output above.")
            }
            STREAM_RESTART => self.print_status("A new attempt starts over."),
            "task.stalled" => self.print_status(
                "The provider is offline. Wait for it to reconnect, or run `muster task cancel`.",
            ),
            "task.resumed" => self.print_status("The provider is back online."),
            STREAM_DONE => self.print_status(&format!("Completed: {}", data["result"])),
            _ => {}
        }

        true
    }

    /// Writes the buffered output. Returns false if standard output is closed.
    pub fn flush(&mut self) -> bool {
        let text = std::mem::take(&mut self.buffer);
        if !text.is_empty() {
            self.has_written = true;
            self.is_mid_line = !text.ends_with('\n');
        }
        output::write_to_stdout(&text)
    }

    /// Fails if some output has expired, because a script would treat what it got as complete.
    fn require_whole_output(&self) -> Result<(), RunError> {
        if self.has_gap && is_output_captured() {
            let message = "the task has completed, but its output has expired. To get the task's result, run \
                 `muster task show`";
            return Err(message.into());
        }
        Ok(())
    }

    /// Whether a reader of the output can see where a new attempt begins.
    fn shows_restarts(&self) -> bool {
        self.json || self.is_terminal
    }

    /// Discards the output of earlier attempts, by truncating the output file if necessary. Returns
    /// false if that is impossible, for example because the output has gone into a pipe.
    pub fn discard_output(&mut self) -> bool {
        self.buffer.clear();
        self.has_gap = false;
        if self.shows_restarts() || !self.has_written {
            return true;
        }

        let Some((file, length)) = &mut self.file else {
            return false;
        };
        file.set_len(*length)
            .and_then(|()| file.seek(SeekFrom::Start(*length)))
            .is_ok()
    }

    pub fn print_status(&mut self, text: &str) {
        self.end_line();
        output::print_to_stderr(text);
    }

    pub fn end_line(&mut self) {
        if std::mem::take(&mut self.is_mid_line) {
            // The line feed goes to standard error, so that redirected output stays unchanged.
            output::print_to_stderr("");
        }
    }
}
