//! One start of an instance, from `start` to `stopped`. All its handlers run in one task.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep};

use super::agent::Agent;
use super::call::Flow;
use super::context::{Cause, Context};
use super::event;
use super::frame::{Incoming, Outgoing};
use super::outlet::{Inbox, Input, Outlet};
use crate::error::{FAILED, contain};

pub async fn run<A: Agent>(
    make: Arc<impl Fn(&str) -> A>,
    sleep_after: Duration,
    mut start: Box<Incoming>,
    outlet: Arc<Outlet>,
    mut inbox: Inbox,
) {
    while start.list.len() < start.connections || start.put.len() < start.pages {
        let Some(Input::Frame(mut frame)) = inbox.recv().await else {
            return;
        };
        match frame.t.as_str() {
            "connections" => start.list.append(&mut frame.list),
            "pages" => start.put.append(&mut frame.put),
            "stop" => return outlet.end(Outgoing::new("stopped")),
            _ => {}
        }
    }

    let made = contain(async {
        let agent = Arc::new(make(&start.name));
        let context = Context::new(&agent, outlet.clone(), &mut start)?;
        Ok(Instance {
            agent,
            context,
            handlers: FuturesUnordered::new(),
            flows: HashMap::new(),
        })
    });

    match made.await {
        Ok(instance) => {
            drop(start);
            instance.run(inbox, sleep_after).await;
        }
        Err(error) => {
            (outlet.log)(&format!(
                "{}/{} cannot start: {error}",
                start.class, start.name
            ));
            outlet.end(Outgoing::done(0).with("error", FAILED));
        }
    }
}

/// A running hook. It returns its event's number, if an event caused it.
type Handler = BoxFuture<'static, Option<u64>>;

struct Instance<A: Agent> {
    agent: Arc<A>,
    context: Context<A>,
    handlers: FuturesUnordered<Handler>,
    /// Of the running events that somebody waits for.
    flows: HashMap<u64, Arc<Flow>>,
}

impl<A: Agent> Instance<A> {
    async fn run(mut self, mut inbox: Inbox, sleep_after: Duration) {
        let outlet = self.context.outlet().clone();
        let agent = self.agent.clone();
        let context = self.context.clone();
        self.begin(
            None,
            async move { event::start(&*agent, &context).await }.boxed(),
        )
        .await;

        // Fires when the instance may be idle enough to sleep, or, while it stops, when its
        // handlers' time is up.
        let mut alarm = pin!(sleep(sleep_after));
        let mut stopping = false;
        while !(outlet.ended.is_cancelled()
            || stopping && self.handlers.is_empty() && inbox.is_empty())
        {
            tokio::select! {
                Some(input) = inbox.recv() => match input {
                    Input::Frame(frame) if frame.t == "stop" => {
                        stopping = true;
                        outlet.stopping.cancel();
                        alarm.set(sleep(Duration::from_millis(frame.ms)));
                    }
                    Input::Frame(frame) => self.receive(frame).await,
                    Input::Job(connection, job) => {
                        let agent = self.agent.clone();
                        let context = self.context.caused_by(Cause { connection, ..Cause::default() });
                        self.begin(None, async move { event::job(&*agent, &context, job).await }.boxed()).await;
                    }
                },
                Some(event) = self.handlers.next() => self.finished(event),
                () = &mut alarm => {
                    if stopping {
                        break;
                    }
                    let now = Instant::now();
                    let mut since = outlet.quiet_since().filter(|_| self.handlers.is_empty()).unwrap_or(now);
                    if since + sleep_after <= now {
                        outlet.notify(Outgoing::new("idle"));
                        since = now;
                    }
                    alarm.as_mut().reset(since + sleep_after);
                }
            }
        }

        outlet.end(Outgoing::new("stopped"));
    }

    async fn receive(&mut self, mut frame: Box<Incoming>) {
        match (frame.t.as_str(), frame.n) {
            ("connections", _) => self.context.add_connections(frame.list),
            ("cancel", Some(event)) => {
                if let Some(flow) = self.flows.get(&event) {
                    flow.cancelled.cancel();
                }
            }
            ("taken", Some(event)) => {
                if let Some(flow) = self.flows.get(&event) {
                    flow.add_taken(frame.bytes);
                }
            }
            (kind, Some(event)) => {
                let flow = matches!(kind, "call" | "request" | "task")
                    .then(|| Flow::new(self.context.outlet(), event));
                self.flows.extend(flow.clone().map(|flow| (event, flow)));
                let connection = event::connection_of(&self.context, &frame);
                let context = self.context.caused_by(Cause {
                    connection,
                    flow,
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

    /// Runs a handler up to its first wait before the next event is looked at: that is what keeps
    /// their order.
    async fn begin(&mut self, event: Option<u64>, mut handler: BoxFuture<'static, ()>) {
        let first = std::future::poll_fn(|task| Poll::Ready(handler.as_mut().poll(task))).await;
        if first.is_ready() {
            self.finished(event);
        } else {
            self.handlers.push(handler.map(move |()| event).boxed());
        }
    }

    fn finished(&mut self, event: Option<u64>) {
        if let Some(event) = event {
            self.flows.remove(&event);
        }
    }
}
