//! The connection pool, and retries that never apply a write twice.
//!
//! A write transaction is retried after a lost connection, a serialisation failure or a deadlock.
//! But if only the reply to COMMIT was lost, the write may already have taken effect. To detect
//! this, each write first inserts a unique id, called its ticket, into the table `writes`. A retry
//! inserts the same ticket, and has to wait until the earlier transaction has ended. If that
//! transaction committed, the insert fails, and the earlier result is returned. A ticket is
//! committed together with its write, so this also works after a failover.
//!
//! Each connection belongs to a [`ServerGeneration`]. When the server fails, the generation ends,
//! and no pool reuses its connections. The server counts as failed if a connection finds it down or
//! read-only, or if a statement still has no reply long after the server's own timeout. A store
//! call that times out as a whole does not end the generation, because that does not prove that the
//! server has failed.
//!
//! A new connection may lead to another server, which may lack the last commits. The [`Witness`]
//! inspects that server before any call uses it. If commits of this process are missing, the calls
//! that were already running fail, because their statements may build on those commits.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use muster_platform::background;
use muster_protocol::limits::Limits;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_postgres::error::SqlState;

use super::connect::ConnectionTarget;
use super::connections::{PoolConnections, PoolRegistry};
use super::lease::{ConnectionLease, LeaseOptions, ServerGeneration};
use super::pooler::Pooler;
use super::retries::{CallRetries, prepare_retry};
use super::session::{PlanningMode, reply_timeout, session_settings};
use super::tickets::{TicketIssuer, WriteTicket};
use super::witness::{OwnCommit, Witness, WitnessMark};
pub use crate::sql::failure::SqlFailure;
use crate::{StoreError, StoreResult, metrics};

/// How long a background job waits for another background job to return its connection.
const BACKGROUND_WAIT: Duration = Duration::from_millis(100);

pub type PooledConnection = Arc<ConnectionLease>;

/// A connection pool for one kind of work: general store calls, chunk appends or analytics.
pub struct PostgresPool {
    connections: Arc<PoolConnections>,
    pooler: Option<Arc<Pooler>>,
    shared: SharedPoolState,
    /// The value of `ServerGeneration` when the pooled connections were opened. If that counter has
    /// advanced since, the server has failed and the connections must be discarded.
    generation: Mutex<u64>,
    call_timeout: Duration,
    reply_timeout: Duration,
    /// False if the pool's writes do not wait to be durable, so that a failover may lose them.
    has_durable_writes: bool,
}

/// State shared by all pools of a store.
#[derive(Clone, Debug)]
pub struct SharedPoolState {
    pub tickets: Arc<TicketIssuer>,
    pub server_generation: Arc<ServerGeneration>,
    pub connections: Arc<PoolRegistry>,
    pub witness: Arc<Witness<ConnectionLease>>,
    background_permit: Arc<Semaphore>,
}

impl Default for SharedPoolState {
    fn default() -> Self {
        Self {
            tickets: TicketIssuer::new(),
            server_generation: Arc::default(),
            connections: Arc::default(),
            witness: Arc::default(),
            background_permit: Arc::new(Semaphore::new(1)),
        }
    }
}

impl PostgresPool {
    /// Connections are opened lazily.
    pub fn new(
        target: &ConnectionTarget,
        connections_max: usize,
        shared: SharedPoolState,
        limits: &Limits,
        plans: PlanningMode,
    ) -> StoreResult<Self> {
        let call_timeout = Duration::from_millis(limits.store_call_timeout_ms);
        let mut session = session_settings(limits, plans, target);
        let pooler = target
            .is_pooled
            .then(|| Arc::new(Pooler::new(std::mem::take(&mut session))));
        let connections = PoolConnections::new(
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
            reply_timeout: reply_timeout(limits),
            has_durable_writes: true,
        })
    }

    /// Declares that the pool's writes turn `synchronous_commit` off. Their loss is not reported.
    #[must_use]
    pub fn without_durable_writes(mut self) -> Self {
        self.has_durable_writes = false;
        self
    }

    pub fn witness(&self) -> &Witness<ConnectionLease> {
        &self.shared.witness
    }

    /// Returns the number of this process's next ticket.
    pub fn next_ticket_number(&self) -> u64 {
        self.shared.tickets.next_number()
    }

    /// Returns the current server generation, a counter that advances when the database server
    /// fails. If it has advanced since the last call, this closes the idle connections.
    fn generation(&self) -> u64 {
        let mut pool_generation = self.generation.lock();
        let current = self.shared.server_generation.current();
        if *pool_generation != current {
            *pool_generation = current;
            self.connections.clear();
        }
        current
    }

    /// Borrows a connection for a call that began at `call_began`.
    async fn connect(
        &self,
        reply_timeout: Option<Duration>,
        call_began: WitnessMark,
    ) -> Result<PooledConnection, SqlFailure> {
        let background_permit = if background::is_current() {
            Box::pin(self.background_permit()).await
        } else {
            None
        };

        // Read the mark before the generation. An inspection ends the generation when it begins, so
        // a connection from before the inspection is then never borrowed with a newer mark.
        let witness_mark = self.witness().mark();
        if witness_mark.losses != call_began.losses {
            let problem = "the database has changed servers and lacks recent writes. Retry later";
            return Err(StoreError::Unavailable(problem.into()).into());
        }

        let terms = LeaseOptions {
            witness_mark,
            server_generation: self.shared.server_generation.clone(),
            generation: self.generation(),
            reply_timeout,
            pooler: self.pooler.clone(),
            _background_permit: background_permit,
        };

        let borrowed = metrics::pool_wait(self.connections.get()).await?;
        let connection = Arc::new(ConnectionLease::new(borrowed, terms));
        if !self.witness().is_watching() {
            return Ok(connection);
        }

        let mut server = self.witness().server_since(witness_mark);
        if server.is_none() || connection.is_new() {
            Box::pin(self.check_server(&connection)).await?;
            server = self.witness().server_since(witness_mark);
        }

        // After an inspection, the call starts over with a connection of the new generation.
        connection.require_server(server.ok_or(SqlFailure::ServerChanged)?);
        Ok(connection)
    }

    /// Finds out which server a connection leads to, and has that server inspected if it is new.
    async fn check_server(&self, connection: &ConnectionLease) -> Result<(), SqlFailure> {
        connection.set_reusable(false);
        let checked = async {
            let server = if self.pooler.is_some() {
                connection.in_transaction(connection.server_name()).await?
            } else {
                connection.server_name().await?
            };
            let retire_connections = || self.shared.server_generation.end_current();
            self.witness()
                .inspect(server, connection, retire_connections)
                .await
        };

        checked
            .await
            .inspect_err(|failure| connection.record_failure(failure))?;
        connection.set_reusable(true);
        Ok(())
    }

    fn record_commit(&self, mark: WitnessMark, ticket: &WriteTicket) -> Result<(), SqlFailure> {
        if !self.has_durable_writes {
            return Ok(());
        }
        self.witness()
            .record(mark, OwnCommit::Ticket(ticket.number()))
    }

    /// Waits until no other background job is using a connection, so that the jobs take turns on
    /// one connection. Periodic jobs wake up at the same time, and would otherwise each open their
    /// own. The wait has a short timeout, so that one slow job does not delay the others.
    async fn background_permit(&self) -> Option<OwnedSemaphorePermit> {
        tokio::time::timeout(
            BACKGROUND_WAIT,
            self.shared.background_permit.clone().acquire_owned(),
        )
        .await
        .ok()?
        .ok()
    }

    /// Runs statements that are safe to apply twice, and so need no ticket or transaction.
    pub async fn run_idempotent<T, Fut>(
        &self,
        run: impl Fn(PooledConnection) -> Fut,
    ) -> StoreResult<T>
    where
        Fut: Future<Output = Result<T, SqlFailure>>,
    {
        self.read(run).await
    }

    /// Runs a read-only call, retrying transient failures until the call timeout.
    pub async fn read<T, Fut>(&self, run: impl Fn(PooledConnection) -> Fut) -> StoreResult<T>
    where
        Fut: Future<Output = Result<T, SqlFailure>>,
    {
        let call_began = self.witness().mark();
        let mut retries = CallRetries::new();
        let retry_loop = async {
            loop {
                match self.try_read(call_began, &run).await {
                    Ok(result) => return Ok(result),
                    Err(failure) => retries.back_off(failure).await?,
                }
            }
        };

        let outcome = tokio::time::timeout(self.call_timeout, retry_loop).await;
        outcome.unwrap_or_else(|_| Err(retries.into_timeout_error()))
    }

    async fn try_read<T, Fut>(
        &self,
        call_began: WitnessMark,
        run: &impl Fn(PooledConnection) -> Fut,
    ) -> Result<T, SqlFailure>
    where
        Fut: Future<Output = Result<T, SqlFailure>>,
    {
        let connection = self.connect(Some(self.reply_timeout), call_began).await?;
        connection.set_reusable(false);

        let running = pin!(run(connection.clone()));
        let result = if self.pooler.is_some() {
            Box::pin(connection.in_transaction(running)).await
        } else {
            running.await
        };

        connection.set_reusable(!matches!(
            &result,
            Err(SqlFailure::Sql(_) | SqlFailure::NoReply | SqlFailure::ServerChanged)
        ));

        let Err(failure) = result else { return result };
        connection.record_failure(&failure);
        Box::pin(prepare_retry(&connection, &failure)).await?;
        Err(failure)
    }

    /// Runs a transaction with retries, applying it at most once.
    ///
    /// If `run` returns an error, nothing has been changed. If the database stays unavailable until
    /// the timeout, the outcome is unknown.
    pub async fn write<T, Fut>(&self, run: impl Fn(PooledConnection) -> Fut) -> StoreResult<T>
    where
        Fut: Future<Output = Result<T, SqlFailure>>,
    {
        self.write_with_lock_timeout(None, run).await
    }

    /// Like [`Self::write`], but fails with `Locked` if any single lock takes longer than
    /// `lock_wait` to acquire.
    pub async fn write_with_lock_timeout<T, Fut>(
        &self,
        lock_wait: Option<Duration>,
        run: impl Fn(PooledConnection) -> Fut,
    ) -> StoreResult<T>
    where
        Fut: Future<Output = Result<T, SqlFailure>>,
    {
        let call_began = self.witness().mark();
        let ticket = self.shared.tickets.issue();
        let mut unconfirmed_result = None;
        let mut retries = CallRetries::new();

        let retry_loop = async {
            loop {
                match self
                    .try_write(
                        call_began,
                        &ticket,
                        lock_wait,
                        &mut unconfirmed_result,
                        &run,
                    )
                    .await
                {
                    Ok(result) => return Ok(result),
                    Err(failure)
                        if lock_wait.is_some()
                            && unconfirmed_result.is_none()
                            && failure.is_lock_conflict() =>
                    {
                        metrics::LOCK_TIMEOUTS.inc();
                        return Err(StoreError::Locked);
                    }
                    Err(failure) => retries.back_off(failure).await?,
                }
            }
        };

        let outcome = tokio::time::timeout(self.call_timeout, retry_loop).await;
        outcome.unwrap_or_else(|_| Err(retries.into_timeout_error()))
    }

    /// Makes one attempt at a write. If the reply to COMMIT is lost, the attempt's result stays in
    /// `unconfirmed_result`. The next attempt returns that result if it finds that the COMMIT
    /// succeeded.
    async fn try_write<T, Fut>(
        &self,
        call_began: WitnessMark,
        ticket: &WriteTicket,
        lock_wait: Option<Duration>,
        unconfirmed_result: &mut Option<T>,
        run: &impl Fn(PooledConnection) -> Fut,
    ) -> Result<T, SqlFailure>
    where
        Fut: Future<Output = Result<T, SqlFailure>>,
    {
        let connection = self.connect(Some(self.reply_timeout), call_began).await?;
        connection.set_reusable(false);

        let mut begin = ticket.begin_sql();
        if let Some(wait) = lock_wait {
            begin.push_str(&format!(
                "; SET LOCAL lock_timeout = {}",
                wait.as_millis().max(1)
            ));
        }

        let outcome = match connection
            .begin_with(&begin, pin!(run(connection.clone())))
            .await
        {
            Ok(Ok(result)) => {
                *unconfirmed_result = Some(result);
                let committed = connection.commit().await;
                if committed.as_ref().is_err_and(SqlFailure::is_lock_conflict) {
                    // The server rejected a deferred statement, so nothing was committed.
                    *unconfirmed_result = None;
                }
                committed.and_then(|()| self.record_commit(connection.witness_mark(), ticket))
            }
            Err(failure) if failure.is_unique_violation() && unconfirmed_result.is_some() => {
                // The ticket already exists, so the earlier attempt did commit.
                self.roll_back_failed(&connection, &failure).await;
                self.record_commit(connection.witness_mark().for_earlier_commit(), ticket)?;
                return unconfirmed_result.take().ok_or(failure);
            }
            Err(failure) | Ok(Err(failure)) => Err(failure),
        };

        if let Err(failure) = outcome {
            self.roll_back_failed(&connection, &failure).await;
            Box::pin(prepare_retry(&connection, &failure)).await?;
            return Err(failure);
        }

        connection.set_reusable(true);
        unconfirmed_result.take().ok_or_else(|| {
            StoreError::Unavailable("internal error: the result of a database call was lost".into())
                .into()
        })
    }

    /// Rolls back a failed transaction, unless the connection is broken.
    async fn roll_back_failed(&self, connection: &PooledConnection, failure: &SqlFailure) {
        connection.record_failure(failure);
        let is_broken = match failure {
            SqlFailure::Sql(error) => error.code().is_none(),
            SqlFailure::NoReply => true,
            _ => false,
        };
        if !is_broken && connection.roll_back().await.is_ok() {
            // Discard a connection whose prepared statements predate a migration.
            let is_outdated = matches!(failure, SqlFailure::Sql(error)
                if error.code() == Some(&SqlState::FEATURE_NOT_SUPPORTED));
            connection.set_reusable(!is_outdated);
        }
    }

    /// Runs a call on one connection, without retries or a timeout.
    pub async fn run_once<T, Fut>(
        &self,
        run: impl FnOnce(PooledConnection) -> Fut,
    ) -> StoreResult<T>
    where
        Fut: Future<Output = Result<T, SqlFailure>>,
    {
        let connection = self.connect(None, self.witness().mark()).await?;
        connection.set_reusable(false);
        let result = run(connection.clone()).await;
        connection.set_reusable(result.is_ok());
        Ok(result.inspect_err(|failure| connection.record_failure(failure))?)
    }

    /// Closes idle connections and rejects further checkouts.
    pub fn close(&self) {
        self.connections.close();
    }
}
