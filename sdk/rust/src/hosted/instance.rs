//! Runs one instance of a hosted agent, such as one chat room, from Muster's `start` frame until
//! the instance stops.
//!
//! The agent's methods that handle events are called *hooks*. A single Tokio task reads the
//! instance's events and polls all of its running hooks.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep};

use super::agent::{Agent, Context, EventCause};
use super::call::ReplyStream;
use super::connection::{InstanceInbox, InstanceInput};
use super::frame::{IncomingFrame, OutgoingFrame};
use super::sender::InstanceSender;
use super::{event, state};
use crate::error::{GENERIC_FAILURE_MESSAGE, catch_panic};

pub async fn run<A: Agent>(
    make: Arc<impl Fn(&str) -> A>,
    sleep_after: Duration,
    may_warn_of_sent_state: Arc<AtomicBool>,
    mut start: Box<IncomingFrame>,
    sender: Arc<InstanceSender>,
    mut inbox: InstanceInbox,
) {
    // A large list of connections or a large database arrives in further frames after `start`.
    while start.list.len() < start.connections || start.put.len() < start.pages {
        let Some(InstanceInput::Frame(mut frame)) = inbox.receiver.recv().await else {
            return;
        };
        match frame.t.as_str() {
            "connections" => start.list.append(&mut frame.list),
            "pages" => start.put.append(&mut frame.put),
            "stop" => return sender.end(OutgoingFrame::new("stopped")),
            _ => {}
        }
    }

    let created = catch_panic(async {
        let agent = Arc::new(make(&start.name));
        let context = Context::new(
            &agent,
            sender.clone(),
            inbox.sender.clone(),
            may_warn_of_sent_state,
            &mut start,
            state::load,
        )?;
        Ok(Instance {
            agent,
            context,
            handlers: FuturesUnordered::new(),
            reply_streams: HashMap::new(),
        })
    });

    match created.await {
        Ok(instance) => {
            drop(start);
            instance.run(inbox.receiver, sleep_after).await;
        }
        Err(error) => {
            (sender.log)(&format!(
                "{}/{} cannot start: {error}",
                start.class, start.name
            ));
            // Event 0 stands for the start of the instance.
            sender.end(OutgoingFrame::done(0).with("error", GENERIC_FAILURE_MESSAGE));
        }
    }
}

/// The future of a running hook. The output is the number of the event that the hook handled, or
/// `None` for background work.
type Handler = BoxFuture<'static, Option<u64>>;

struct Instance<A: Agent> {
    agent: Arc<A>,
    context: Context<A>,
    handlers: FuturesUnordered<Handler>,
    /// The reply streams of the running calls, requests and tasks, by event number.
    reply_streams: HashMap<u64, Arc<ReplyStream>>,
}

impl<A: Agent> Instance<A> {
    async fn run(mut self, mut inbox: UnboundedReceiver<InstanceInput>, sleep_after: Duration) {
        let sender = self.context.sender().clone();
        let agent = self.agent.clone();
        let context = self.context.clone();
        self.begin(
            None,
            async move { event::start(&*agent, &context).await }.boxed(),
        )
        .await;

        // The alarm has two uses. Normally, it triggers a check of whether the instance has been
        // idle long enough to sleep. While the instance is stopping, it marks the deadline for
        // running hooks to finish.
        let mut alarm = pin!(sleep(sleep_after));
        let mut stopping = false;
        while !(sender.ended.is_cancelled()
            || (stopping && self.handlers.is_empty() && inbox.is_empty()))
        {
            tokio::select! {
                Some(input) = inbox.recv() => match input {
                    InstanceInput::Frame(frame) if frame.t == "stop" => {
                        stopping = true;
                        sender.stopping.cancel();
                        alarm.set(sleep(Duration::from_millis(frame.ms)));
                    }
                    InstanceInput::Frame(frame) => self.receive(frame).await,
                    InstanceInput::Job(connection, job) => {
                        let agent = self.agent.clone();
                        let context = self.context.caused_by(EventCause { connection, ..EventCause::default() });
                        self.begin(None, async move { event::job(&*agent, &context, job).await }.boxed()).await;
                    }
                },
                Some(event) = self.handlers.next() => self.finished(event),
                () = &mut alarm => {
                    if stopping {
                        break;
                    }
                    let now = Instant::now();
                    let mut since = match sender.quiet_since() {
                        Some(since) if self.handlers.is_empty() => since,
                        _ => now,
                    };
                    if since + sleep_after <= now {
                        sender.notify(OutgoingFrame::new("idle"));
                        since = now;
                    }
                    alarm.as_mut().reset(since + sleep_after);
                }
            }
        }

        sender.end(OutgoingFrame::new("stopped"));
    }

    async fn receive(&mut self, mut frame: Box<IncomingFrame>) {
        match (frame.t.as_str(), frame.n) {
            ("connections", _) => self.context.add_connections(frame.list),
            ("cancel", Some(event)) => {
                if let Some(reply_stream) = self.reply_streams.get(&event) {
                    reply_stream.cancelled.cancel();
                }
            }
            // The client has read more of a streamed reply, so the agent may send more of it.
            ("taken", Some(event)) => {
                if let Some(reply_stream) = self.reply_streams.get(&event) {
                    reply_stream.add_consumed(frame.bytes);
                }
            }
            (kind, Some(event)) => {
                let mut reply_stream = None;
                if matches!(kind, "call" | "request" | "task") {
                    let replies = ReplyStream::new(self.context.sender(), event);
                    self.reply_streams.insert(event, replies.clone());
                    reply_stream = Some(replies);
                }

                let connection = event::connection_of(&self.context, &frame);
                let context = self.context.caused_by(EventCause {
                    connection,
                    reply_stream,
                    caller: frame.caller.take(),
                    from: frame.from.take(),
                    level: frame.level,
                    again: frame.again,
                });

                let agent = self.agent.clone();
                self.begin(
                    Some(event),
                    async move { event::handle(&*agent, &context, event, frame).await }.boxed(),
                )
                .await;
            }
            (_, None) => {}
        }
    }

    /// Polls a hook up to its first await before the next event is read. This makes hooks start in
    /// the order of their events.
    async fn begin(&mut self, event: Option<u64>, mut handler: BoxFuture<'static, ()>) {
        let first_poll =
            std::future::poll_fn(|task_context| Poll::Ready(handler.as_mut().poll(task_context)))
                .await;
        if first_poll.is_ready() {
            self.finished(event);
        } else {
            self.handlers.push(handler.map(move |()| event).boxed());
        }
    }

    fn finished(&mut self, event: Option<u64>) {
        if let Some(event) = event {
            self.reply_streams.remove(&event);
        }
    }
}
