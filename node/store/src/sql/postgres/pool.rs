//! The connection pool, and retries that never apply a write twice.
//!
//! A write transaction is retried after a lost connection, a serialisation failure or a deadlock.
//! If the reply to COMMIT is lost, the outcome is unknown, so each write first inserts its ticket
//! into the table `writes`. The retry inserts the same ticket. That waits for the earlier attempt
//! and fails if it committed, in which case the earlier result is returned. Tickets commit with
//! their writes, so this also holds after a failover.
//!
//! Connections belong to the [`ServerGeneration`] of one server. It ends for all pools when a
//! connection finds the server down or read-only, or when a statement is unanswered long after the
//! server's own timeout. Its connections are then never reused. A timeout of a whole call says
//! nothing about the server.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use muster_actors::ports::store::{StoreError, StoreResult};
use muster_actors::runtime::background;
use muster_protocol::limits::Limits;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_postgres::error::SqlState;

use super::connect::Target;
use super::connections::{Connections, Siblings};
use super::lease::{Lease, ServerGeneration, Terms};
use super::pooler::Pooler;
use super::retries::{Retries, prepare_retry};
use super::session::{Plans, answer_timeout, session_settings};
use super::tickets::{Ticket, Tickets};
use crate::metrics;
pub use crate::sql::failure::Failure;

const BACKGROUND_WAIT: Duration = Duration::from_millis(100);

pub type Connection = Arc<Lease>;

/// A pool for one kind of work: calls, appends or analytics.
pub struct Pool {
    connections: Arc<Connections>,
    pooler: Option<Arc<Pooler>>,
    shared: Shared,
    /// The server generation of the pooled connections.
    generation: Mutex<u64>,
    call_timeout: Duration,
    answer_timeout: Duration,
}

/// State shared by all pools of a store.
#[derive(Clone, Debug)]
pub struct Shared {
    pub tickets: Arc<Tickets>,
    pub server_generation: Arc<ServerGeneration>,
    pub connections: Arc<Siblings>,
    background_permit: Arc<Semaphore>,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            tickets: Tickets::new(),
            server_generation: Arc::default(),
            connections: Arc::default(),
            background_permit: Arc::new(Semaphore::new(1)),
        }
    }
}

impl Pool {
    /// Connections are opened lazily.
    pub fn new(
        target: &Target,
        connections_max: usize,
        shared: Shared,
        limits: &Limits,
        plans: Plans,
    ) -> StoreResult<Self> {
        let call_timeout = Duration::from_millis(limits.store_call_timeout_ms);
        let mut session = session_settings(limits, plans, target);
        let pooler = target
            .is_pooled
            .then(|| Arc::new(Pooler::new(std::mem::take(&mut session))));
        let connections = Connections::new(
            target,
            connections_max,
            session,
            call_timeout,
            shared.connections.clone(),
        )?;

        let generation = Mutex::new(shared.server_generation.current());
        Ok(Self {
            connections,
            pooler,
            shared,
            generation,
            call_timeout,
            answer_timeout: answer_timeout(limits),
        })
    }

    /// The current generation; drops connections of earlier ones.
    fn generation(&self) -> u64 {
        let mut known = self.generation.lock();
        let current = self.shared.server_generation.current();
        if *known != current {
            *known = current;
            self.connections.clear();
        }
        current
    }

    async fn connect(&self, answer_timeout: Option<Duration>) -> Result<Connection, Failure> {
        let background_permit = if background::is_current() {
            Box::pin(self.background_permit()).await
        } else {
            None
        };
        let terms = Terms {
            server_generation: self.shared.server_generation.clone(),
            generation: self.generation(),
            answer_timeout,
            pooler: self.pooler.clone(),
            _background_permit: background_permit,
        };

        Ok(Arc::new(Lease::new(
            metrics::pool_wait(self.connections.get()).await?,
            terms,
        )))
    }

    /// Periodic jobs wake together, and would each keep a connection open. One that takes long
    /// holds up no other.
    async fn background_permit(&self) -> Option<OwnedSemaphorePermit> {
        tokio::time::timeout(
            BACKGROUND_WAIT,
            self.shared.background_permit.clone().acquire_owned(),
        )
        .await
        .ok()?
        .ok()
    }

    /// Runs statements that may be applied twice, without a ticket or a transaction around them.
    pub async fn repeatable<T, Fut>(&self, run: impl Fn(Connection) -> Fut) -> StoreResult<T>
    where
        Fut: Future<Output = Result<T, Failure>>,
    {
        self.read(run).await
    }

    /// Runs a read-only call, retrying transient failures until the call timeout.
    pub async fn read<T, Fut>(&self, run: impl Fn(Connection) -> Fut) -> StoreResult<T>
    where
        Fut: Future<Output = Result<T, Failure>>,
    {
        let mut retries = Retries::new();
        let trying = async {
            loop {
                match self.try_read(&run).await {
                    Ok(result) => return Ok(result),
                    Err(failure) => retries.after(failure).await?,
                }
            }
        };
        let ended = tokio::time::timeout(self.call_timeout, trying).await;
        ended.unwrap_or_else(|_| Err(retries.over()))
    }

    async fn try_read<T, Fut>(&self, run: &impl Fn(Connection) -> Fut) -> Result<T, Failure>
    where
        Fut: Future<Output = Result<T, Failure>>,
    {
        let connection = self.connect(Some(self.answer_timeout)).await?;
        connection.set_at_rest(false);
        let running = pin!(run(connection.clone()));
        let result = if self.pooler.is_some() {
            Box::pin(connection.in_transaction(running)).await
        } else {
            running.await
        };
        connection.set_at_rest(!matches!(&result, Err(Failure::Sql(_) | Failure::NoAnswer)));
        let Err(failure) = result else { return result };
        connection.note_failure(&failure);
        Box::pin(prepare_retry(&connection, &failure)).await?;
        Err(failure)
    }

    /// Runs a transaction with retries, applying it at most once.
    ///
    /// After an error from `run`, nothing has changed. If the database stays unavailable until the
    /// timeout, the outcome is unknown.
    pub async fn write<T, Fut>(&self, run: impl Fn(Connection) -> Fut) -> StoreResult<T>
    where
        Fut: Future<Output = Result<T, Failure>>,
    {
        self.write_within(None, run).await
    }

    /// Like [`Self::write`]. With a `lock_wait`, it fails with `Locked` as soon as it has waited
    /// that long for one lock.
    pub async fn write_within<T, Fut>(
        &self,
        lock_wait: Option<Duration>,
        run: impl Fn(Connection) -> Fut,
    ) -> StoreResult<T>
    where
        Fut: Future<Output = Result<T, Failure>>,
    {
        let ticket = self.shared.tickets.take();
        let mut in_doubt = None;
        let mut retries = Retries::new();
        let trying = async {
            loop {
                match self
                    .try_write(&ticket, lock_wait, &mut in_doubt, &run)
                    .await
                {
                    Ok(result) => return Ok(result),
                    Err(failure)
                        if lock_wait.is_some()
                            && in_doubt.is_none()
                            && failure.is_lock_conflict() =>
                    {
                        metrics::LOCK_TIMEOUTS.inc();
                        return Err(StoreError::Locked);
                    }
                    Err(failure) => retries.after(failure).await?,
                }
            }
        };
        let ended = tokio::time::timeout(self.call_timeout, trying).await;
        ended.unwrap_or_else(|_| Err(retries.over()))
    }

    /// `in_doubt` holds the result to return if an unacknowledged COMMIT turns out to have
    /// succeeded.
    async fn try_write<T, Fut>(
        &self,
        ticket: &Ticket,
        lock_wait: Option<Duration>,
        in_doubt: &mut Option<T>,
        run: &impl Fn(Connection) -> Fut,
    ) -> Result<T, Failure>
    where
        Fut: Future<Output = Result<T, Failure>>,
    {
        let connection = self.connect(Some(self.answer_timeout)).await?;
        connection.set_at_rest(false);
        let mut begin = ticket.begin();
        begin.extend(
            lock_wait.map(|wait| format!("; SET LOCAL lock_timeout = {}", wait.as_millis().max(1))),
        );

        let ended = match connection
            .begin_with(&begin, pin!(run(connection.clone())))
            .await
        {
            Ok(Ok(result)) => {
                *in_doubt = Some(result);
                let committed = connection.commit().await;
                // The server has refused a deferred statement, so it is certain that nothing was
                // committed.
                in_doubt.take_if(|_| committed.as_ref().is_err_and(Failure::is_lock_conflict));
                committed
            }
            Err(failure) if failure.is_unique_violation() && in_doubt.is_some() => {
                self.undo(&connection, &failure).await;
                return in_doubt.take().ok_or(failure);
            }
            Err(failure) | Ok(Err(failure)) => Err(failure),
        };

        if let Err(failure) = ended {
            self.undo(&connection, &failure).await;
            Box::pin(prepare_retry(&connection, &failure)).await?;
            return Err(failure);
        }

        connection.set_at_rest(true);
        in_doubt.take().ok_or_else(|| {
            StoreError::Unavailable("internal error: the result of a database call was lost".into())
                .into()
        })
    }

    /// Rolls back a failed transaction, unless the connection is broken.
    async fn undo(&self, connection: &Connection, failure: &Failure) {
        connection.note_failure(failure);
        let is_broken = match failure {
            Failure::Sql(error) => error.code().is_none(),
            Failure::NoAnswer => true,
            _ => false,
        };
        if !is_broken && connection.roll_back().await.is_ok() {
            // Discard a connection whose prepared statements predate a migration.
            let is_outdated = matches!(failure, Failure::Sql(error)
                if error.code() == Some(&SqlState::FEATURE_NOT_SUPPORTED));
            connection.set_at_rest(!is_outdated);
        }
    }

    /// Runs a call on one connection, without retries or a timeout.
    pub async fn once<T, Fut>(&self, run: impl FnOnce(Connection) -> Fut) -> StoreResult<T>
    where
        Fut: Future<Output = Result<T, Failure>>,
    {
        let connection = self.connect(None).await?;
        connection.set_at_rest(false);
        let result = run(connection.clone()).await;
        connection.set_at_rest(result.is_ok());
        Ok(result.inspect_err(|failure| connection.note_failure(failure))?)
    }

    /// Closes idle connections and rejects further checkouts.
    pub fn close(&self) {
        self.connections.close();
    }
}
