//! Runs a worker on its own thread, from its registration until it has shut down.
//!
//! The worker starts one or more connections (a `Consumer` each) for every handler. To shut down,
//! it *drains*: it takes no new tasks, and finishes or returns its current ones.

use std::pin::pin;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::builder::{Worker, with_advice};
use super::consumer::Consumer;
use super::environment;
use super::probe::{self, Health};
use super::process::{UNWIND_WITHIN, WorkerProcess};
use super::registration::{
    HandlerEntry, expand, fixed_price_entry, register, warn_of_bypassed_offer_handler,
};
use super::slots::Slots;
use super::unregistering::unregister;
use crate::client::transport::api::random_key;
use crate::client::transport::channel::Channel;
use crate::error::{Error, Result};
use crate::signals::Signals;

const RELEASE_WITHIN: Duration = Duration::from_secs(3);

impl Worker {
    /// Runs the worker until the process receives SIGTERM or Ctrl-C, or until the server rejects
    /// the worker. A second signal immediately returns all tasks to the queue.
    pub async fn run(self) -> Result {
        let signals = Signals::listen()?;
        let _on_drop = self.release.clone().drop_guard();
        let drain = self.release.child_token();
        self.start(drain, Some(signals))?.await?
    }

    /// Like [`Self::run`], but stops when `shutdown` resolves. Dropping the future returns the
    /// worker's tasks to the queue.
    pub async fn serve(self, shutdown: impl Future<Output = ()>) -> Result {
        let _on_drop = self.release.clone().drop_guard();
        let drain = self.release.child_token();
        let mut ended = self.start(drain.clone(), None)?;
        tokio::select! {
            ended = &mut ended => return ended?,
            () = shutdown => drain.cancel(),
        }
        ended.await?
    }

    /// Starts the worker's own thread. Connections, timeouts, probes and signals run there, so that
    /// they still work when a handler blocks the program's runtime.
    fn start(
        mut self,
        drain: CancellationToken,
        signals: Option<Signals>,
    ) -> Result<oneshot::Receiver<Result>> {
        self.drain_timeout = environment::drain_timeout()?.unwrap_or(self.drain_timeout);
        let process = Arc::new(WorkerProcess {
            name: environment::worker_name(self.name.take())?,
            id: random_key(),
            middleware: std::mem::take(&mut self.middleware).into(),
            is_strict: self.is_strict,
            log: self.log.clone(),
            runtime: Handle::current(),
            is_blocked: watch::Sender::new(false),
            drain,
            handlers: TaskTracker::new(),
            stop_reports: TaskTracker::new(),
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
                let result = runtime.and_then(|runtime| {
                    if let Some(signals) = signals {
                        let tokens = [process.drain.clone(), self.release.clone()];
                        runtime.spawn(cancel_on_signals(signals, tokens));
                    }

                    let result = runtime.block_on(self.work(&process));
                    // Do not simply drop the runtime. Dropping waits for all blocking threads, and
                    // one of them may be stuck in a DNS lookup.
                    runtime.shutdown_background();
                    result
                });

                // The caller may have dropped the worker's future.
                let _ = sender.send(result);
            })?;
        Ok(ended)
    }

    async fn work(&self, process: &Arc<WorkerProcess>) -> Result {
        let listener = match environment::probe_port(self.probe_port)? {
            Some(port) => Some(probe::listen(port).await?),
            None => None,
        };
        let consumers = OnceLock::<Vec<Arc<Consumer>>>::new();
        let health = || Health {
            is_ready: process.takes_tasks()
                && consumers.get().is_some_and(|all| {
                    all.iter()
                        .all(|consumer| *consumer.channel.is_ready.borrow())
                }),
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

    async fn register_consumers(&self, process: &Arc<WorkerProcess>) -> Result<Vec<Arc<Consumer>>> {
        let mut entries = self
            .handlers
            .iter()
            .map(expand)
            .collect::<Result<Vec<_>>>()?
            .concat();
        entries.extend(fixed_price_entry(&self.handlers));
        warn_of_bypassed_offer_handler(&self.handlers, &self.log);
        let agent = register(&self.api, &entries, self.signing_key.clone()).await;
        let agent = Arc::new(agent.map_err(with_advice)?);
        unregister(&self.api, &self.unregistered, &entries).await?;
        let mut consumers = Vec::new();

        for HandlerEntry {
            name,
            options,
            handler,
        } in &entries
        {
            for slots in Slots::divide(options.slots) {
                consumers.push(Arc::new(Consumer {
                    channel: Arc::new(Channel::new(self.api.clone(), &agent.id, name)),
                    agent: agent.clone(),
                    process: process.clone(),
                    capability: name.clone(),
                    handler: handler.clone(),
                    options: options.clone(),
                    slots,
                    clock_lead_ms: AtomicU64::default(),
                    connection_id: Mutex::default(),
                }));
            }
        }

        Ok(consumers)
    }

    async fn consume(&self, process: &WorkerProcess, consumers: &[Arc<Consumer>]) -> Result {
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

        // If the server has rejected the worker, handlers may still be running at this point. Stop
        // them, and release their tasks.
        process.drain.cancel();
        for consumer in consumers {
            consumer.release_all();
        }
        process.handlers.close();
        process.stop_reports.close();
        // A report that is still missing after the time limit only delays the cleanups.
        let _ = tokio::join!(
            process.handlers.wait(),
            timeout(UNWIND_WITHIN, process.stop_reports.wait()),
            join_all(consumers.iter().map(|consumer| consumer.release_unread())),
        );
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

        for consumer in consumers {
            consumer.release_all();
        }
        timeout(RELEASE_WITHIN, drained)
            .await
            .map_or(Ok(()), |drained| drained.map(drop))
    }

    async fn report_start(&self, consumers: &[Arc<Consumer>]) {
        join_all(consumers.iter().map(|consumer| consumer.channel.ready())).await;
        let capabilities: Vec<_> = self
            .handlers
            .iter()
            // The cleanup handlers of `muster connect` mean nothing to its user.
            .filter(|entry| !(entry.options.is_raw && entry.options.is_trigger))
            .map(|entry| entry.name.as_str())
            .collect();

        (self.log)(&format!(
            "Serving {} for {}",
            capabilities.join(", "),
            self.api.url
        ));
    }
}

/// Cancels the first token on the first signal, and the second token on the second signal.
async fn cancel_on_signals(mut signals: Signals, tokens: [CancellationToken; 2]) {
    for token in tokens {
        signals.next().await;
        token.cancel();
    }
}
