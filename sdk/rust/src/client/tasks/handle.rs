//! The client's handle for a submitted task, and the readers of the task's output stream.
//!
//! When a task's handler runs again (a new *attempt*), the task's stream *restarts*. Readers must
//! then discard the chunks after a given sequence number (`keep_seq`), because the new attempt
//! writes that output again.

use std::collections::VecDeque;
use std::marker::PhantomData;
use std::sync::Arc;

use http::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::selection::event_request;
use super::warnings::{LoggedWarnings, QueueWatch, TaskCondition, TaskWarning};
use crate::client::transport::api::{Api, EventStream, random_key, task_path};
use crate::client::transport::responses::parse_id;
use crate::error::{Error, Result};
use crate::json::{into_record, take_field, view};
use crate::parts::{PartView, StreamEventData};
use crate::sse::Event;
use crate::typed_values::decode_output;

/// A sequence number that is higher than that of any chunk. A reader that resumes from this number
/// skips all chunks, and receives only the task's final event.
const AFTER_ALL_CHUNKS: u64 = (1 << 53) - 1;

/// A handle for reading and controlling a submitted task.
pub struct TaskHandle<Output = Value> {
    /// The id of the task.
    pub id: String,
    /// True if a task with the same idempotency `key` already existed. In that case, the handle
    /// refers to the existing task, and [`Self::latest`] finds its newest retry.
    pub existed: bool,
    pub(crate) api: Arc<Api>,
    logged_warnings: LoggedWarnings,
    output: PhantomData<fn() -> Output>,
}

impl<Output> TaskHandle<Output> {
    pub(crate) fn new(api: Arc<Api>, id: String, existed: bool) -> Self {
        Self {
            id,
            existed,
            api,
            logged_warnings: LoggedWarnings::default(),
            output: PhantomData,
        }
    }

    fn queue_watch(&self) -> QueueWatch {
        QueueWatch::new(self.api.clone(), &self.id, self.logged_warnings.clone())
    }
}

impl<Output> Clone for TaskHandle<Output> {
    fn clone(&self) -> Self {
        Self {
            id: self.id.clone(),
            api: self.api.clone(),
            logged_warnings: self.logged_warnings.clone(),
            ..*self
        }
    }
}

impl<Output: DeserializeOwned> TaskHandle<Output> {
    /// Streams the parts of the task's output from the beginning.
    #[must_use]
    pub fn parts(&self) -> Parts {
        Parts {
            events: EventStream::new(self.api.clone(), &self.id, 0),
            reader: PartReader::default(),
            queue_watch: self.queue_watch(),
        }
    }

    /// Streams the text of the answer from the beginning.
    #[must_use]
    pub fn text_stream(&self) -> TextStream {
        TextStream {
            parts: self.parts(),
            text_seq: 0,
        }
    }

    /// Waits for the task to end, and returns the handler's result. If the task fails, the error
    /// code is the `type` of the task's error.
    ///
    /// If the task is held, or no connected worker may take it, the client logs the reason and keeps
    /// waiting. The same applies while you read the task's stream.
    pub async fn result(&self) -> Result<Output> {
        let mut events = EventStream::new(self.api.clone(), &self.id, AFTER_ALL_CHUNKS);
        let mut queue_watch = self.queue_watch();
        loop {
            let Event { name, mut data, .. } = next_event(&mut events, &mut queue_watch).await?;
            match name.as_str() {
                "stream.done" => return decode_output(take_field(&mut data, "result")),
                "stream.error" => {
                    return Err(Error::from_task_error(
                        &view::<StreamEventData<'_>>(&data).error,
                    ));
                }
                _ => {}
            }
        }
    }

    /// Returns the current state of the task, in the same format as the items of
    /// [`Client::tasks`](crate::client::Client::tasks).
    pub async fn get(&self) -> Result<Value> {
        self.api.get(&task_path(&self.id, "")).await
    }

    /// Returns the task's warnings, oldest first. They include the reason why no worker takes a
    /// queued task, and any cleanup that has failed.
    pub async fn warnings(&self) -> Result<Vec<TaskWarning>> {
        Ok(into_record::<TaskCondition>(self.get().await?).warnings)
    }

    /// Returns a handle for the newest retry of the task, or for the task itself if it has no
    /// retry. This method never starts a retry.
    pub async fn latest(&self) -> Result<Self> {
        let task = self.get().await?;
        Ok(match task["latest_retry"].as_str() {
            Some(id) => Self::new(self.api.clone(), id.to_owned(), self.existed),
            None => self.clone(),
        })
    }

    /// Returns the unanswered questions of the task and its child tasks.
    pub async fn questions(&self) -> Result<Vec<Value>> {
        Ok(self.api.turn(&self.id).await?.questions)
    }

    /// Answers the question with this id.
    pub async fn answer(&self, id: &str, value: impl Serialize) -> Result {
        let answer = json!({ "question": id, "value": serde_json::to_value(value)? });
        self.post("/answers", json!({ "answers": [answer] })).await
    }

    /// Sends a steering message, which is additional user input for a running task. If the task has
    /// an open `ask` question, the text answers it instead. With several, the text is rejected.
    pub async fn send(&self, text: &str) -> Result {
        self.post(
            "/messages",
            json!({ "content": text, "idempotency_key": random_key() }),
        )
        .await
    }

    /// Sends an event to the task. Muster stores the event until the handler receives it.
    pub async fn notify(&self, name: &str, body: impl Serialize) -> Result {
        self.notify_with_key(name, body, "").await
    }

    /// Like [`Self::notify`], but safe to repeat. A task ignores an event if it already received an
    /// event with the same name and key.
    pub async fn notify_with_key(&self, name: &str, body: impl Serialize, key: &str) -> Result {
        let request = event_request(name, body, key)?;
        self.post("/events", request).await
    }

    /// Cancels the task and its unfinished child tasks.
    pub async fn cancel(&self) -> Result {
        self.post("/cancel", json!({ "idempotency_key": random_key() }))
            .await
    }

    /// Like [`Self::cancel`], but also cancels background tasks that a completed child task has
    /// left running.
    pub async fn cancel_with_descendants(&self) -> Result {
        self.post(
            "/cancel",
            json!({ "descendants": true, "idempotency_key": random_key() }),
        )
        .await
    }

    /// Retries a failed or cancelled task as a new task, which reuses the results of completed
    /// steps.
    pub async fn retry(&self) -> Result<Self> {
        self.retry_from(Value::Null).await
    }

    /// Like [`Self::retry`], but runs again from an earlier step. Pass the name or number of the
    /// step, or `"start"` to repeat all steps.
    pub async fn retry_from(&self, step: impl Into<Value>) -> Result<Self> {
        let body = json!({ "from": step.into(), "idempotency_key": random_key() });
        let task = self.api.post(&task_path(&self.id, "/retry"), &body).await?;
        let id = parse_id("the retried task", task)?;
        Ok(Self::new(self.api.clone(), id, false))
    }

    /// Returns the steps, questions, calls and sleeps that the task has recorded so far. Their
    /// results are not included.
    pub async fn steps(&self) -> Result<Vec<Value>> {
        self.api
            .list(&task_path(&self.id, "/steps?limit=100"))
            .await
    }

    /// Returns the task's usage as `{own, tree, steps, budget}`. The amounts are decimal strings.
    pub async fn usage(&self) -> Result<Value> {
        self.api.get(&task_path(&self.id, "/usage")).await
    }

    /// Sets new budget limits for the given meters, as in `json!({ "cost": "2.00" })`.
    pub async fn set_budget(&self, budget: Value) -> Result {
        self.api
            .request(
                Method::PUT,
                &task_path(&self.id, "/budget"),
                &json!({ "budget": budget }),
            )
            .await
            .map(drop)
    }

    async fn post(&self, action: &str, body: Value) -> Result {
        self.api
            .post(&task_path(&self.id, action), &body)
            .await
            .map(drop)
    }
}

/// Waits for the next event, and meanwhile checks why the task does not run.
async fn next_event(events: &mut EventStream, queue_watch: &mut QueueWatch) -> Result<Event> {
    tokio::select! {
        biased;
        event = events.next() => event,
        never = queue_watch.run() => never,
    }
}

/// A stream of a task's output parts. Each part has a sequence number, `seq`.
///
/// If you receive `{"type": "restart", "keep_seq": n}`, discard the earlier parts whose `seq` is
/// greater than n. Keep any `wait` and `answer` parts. If the part has `"restored": true`, the
/// server was restored from a backup, and you must discard all earlier parts.
pub struct Parts {
    events: EventStream,
    reader: PartReader,
    queue_watch: QueueWatch,
}

impl Parts {
    /// Returns the next part, or `None` after the task has completed. Returns an error if the task
    /// fails.
    pub async fn next(&mut self) -> Result<Option<Value>> {
        while self.reader.ready.is_empty() {
            if let Some(end) = &self.reader.end {
                return end.clone().map(|()| None);
            }
            let event = next_event(&mut self.events, &mut self.queue_watch).await?;
            self.reader.read(&event);
        }
        Ok(self.reader.ready.pop_front())
    }
}

/// Converts stream events into parts.
#[derive(Default)]
struct PartReader {
    /// The sequence number of the last chunk that was already stored when the stream was opened.
    stored_seq: u64,
    yielded_seq: u64,
    /// The sequence number of the first part that contains answer text. It is reset to `None` if a
    /// restart of the stream discards that part.
    first_text_seq: Option<u64>,
    /// The parts that were stored before the stream was opened. They are buffered until all have
    /// arrived, because a later restart may discard some of them.
    buffered: Vec<Value>,
    ready: VecDeque<Value>,
    end: Option<Result>,
}

impl PartReader {
    fn read(&mut self, event: &Event) {
        let data: StreamEventData<'_> = view(&event.data);
        match event.name.as_str() {
            "stream.joined" if data.truncated => {
                self.end = Some(Err(Error::coded(
                    "stream_expired",
                    "the task's stream has expired: call result() to get the task's result instead",
                )));
            }
            "stream.joined" => self.stored_seq = data.seq,
            "stream.restart" if data.restored => self.start_over(),
            "stream.restart" => self.restart(data.keep_seq),
            "stream.chunk" => self.add(data),
            "stream.error" => self.end = Some(Err(Error::from_task_error(&data.error))),
            "stream.done" => {
                // If the handler streamed no text, the string that it returned is its answer.
                if data.result.is_string() && self.first_text_seq.is_none() {
                    let part =
                        json!({ "type": "text", "text": data.result, "seq": self.yielded_seq });
                    self.ready.push_back(part);
                }
                self.end = Some(Ok(()));
            }
            _ => {}
        }
    }

    fn start_over(&mut self) {
        self.buffered.clear();
        self.first_text_seq = None;
        if std::mem::take(&mut self.yielded_seq) > 0 {
            self.ready
                .push_back(json!({ "type": "restart", "keep_seq": 0, "restored": true }));
        }
    }

    fn restart(&mut self, keep_seq: u64) {
        self.buffered.retain(|part| {
            let part = PartView::new(part);
            part.seq <= keep_seq || matches!(part.kind, "wait" | "answer")
        });
        self.first_text_seq.take_if(|seq| *seq > keep_seq);
        if self.yielded_seq > keep_seq {
            self.yielded_seq = keep_seq;
            self.ready
                .push_back(json!({ "type": "restart", "keep_seq": keep_seq }));
        }
    }

    fn add(&mut self, chunk: StreamEventData<'_>) {
        let seq = chunk.seq;
        let mut part = chunk.part.unwrap_or_else(|| json!({ "type": "text" }));
        part["seq"] = seq.into();
        if PartView::new(&part).kind == "text" {
            part["text"] = chunk.content.into();
        }
        if PartView::new(&part).is_answer_text() {
            self.first_text_seq.get_or_insert(seq);
        }

        self.buffered.push(part);
        if seq >= self.stored_seq {
            self.ready.extend(self.buffered.drain(..));
            self.yielded_seq = seq;
        }
    }
}

/// The text of a task's answer.
pub struct TextStream {
    parts: Parts,
    text_seq: u64,
}

impl TextStream {
    /// Returns the next piece of text.
    ///
    /// The error code `restarted` means that the task's handler ran again and restarted the output.
    /// In that case, discard the text received so far and open a new stream.
    pub async fn next(&mut self) -> Result<Option<String>> {
        while let Some(part) = self.parts.next().await? {
            let part = PartView::new(&part);
            if part.is_answer_text() {
                self.text_seq = part.seq;
                return Ok(Some(part.text().to_owned()));
            }

            if part.kind == "restart" && self.text_seq > part.keep_seq {
                return Err(Error::coded(
                    "restarted",
                    "a new attempt of the task restarted its output: discard the text \
                     received so far, and read the stream again",
                ));
            }
        }

        Ok(None)
    }
}
