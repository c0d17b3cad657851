//! Runs a worker on its own thread, from its registration until it has drained.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::consumer::Consumer;
use super::probe::{self, Health};
use super::process::Process;
use super::registration::{expand, register};
use super::{Worker, environment, with_advice};
use crate::client::channel::Channel;
use crate::error::{Error, Result};
use crate::signals::Signals;

/// The server's limit for one connection.
const SLOTS_MAX: usize = 100;
const RELEASE_WITHIN: Duration = Duration::from_secs(3);

impl Worker {
    /// Claims, timeouts, probes and signals have a thread of their own, so that they still work
    /// when a handler blocks.
    pub(super) fn start(
        mut self,
        drain: CancellationToken,
        signals: Option<Signals>,
    ) -> Result<oneshot::Receiver<Result>> {
        self.drain_timeout = environment::drain_timeout()?.unwrap_or(self.drain_timeout);
        let process = Arc::new(Process {
            name: environment::worker_name(self.name.take())?,
            middleware: std::mem::take(&mut self.middleware),
            log: self.log.clone(),
            runtime: Handle::current(),
            is_blocked: watch::Sender::new(false),
            drain,
            handlers: TaskTracker::new(),
            unwinding: Mutex::default(),
        });

        let (sender, ended) = oneshot::channel();
        std::thread::Builder::new()
            .name("muster-worker".into())
            .spawn(move || {
                let runtime = Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .map_err(Error::new);
                let _unless_dropped = sender.send(runtime.and_then(|runtime| {
                    if let Some(signals) = signals {
                        runtime.spawn(cancel_in_turn(
                            signals,
                            [process.drain.clone(), self.release.clone()],
                        ));
                    }
                    let worked = runtime.block_on(self.work(&process));
                    // Dropping the runtime would wait for a DNS lookup that hangs.
                    runtime.shutdown_background();
                    worked
                }));
            })?;
        Ok(ended)
    }

    async fn work(&self, process: &Arc<Process>) -> Result {
        let listener = match environment::probe_port(self.probe_port)? {
            Some(port) => Some(probe::listen(port).await?),
            None => None,
        };
        let consumers = OnceLock::<Vec<Arc<Consumer>>>::new();
        let health = || Health {
            is_ready: process.takes_tasks()
                && consumers
                    .get()
                    .is_some_and(|all| all.iter().all(|one| *one.channel.is_ready.borrow())),
            is_live: !*process.is_blocked.borrow(),
        };

        let serving = async {
            let registering = process
                .drain
                .run_until_cancelled(Box::pin(self.register_consumers(process)));
            let Some(registered) = registering.await.transpose()? else {
                return Ok(());
            };
            self.consume(process, consumers.get_or_init(|| registered))
                .await
        };

        tokio::select! {
            served = serving => served,
            never = probe::serve(listener, &health) => never,
            never = process.watch_runtime() => never,
        }
    }

    async fn register_consumers(&self, process: &Arc<Process>) -> Result<Vec<Arc<Consumer>>> {
        let entries = self
            .handlers
            .iter()
            .map(expand)
            .collect::<Result<Vec<_>>>()?
            .concat();
        let agent = register(&self.api, &entries, self.signing_key.clone()).await;
        let agent = Arc::new(agent.map_err(with_advice)?);
        let mut consumers = Vec::new();

        for (capability, options, handler) in &entries {
            for first in (0..options.slots).step_by(SLOTS_MAX) {
                let slots = SLOTS_MAX.min(options.slots - first);
                consumers.push(Arc::new(Consumer {
                    channel: Arc::new(Channel::new(self.api.clone(), &agent.id)),
                    agent: agent.clone(),
                    process: process.clone(),
                    capability: capability.clone(),
                    handler: handler.clone(),
                    options: options.clone(),
                    slots,
                    free_slots: Semaphore::new(slots),
                    attempts: watch::Sender::default(),
                }));
            }
        }

        Ok(consumers)
    }

    async fn consume(&self, process: &Process, consumers: &[Arc<Consumer>]) -> Result {
        let until_drained = async {
            process
                .drain
                .run_until_cancelled(self.report_start(consumers))
                .await;
            process.drain.cancelled().await;
            self.drain(consumers).await
        };

        let ended = tokio::select! {
            refused = try_join_all(consumers.iter().map(Consumer::run)) => refused.map(drop),
            refused = try_join_all(consumers.iter().map(|consumer| consumer.follow_health())) => refused.map(drop),
            drained = until_drained => drained,
        };

        // Handlers are still running if the server has refused the worker.
        process.drain.cancel();
        consumers.iter().for_each(|consumer| consumer.release_all());
        process.handlers.close();
        process.handlers.wait().await;
        ended
    }

    async fn drain(&self, consumers: &[Arc<Consumer>]) -> Result {
        let mut drained = pin!(try_join_all(
            consumers.iter().map(|consumer| consumer.drain())
        ));
        if let Some(Ok(drained)) = self
            .release
            .run_until_cancelled(timeout(self.drain_timeout, &mut drained))
            .await
        {
            return drained.map(drop);
        }

        consumers.iter().for_each(|consumer| consumer.release_all());
        timeout(RELEASE_WITHIN, drained)
            .await
            .map_or(Ok(()), |drained| drained.map(drop))
    }

    async fn report_start(&self, consumers: &[Arc<Consumer>]) {
        join_all(consumers.iter().map(|consumer| consumer.channel.ready())).await;
        let capabilities: Vec<_> = self
            .handlers
            .iter()
            .map(|(capability, ..)| capability.as_str())
            .collect();

        (self.log)(&format!(
            "Serving {} for {}",
            capabilities.join(", "),
            self.api.url
        ));
    }
}

/// Each signal cancels the next token.
async fn cancel_in_turn(mut signals: Signals, tokens: [CancellationToken; 2]) {
    for token in tokens {
        signals.next().await;
        token.cancel();
    }
}
