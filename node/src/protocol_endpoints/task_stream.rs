//! Reads a task's stream for one HTTP response of a protocol endpoint, until the task ends, is held or
//! waits for input.
//!
//! The `StreamFollower` combines the stream's chunks into parts. The protocol's `Encoder` then
//! turns the parts into that protocol's events.
//!
//! Sometimes output that was already sent has to be replaced, for example when the task is retried.
//! Some protocols can do that only by sending the whole conversation again. Their encoders set
//! `NEEDS_HISTORY`, and this module loads the conversation for them when it is needed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use muster_actors::runtime::fair_semaphore::FairPermit;
use muster_actors::streams::{ReaderOptions, StreamEvent};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::limit;
use muster_protocol::limits::Tenant;
use muster_protocol::protocol_endpoints::follower::{
    Encoder, INTERRUPTED, StreamFollower, TaskOutput, encode_as_sse,
};
use muster_protocol::protocol_endpoints::history::Turn;
use muster_protocol::streams::chunk::Chunk;
use muster_protocol::streams::generation::start_over_payload;
use muster_protocol::streams::part::StreamPart;
use muster_protocol::streams::replaced::are_replaced;
use muster_protocol::tasks::record::{Task, TaskReader};
use muster_protocol::wire::topic::task_stream_topic;

use super::client::{EndpointClient, ResponseStart};
use super::restarts::RepeatableRequest;
use crate::admission::SMALL_BYTES;
use crate::http::event_stream::KeepAlive;
use crate::rest::streams::events;

/// Sends a keep-alive every 3 seconds, because Python clients time out after 5 seconds without a
/// byte.
pub const KEEP_ALIVE: KeepAlive = KeepAlive {
    interval: Duration::from_secs(3),
    ..KeepAlive::COMMENT
};
const _: () = assert!(KEEP_ALIVE.interval.as_secs() < 5);

/// Subscribes to a task's stream, and passes its chunks through a protocol's encoder.
pub struct TaskStreamReader<E> {
    client: Arc<EndpointClient>,
    task_id: TaskId,
    follower: StreamFollower<E>,
    batches: Option<BoxStream<'static, Vec<StreamEvent>>>,
    /// Reserves memory for a large output, which stays in memory until the response ends.
    memory_permit: Option<FairPermit<Tenant>>,
    cancels_on_drop: bool,
    /// The request whose retry may take the task over, and whether that request created the task.
    repeatable_request: Option<(RepeatableRequest, bool)>,
}

fn interruption_error(cause: &str) -> Refusal {
    Refusal::with_message(ErrorCode::OwnerUnreachable, INTERRUPTED).with_detail("cause", cause)
}

/// Gives an encoder the conversation history that precedes a task's output.
pub async fn load_history(
    client: &EndpointClient,
    task: Task,
    encoder: &mut impl Encoder,
) -> Result<(), Refusal> {
    let requester = client.requester();
    let (mut earlier, cursor) =
        Box::pin(client.app.core.conversations.turns_before(requester, &task)).await?;
    let mut current = Turn::from_task(&requester.visible_task(task));
    Box::pin(client.make_files_readable(earlier.iter_mut().chain([&mut current]).collect()))
        .await?;
    encoder.set_history(earlier, current, cursor);
    Ok(())
}

impl<E: Encoder + Send + 'static> TaskStreamReader<E> {
    pub fn new(
        client: impl Into<Arc<EndpointClient>>,
        ResponseStart {
            task_id: task,
            mut output,
            answered_question_ids: answered,
        }: ResponseStart,
        encoder: E,
    ) -> Box<Self> {
        let client: Arc<EndpointClient> = client.into();
        for part in output.parts_mut() {
            Self::prepare_part(&client, part);
        }

        let follower = StreamFollower::new(encoder, output, answered);
        Box::new(Self {
            client,
            task_id: task,
            follower,
            batches: None,
            memory_permit: None,
            cancels_on_drop: false,
            repeatable_request: None,
        })
    }

    /// Replaces a file reference in the part with a signed URL. Some encoders (`IS_REPEATABLE`)
    /// must produce identical events every time the same stream is read. A signature differs each
    /// time, so for those encoders the part is left unchanged.
    fn prepare_part(client: &EndpointClient, part: &mut StreamPart) {
        if !E::IS_REPEATABLE {
            client.sign_file_url(part);
        }
    }

    /// Makes this reader cancel its task if the reader is dropped while the task is running. The
    /// task is not cancelled if the reader is dropped because this node is shutting down.
    #[must_use]
    pub fn cancel_on_drop(mut self: Box<Self>) -> Box<Self> {
        self.cancels_on_drop = true;
        self
    }

    /// Like [`Self::cancel_on_drop`], but first gives a retry of `request` time to take the task over.
    #[must_use]
    pub(super) fn abandon_on_drop(
        mut self: Box<Self>,
        request: Option<RepeatableRequest>,
        has_created_task: bool,
    ) -> Box<Self> {
        self.repeatable_request = request.map(|request| (request, has_created_task));
        self.cancel_on_drop()
    }

    /// Returns the next encoded events, and whether they are the last.
    async fn next_frame(&mut self) -> Result<(Vec<u8>, bool), Refusal> {
        let next = self.read_until_events().await;
        if let Err(refusal) = &next
            && !self.client.app.core.is_draining()
        {
            // The cause is logged because the client only receives `INTERRUPTED`.
            tracing::warn!(task = %self.task_id, cause = refusal.response().as_str(), "a response from a protocol endpoint was interrupted");
        }
        next
    }

    async fn read_until_events(&mut self) -> Result<(Vec<u8>, bool), Refusal> {
        loop {
            let events = self.follower.take_events();
            // This is `None` once the response is complete.
            let after_seq = self.follower.next_read_after_seq();
            let encoded = encode_as_sse::<E>(&events, after_seq.is_none());
            self.reserve_memory(self.follower.memory_bytes() + encoded.len())?;

            match after_seq {
                Some(after_seq) if encoded.is_empty() => self.read_batch(after_seq).await?,
                _ => return Ok((encoded, after_seq.is_none())),
            }
        }
    }

    fn reserve_memory(&mut self, bytes: usize) -> Result<(), Refusal> {
        let app = &self.client.app;
        let limit = limit!(app.config.limits, large_bytes_max);
        if bytes > SMALL_BYTES && self.memory_permit.is_none() {
            self.memory_permit = app
                .admission
                .stream_buffer_bytes
                .try_acquire(self.client.party.principal().tenant, bytes);
        }

        let fits = bytes <= SMALL_BYTES
            || bytes <= limit.value
                && self
                    .memory_permit
                    .as_mut()
                    .is_some_and(|share| share.resize(bytes));
        if fits {
            Ok(())
        } else {
            Err(limit.refusal(ErrorCode::Overloaded))
        }
    }

    async fn read_batch(&mut self, after_seq: u64) -> Result<(), Refusal> {
        let app = &self.client.app;
        let batches = match &mut self.batches {
            Some(batches) => batches,
            // Access is granted because the handler has already checked that the task belongs to
            // the client.
            None => {
                let reader = ReaderOptions {
                    identity: self.client.requester().stream_identity(),
                    after: Some(after_seq),
                    reads_parts: true,
                    generation: None,
                };
                self.batches.insert(
                    Box::pin(app.core.streams.follow(reader, self.task_id))
                        .await?
                        .boxed(),
                )
            }
        };

        for event in batches
            .next()
            .await
            .ok_or_else(|| interruption_error("the stream has closed"))?
        {
            match event {
                StreamEvent::Chunk { seq, body } => self.follower.add_chunk_with(
                    &Chunk {
                        seq,
                        body,
                        idempotency_key: None,
                    },
                    &|part| Self::prepare_part(&self.client, part),
                ),
                // The whole stream is about to be repeated, and these protocols cannot take back
                // what their client already has.
                StreamEvent::Restart(payload)
                    if payload == start_over_payload()
                        && self
                            .follower
                            .next_read_after_seq()
                            .is_some_and(|seq| seq > 0) =>
                {
                    return Err(interruption_error(
                        "the database has lost part of the task's output. Read the task again from the start",
                    ));
                }
                // A new attempt has discarded earlier output. This protocol corrects its client by
                // sending the whole conversation again, so the encoder needs the history.
                StreamEvent::Restart(_) if E::NEEDS_HISTORY => {
                    let load = async {
                        let task = app.core.tasks.queries.get(self.task_id).await?;
                        load_history(&self.client, task, &mut self.follower.encoder).await
                    };
                    Box::pin(load).await?;
                }
                StreamEvent::Held => self.follower.end_while_held(self.task_id),
                StreamEvent::Ended { ending, .. } => {
                    if self.follower.next_read_after_seq().is_some()
                        && self
                            .follower
                            .encoder
                            .needs_usage(self.follower.output.parts())
                    {
                        let task = Box::pin(self.client.get_task(self.task_id)).await?;
                        let reader = TaskReader::Account(task.client_viewer());
                        let usage = Box::pin(app.core.usage.task_usage(&task, reader)).await?;
                        self.follower.encoder.set_usage(&task, &usage.tree);
                    }

                    if E::NEEDS_HISTORY
                        && are_replaced(self.follower.output.parts()).contains(&true)
                    {
                        let task = Box::pin(app.core.tasks.queries.get(self.task_id)).await?;
                        Box::pin(load_history(&self.client, task, &mut self.follower.encoder))
                            .await?;
                    }

                    let parts = self.follower.output.parts();
                    let ending = self.client.requester().endpoint_outcome(parts, ending);
                    self.follower.end(&ending)
                }
                StreamEvent::Interrupted(refusal) => {
                    return Err(interruption_error(refusal.message_or_default()));
                }
                StreamEvent::Joined {
                    truncated: true, ..
                } => {
                    return Err(interruption_error(
                        "the task's chunks have expired, so its output can no longer be streamed. Read the task's result instead",
                    ));
                }
                StreamEvent::Joined { .. }
                | StreamEvent::Restart(_)
                | StreamEvent::Stall { .. } => {}
            }
        }

        Ok(())
    }

    /// Returns the HTTP response that streams the events.
    #[must_use]
    pub fn respond(self: Box<Self>) -> Response {
        let client = self.client.clone();
        let topic = task_stream_topic(self.task_id);
        let interruption_body =
            encode_as_sse::<E>(&[self.follower.encoder.interruption_event()], true);

        let frames = stream::unfold((self, false), |(mut reader, is_over)| async move {
            if is_over {
                return None;
            }

            let (encoded, is_last) = reader.next_frame().await.ok()?;
            Some(((encoded.into(), is_last), (reader, is_last)))
        });

        respond(&client, topic, KEEP_ALIVE, frames, interruption_body)
    }

    /// Returns the output once the task has ended or waits for input, or when `deadline` resolves.
    /// Use it with an encoder that writes no events.
    pub async fn into_output(
        mut self: Box<Self>,
        deadline: impl Future<Output = ()>,
    ) -> Result<TaskOutput, Refusal> {
        tokio::select! {
            biased;
            ended = self.next_frame() => ended.map(|_| self.cancels_on_drop = false)?,
            () = deadline => {}
        }
        Ok(std::mem::take(&mut self.follower.output))
    }

    /// Like [`Self::into_output`], for a handler that has not started its response yet. The wait
    /// counts as one of the client's open streams. The wait ends early if the client's credential
    /// becomes invalid or the node shuts down.
    pub async fn wait_for_output(
        self: Box<Self>,
        deadline: impl Future<Output = ()>,
    ) -> Result<TaskOutput, Refusal> {
        let client = self.client.clone();
        let EndpointClient { app, party, .. } = &*client;
        let waiting = app.core.connections.register_waiting_request(
            party.principal(),
            "task",
            app.closing.child_token(),
        );

        tokio::select! {
            output = self.into_output(deadline) => return output,
            () = waiting.cancellation().cancelled() => {}
            () = app.end_users.wait_until_invalid(party.end_user()) => {}
        }

        Err(if app.closing.is_cancelled() {
            Refusal::with_message(ErrorCode::Draining, INTERRUPTED)
        } else {
            ErrorCode::Unauthenticated.into()
        })
    }
}

impl<E> Drop for TaskStreamReader<E> {
    fn drop(&mut self) {
        let output = &self.follower.output;
        if self.cancels_on_drop
            && !self.client.app.closing.is_cancelled()
            && output.ending().is_none()
            && !self.follower.is_waiting
        {
            let client = self.client.clone();
            let task = self.task_id;
            let repeatable_request = self.repeatable_request;
            self.client.app.handlers.spawn(async move {
                match repeatable_request {
                    Some((request, has_created_task)) => {
                        let abandonment = request.abandon(client, task, has_created_task);
                        Box::pin(abandonment).await.is_ok()
                    }
                    None => client.cancel(task).await.is_ok(),
                }
            });
        }
    }
}

/// Streams `frames`, each of which has a flag that says whether it is the last.
///
/// If the stream ends before its last frame, for whatever reason, `interruption_body` is appended.
/// Clients would otherwise mistake the truncated stream for a success.
pub fn respond(
    client: &EndpointClient,
    topic: String,
    keep_alive: KeepAlive,
    frames: impl Stream<Item = (Bytes, bool)> + Send + 'static,
    interruption_body: Vec<u8>,
) -> Response {
    let is_complete = Arc::new(AtomicBool::new(false));
    let completion_flag = is_complete.clone();
    let frames = frames.map(move |(frame, is_last)| {
        completion_flag.store(is_last, Ordering::Relaxed);
        frame
    });

    let ending_if_interrupted = stream::iter(
        Some(Ok(interruption_body.into()))
            .into_iter()
            .filter(move |_| !is_complete.load(Ordering::Relaxed)),
    );
    events::respond(
        &client.app,
        &client.party,
        &client.origin,
        &client.headers,
        topic,
        keep_alive,
        frames,
    )
    .map(|body| Body::from_stream(body.into_data_stream().chain(ending_if_interrupted)))
}
