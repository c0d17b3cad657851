//! Reads a task's stream for one response, until the task ends or waits for input.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use muster_actors::runtime::shares::Share;
use muster_actors::streams::{ReaderOptions, StreamEvent};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::doors::follower::{Encoder, Follower, INTERRUPTED, Output, encode};
use muster_protocol::doors::history::Turn;
use muster_protocol::join_rules::ReaderIdentity;
use muster_protocol::limit;
use muster_protocol::limits::Tenant;
use muster_protocol::streams::chunk::Chunk;
use muster_protocol::streams::part::Part;
use muster_protocol::streams::replaced::are_replaced;
use muster_protocol::tasks::record::Task;
use muster_protocol::wire::topic::task_stream_topic;

use super::client::{Client, Start};
use crate::admission::SMALL_BYTES;
use crate::http::event_stream::KeepAlive;
use crate::rest::streams::events;

/// Python's clients give up after 5 s without a byte.
pub const KEEP_ALIVE: KeepAlive = KeepAlive {
    every: Duration::from_secs(3),
    ..KeepAlive::COMMENT
};
const _: () = assert!(KEEP_ALIVE.every.as_secs() < 5);

pub struct Following<E> {
    client: Arc<Client>,
    task: TaskId,
    follower: Follower<E>,
    batches: Option<BoxStream<'static, Vec<StreamEvent>>>,
    /// For a large output, which is held until the response ends.
    share: Option<Share<Tenant>>,
    cancels: bool,
}

fn interrupted(cause: &str) -> Refusal {
    Refusal::saying(ErrorCode::OwnerUnreachable, INTERRUPTED).with("cause", cause)
}

/// Gives an encoder all that precedes a task's output.
pub async fn load_history(
    client: &Client,
    task: Task,
    encoder: &mut impl Encoder,
) -> Result<(), Refusal> {
    let requester = client.requester();
    let mut earlier =
        Box::pin(client.app.core.conversations.turns_before(requester, &task)).await?;
    let mut own = Turn::of(&requester.shown_task(task));
    Box::pin(client.show_files(earlier.iter_mut().chain([&mut own]).collect())).await?;
    encoder.set_history(earlier, own);
    Ok(())
}

impl<E: Encoder + Send + 'static> Following<E> {
    pub fn new(
        client: impl Into<Arc<Client>>,
        Start {
            task,
            mut output,
            answered,
        }: Start,
        encoder: E,
    ) -> Box<Self> {
        let client: Arc<Client> = client.into();
        output
            .parts_mut()
            .iter_mut()
            .for_each(|part| Self::show(&client, part));
        let follower = Follower::new(encoder, output, answered);
        Box::new(Self {
            client,
            task,
            follower,
            batches: None,
            share: None,
            cancels: false,
        })
    }

    /// A signed address would differ between two readings of the same events.
    fn show(client: &Client, part: &mut Part) {
        if !E::IS_REPEATABLE {
            client.sign(part);
        }
    }

    /// Has the task cancelled if the response ends while it runs, unless this node is what ends.
    #[must_use]
    pub fn cancelling(mut self: Box<Self>) -> Box<Self> {
        self.cancels = true;
        self
    }

    /// The next events, encoded, and whether they are the last.
    async fn next(&mut self) -> Result<(Vec<u8>, bool), Refusal> {
        let next = self.read_until_events().await;
        if let Err(refusal) = &next
            && !self.client.app.core.is_draining()
        {
            // The client gets only `INTERRUPTED`, whatever the cause.
            tracing::warn!(task = %self.task, cause = refusal.response().as_str(), "a response from a protocol endpoint was interrupted");
        }
        next
    }

    async fn read_until_events(&mut self) -> Result<(Vec<u8>, bool), Refusal> {
        loop {
            let events = self.follower.take();
            let after = self.follower.after();
            let encoded = encode::<E>(&events, after.is_none());
            self.hold(self.follower.bytes() + encoded.len())?;
            match after.filter(|_| encoded.is_empty()) {
                Some(after) => self.read(after).await?,
                None => return Ok((encoded, after.is_none())),
            }
        }
    }

    fn hold(&mut self, bytes: usize) -> Result<(), Refusal> {
        let app = &self.client.app;
        let limit = limit!(app.config.limits, large_bytes_max);
        if bytes > SMALL_BYTES && self.share.is_none() {
            self.share = app
                .admission
                .followed_bytes
                .try_take(self.client.party.principal().tenant, bytes);
        }

        let fits = bytes <= SMALL_BYTES
            || bytes <= limit.value && self.share.as_mut().is_some_and(|share| share.resize(bytes));
        if fits {
            Ok(())
        } else {
            Err(limit.refusal(ErrorCode::Overloaded))
        }
    }

    async fn read(&mut self, after: u64) -> Result<(), Refusal> {
        let app = &self.client.app;
        let batches = match &mut self.batches {
            Some(batches) => batches,
            // The handler has found the client to be the task's.
            None => {
                let reader = ReaderOptions {
                    who: ReaderIdentity::GRANTED,
                    after: Some(after),
                    reads_parts: true,
                    generation: None,
                };
                self.batches.insert(
                    Box::pin(app.core.streams.follow(reader, self.task))
                        .await?
                        .boxed(),
                )
            }
        };

        for event in batches
            .next()
            .await
            .ok_or_else(|| interrupted("the stream has closed"))?
        {
            match event {
                StreamEvent::Chunk { seq, body } => self.follower.chunk_shown(
                    &Chunk {
                        seq,
                        body,
                        idempotency_key: None,
                    },
                    &|part| Self::show(&self.client, part),
                ),
                StreamEvent::Restart(_) if E::NEEDS_HISTORY => {
                    let load = async {
                        let task = app.core.tasks.queries.get(self.task).await?;
                        load_history(&self.client, task, &mut self.follower.encoder).await
                    };
                    Box::pin(load).await?;
                }
                StreamEvent::Ended { ending, .. } => {
                    if self.follower.after().is_some()
                        && self
                            .follower
                            .encoder
                            .needs_usage(self.follower.output.parts())
                    {
                        let task = Box::pin(self.client.task(self.task)).await?;
                        let usage = Box::pin(app.core.usage.of_task(&task)).await?;
                        self.follower.encoder.set_usage(&task, &usage.tree);
                    }

                    if E::NEEDS_HISTORY
                        && are_replaced(self.follower.output.parts()).contains(&true)
                    {
                        let task = Box::pin(app.core.tasks.queries.get(self.task)).await?;
                        Box::pin(load_history(&self.client, task, &mut self.follower.encoder))
                            .await?;
                    }

                    self.follower
                        .end(&self.client.requester().shown_ending(ending))
                }
                StreamEvent::Interrupted(refusal) => return Err(interrupted(refusal.sentence())),
                StreamEvent::Joined {
                    truncated: true, ..
                } => {
                    return Err(interrupted(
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

    /// The response with its events.
    #[must_use]
    pub fn respond(self: Box<Self>) -> Response {
        let client = self.client.clone();
        let topic = task_stream_topic(self.task);
        let cut_short = encode::<E>(&[self.follower.encoder.interrupted()], true);
        let portions = stream::unfold((self, false), |(mut following, is_over)| async move {
            let (encoded, is_last) = if is_over {
                None
            } else {
                following.next().await.ok()
            }?;
            Some(((encoded.into(), is_last), (following, is_last)))
        });
        respond(&client, topic, KEEP_ALIVE, portions, cut_short)
    }

    /// The output when the task has ended or waits, or else when `deadline` resolves. For an
    /// encoder that writes nothing.
    pub async fn output(
        mut self: Box<Self>,
        deadline: impl Future<Output = ()>,
    ) -> Result<Output, Refusal> {
        tokio::select! {
            biased;
            ended = self.next() => ended.map(|_| self.cancels = false)?,
            () = deadline => {}
        }
        Ok(std::mem::take(&mut self.follower.output))
    }

    /// Like [`Self::output`], for a handler that has sent nothing yet. The wait counts as a stream,
    /// and ends with the client's credential or the node.
    pub async fn wait(
        self: Box<Self>,
        deadline: impl Future<Output = ()>,
    ) -> Result<Output, Refusal> {
        let client = self.client.clone();
        let Client { app, party, .. } = &*client;
        let waiting =
            app.core
                .connections
                .waiting(party.principal(), "task", app.closing.child_token());

        tokio::select! {
            output = self.output(deadline) => return output,
            () = waiting.ended().cancelled() => {}
            () = app.end_users.ended(party.end_user()) => {}
        }
        Err(if app.closing.is_cancelled() {
            Refusal::saying(ErrorCode::Draining, INTERRUPTED)
        } else {
            ErrorCode::Unauthenticated.into()
        })
    }
}

impl<E> Drop for Following<E> {
    fn drop(&mut self) {
        let output = &self.follower.output;
        if self.cancels
            && !self.client.app.closing.is_cancelled()
            && output.ending().is_none()
            && !self.follower.is_waiting
        {
            let client = self.client.clone();
            let task = self.task;
            self.client
                .app
                .handlers
                .spawn(async move { client.cancel(task).await.is_ok() });
        }
    }
}

/// Sends portions, each with whether it is the last. Clients take a stream that just ends for a
/// success, so one that ends before its last portion, for whatever reason, ends with `cut_short`.
pub fn respond(
    client: &Client,
    topic: String,
    keep_alive: KeepAlive,
    portions: impl Stream<Item = (Bytes, bool)> + Send + 'static,
    cut_short: Vec<u8>,
) -> Response {
    let is_complete = Arc::new(AtomicBool::new(false));
    let noted = is_complete.clone();
    let portions = portions.map(move |(portion, is_last)| {
        noted.store(is_last, Ordering::Relaxed);
        portion
    });

    let last = stream::iter(
        Some(Ok(cut_short.into()))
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
        portions,
    )
    .map(|body| Body::from_stream(body.into_data_stream().chain(last)))
}
