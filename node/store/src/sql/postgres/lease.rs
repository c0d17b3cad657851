//! A connection that is borrowed from the pool, with the logic that pipelines its statements.
//!
//! On a remote database, round trips cost more than statements do. Two techniques save round trips:
//!
//! * BEGIN is sent together with a transaction's first SELECT statements. Any other statement waits
//!   for BEGIN's reply, because it would be committed on its own if BEGIN had failed.
//! * A *deferred* statement is one whose result is not needed. It is sent together with the next
//!   statement or with COMMIT, which also reports the deferred statement's error.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use deadpool_postgres::Object;
use futures_util::future::{BoxFuture, MaybeDone, maybe_done, try_join};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use super::connections::BorrowedConnection;
use super::parameters::{EncodedParameter, Parameter};
use super::pooler::{Pooler, PreparedStatement};
use super::witness::{SERVER_START_TIME, ServerName, WitnessMark};
use crate::StoreError;
use crate::sql::failure::SqlFailure;

/// The future of a running statement. It is boxed, because a transaction with many statements would
/// otherwise have a very large future.
type StatementFuture<'a, T> = BoxFuture<'a, Result<T, SqlFailure>>;

/// A counter that advances whenever the database server fails or becomes read-only. Connections
/// from an earlier generation are never reused.
#[derive(Debug, Default)]
pub struct ServerGeneration(AtomicU64);

impl ServerGeneration {
    pub(super) fn current(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Advances the counter, because a connection has reached another server.
    pub(super) fn end_current(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Advances the counter, because a connection that belongs to `generation` has seen the server
    /// fail. Many connections may report the same failure, so nothing happens if the counter has
    /// already moved past `generation`.
    fn end(&self, generation: u64) {
        let ended = self.0.compare_exchange(
            generation,
            generation + 1,
            Ordering::Relaxed,
            Ordering::Relaxed,
        );
        if ended.is_ok() {
            tracing::warn!(
                "the database server is unreachable or read-only; reopening all connections"
            );
        }
    }
}

/// The state and settings that a pool passes along with a borrowed connection.
pub(super) struct LeaseOptions {
    pub server_generation: Arc<ServerGeneration>,
    /// The value of `server_generation` when the connection was borrowed.
    pub generation: u64,
    pub witness_mark: WitnessMark,
    /// How long to wait for the reply to a statement. `None` waits indefinitely.
    pub reply_timeout: Option<Duration>,
    pub pooler: Option<Arc<Pooler>>,
    pub _background_permit: Option<OwnedSemaphorePermit>,
}

struct DeferredStatement {
    statement: PreparedStatement,
    parameters: Vec<EncodedParameter>,
}

/// A borrowed connection. When dropped, it returns to the pool, unless a statement may still be
/// running or its server has failed.
pub struct ConnectionLease {
    object: Option<BorrowedConnection>,
    options: LeaseOptions,
    /// False while a statement or transaction may be in progress.
    is_reusable: AtomicBool,
    /// The number of replies that have been received.
    reply_count: AtomicU64,
    /// Whether BEGIN has been sent and its reply is still outstanding.
    is_begin_pending: watch::Sender<bool>,
    deferred: Mutex<Vec<DeferredStatement>>,
    /// The only server on which a pooler may run this connection's transactions.
    required_server: OnceLock<Arc<ServerName>>,
}

impl ConnectionLease {
    pub(super) fn new(object: BorrowedConnection, terms: LeaseOptions) -> Self {
        Self {
            object: Some(object),
            options: terms,
            is_reusable: AtomicBool::new(true),
            reply_count: AtomicU64::new(0),
            is_begin_pending: watch::Sender::new(false),
            deferred: Mutex::default(),
            required_server: OnceLock::new(),
        }
    }

    pub fn witness_mark(&self) -> WitnessMark {
        self.options.witness_mark
    }

    /// Returns whether the connection is borrowed for the first time.
    pub(super) fn is_new(&self) -> bool {
        self.object()
            .is_ok_and(|object| Object::metrics(object).recycle_count == 0)
    }

    pub(super) fn require_server(&self, server: Arc<ServerName>) {
        self.required_server.get_or_init(|| server);
    }

    pub async fn server_name(&self) -> Result<ServerName, SqlFailure> {
        let query = format!(
            "SELECT {SERVER_START_TIME}, oid::bigint FROM pg_database WHERE datname = current_database()"
        );
        let row = self.one(&query, &[]).await?;
        Ok(ServerName {
            started_at: row.try_get(0)?,
            database_oid: row.try_get(1)?,
        })
    }

    fn object(&self) -> Result<&Object, SqlFailure> {
        self.object
            .as_ref()
            .map(|borrowed| &borrowed.object)
            .ok_or_else(|| SqlFailure::NoConnection("closed".into()))
    }

    /// Waits for one reply. The server's own statement timeout is shorter than the reply timeout,
    /// so a server that lets the reply timeout expire must be hanging.
    async fn wait_for_reply<T>(
        &self,
        mut request: Pin<&mut (dyn Future<Output = Result<T, tokio_postgres::Error>> + Send)>,
    ) -> Result<T, SqlFailure> {
        let Some(reply_timeout) = self.options.reply_timeout else {
            return Ok(request.await?);
        };

        loop {
            let replies_before = self.reply_count.load(Ordering::Relaxed);
            if let Ok(reply) = tokio::time::timeout(reply_timeout, request.as_mut()).await {
                self.reply_count.fetch_add(1, Ordering::Relaxed);
                return Ok(reply?);
            }
            // Replies to pipelined statements arrive in order, so this statement may be queued
            // behind others. Time out only if no reply has arrived at all.
            if self.reply_count.load(Ordering::Relaxed) == replies_before {
                return Err(SqlFailure::NoReply);
            }
        }
    }

    async fn prepare(&self, sql: &str) -> Result<PreparedStatement, SqlFailure> {
        let object = self.object()?;
        Ok(match &self.options.pooler {
            None => PreparedStatement::Named(
                self.wait_for_reply(Box::pin(object.prepare_cached(sql)).as_mut())
                    .await?,
            ),
            Some(pooler) => PreparedStatement::Unnamed(
                sql.into(),
                self.wait_for_reply(Box::pin(pooler.types(object, sql)).as_mut())
                    .await?,
            ),
        })
    }

    async fn wait_for_begin(&self, sql: &str) {
        if *self.is_begin_pending.borrow() && !sql.starts_with("SELECT") {
            // This cannot fail, because `self` owns the sender.
            drop(
                self.is_begin_pending
                    .subscribe()
                    .wait_for(|is_beginning| !is_beginning)
                    .await,
            );
        }
    }

    /// Sends the deferred statements followed by `next`, and waits for all replies. `next` must
    /// send its statement on its first poll.
    async fn send_after_deferred<T>(
        &self,
        next: impl Future<Output = Result<T, SqlFailure>>,
    ) -> Result<T, SqlFailure> {
        let deferred = std::mem::take(&mut *self.deferred.lock());
        let mut next = pin!(maybe_done(next));
        let mut deferred_results: Vec<_> = deferred
            .iter()
            .map(|statement| maybe_done(self.run_deferred(statement)))
            .collect();

        // Poll each future once by hand, which sends the statements in order. A combinator such as
        // `join_all` may yield before it has polled every future, and COMMIT could then overtake
        // some statements.
        poll_fn(|context| {
            for statement in &mut deferred_results {
                let _ = Pin::new(statement).poll(context);
            }
            let _ = next.as_mut().poll(context);
            Poll::Ready(())
        })
        .await;

        for statement in &mut deferred_results {
            take_result(Pin::new(statement)).await?;
        }
        take_result(next).await
    }

    fn run_deferred<'a>(&'a self, deferred: &'a DeferredStatement) -> StatementFuture<'a, u64> {
        Box::pin(async move {
            let parameters: Vec<Parameter<'_>> =
                deferred.parameters.iter().map(|value| value as _).collect();
            self.wait_for_reply(pin!(
                deferred.statement.execute(self.object()?, &parameters)
            ))
            .await
        })
    }

    /// Queues a statement, which will be sent just before the next statement that is not deferred.
    pub fn defer<'a>(
        &'a self,
        sql: &'a str,
        parameters: &'a [Parameter<'a>],
    ) -> StatementFuture<'a, ()> {
        Box::pin(async move {
            let statement = self.prepare(sql).await?;
            self.wait_for_begin(sql).await;
            let parameters = EncodedParameter::encode_all(parameters, statement.types())?;
            self.deferred.lock().push(DeferredStatement {
                statement,
                parameters,
            });
            Ok(())
        })
    }

    pub fn query<'a>(
        &'a self,
        sql: &'a str,
        parameters: &'a [Parameter<'a>],
    ) -> StatementFuture<'a, Vec<Row>> {
        Box::pin(async move {
            let statement = self.prepare(sql).await?;
            self.wait_for_begin(sql).await;
            self.send_after_deferred(
                self.wait_for_reply(pin!(statement.query(self.object()?, parameters))),
            )
            .await
        })
    }

    /// Runs a query without parameters, and returns its rows as a stream.
    pub async fn stream(&self, sql: &str) -> Result<tokio_postgres::RowStream, SqlFailure> {
        self.send_after_deferred(
            self.wait_for_reply(pin!(self.object()?.query_raw(sql, [0_i64; 0]))),
        )
        .await
    }

    /// Returns the first row of a query, if there is one.
    pub async fn optional(
        &self,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Option<Row>, SqlFailure> {
        Ok(self.query(sql, parameters).await?.into_iter().next())
    }

    /// Returns the first row of a query. Fails with `NotFound` if there is none.
    pub async fn one(&self, sql: &str, parameters: &[Parameter<'_>]) -> Result<Row, SqlFailure> {
        self.optional(sql, parameters)
            .await?
            .ok_or(SqlFailure::Refused(StoreError::NotFound))
    }

    /// Runs a query that returns a single number.
    pub async fn count(&self, sql: &str, parameters: &[Parameter<'_>]) -> Result<u64, SqlFailure> {
        let number: i64 = self.one(sql, parameters).await?.try_get(0)?;
        Ok(u64::try_from(number).unwrap_or(0))
    }

    /// Runs a statement and returns the number of changed rows.
    pub fn execute<'a>(
        &'a self,
        sql: &'a str,
        parameters: &'a [Parameter<'a>],
    ) -> StatementFuture<'a, u64> {
        Box::pin(async move {
            let statement = self.prepare(sql).await?;
            self.wait_for_begin(sql).await;
            self.send_after_deferred(
                self.wait_for_reply(pin!(statement.execute(self.object()?, parameters))),
            )
            .await
        })
    }

    /// Returns the types of a statement's parameters.
    pub async fn parameter_types(&self, sql: &str) -> Result<Vec<Type>, SqlFailure> {
        Ok(self.prepare(sql).await?.types().to_vec())
    }

    /// Runs statements without parameters, in one round trip.
    pub fn batch<'a>(&'a self, sql: &'a str) -> StatementFuture<'a, ()> {
        Box::pin(async move {
            self.wait_for_begin("").await;
            self.send_after_deferred(self.send_batch(sql)).await
        })
    }

    async fn send_batch(&self, sql: &str) -> Result<(), SqlFailure> {
        let required_server = self.required_server.get().map(Arc::as_ref);
        let sql_with_settings = self
            .options
            .pooler
            .as_ref()
            .and_then(|pooler| pooler.with_settings(sql, required_server));
        let outcome = self
            .wait_for_reply(pin!(
                self.object()?
                    .batch_execute(sql_with_settings.as_deref().unwrap_or(sql))
            ))
            .await;

        match outcome {
            Err(SqlFailure::Sql(error))
                if sql_with_settings.is_some()
                    && error.code() == Some(&SqlState::DIVISION_BY_ZERO) =>
            {
                Err(SqlFailure::ServerChanged)
            }
            outcome => outcome,
        }
    }

    /// Sends `begin`, and runs `statements` without waiting for the reply to `begin`. Fails only if
    /// `begin` fails.
    pub(super) async fn begin_with<T>(
        &self,
        begin: &str,
        statements: impl Future<Output = T>,
    ) -> Result<T, SqlFailure> {
        self.is_begin_pending.send_replace(true);
        let begun = async {
            self.send_batch(begin).await?;
            self.is_begin_pending.send_replace(false);
            Ok(())
        };
        try_join(begun, async { Ok(statements.await) })
            .await
            .map(|((), result)| result)
    }

    /// Commits the transaction, or rolls it back if a deferred statement has failed. There is no
    /// reply timeout, because COMMIT blocks while a synchronous standby is unavailable.
    pub(super) async fn commit(&self) -> Result<(), SqlFailure> {
        self.send_after_deferred(async { Ok(self.object()?.batch_execute("COMMIT").await?) })
            .await
    }

    pub(super) async fn roll_back(&self) -> Result<(), SqlFailure> {
        self.deferred.lock().clear();
        self.is_begin_pending.send_replace(false);
        self.send_batch("ROLLBACK").await
    }

    /// Wraps `call` in a transaction. Behind a pooler, even reads need a transaction, because
    /// session settings last for only one transaction there.
    pub(super) async fn in_transaction<T>(
        &self,
        call: impl Future<Output = Result<T, SqlFailure>>,
    ) -> Result<T, SqlFailure> {
        let ((), result) = try_join(self.send_batch("BEGIN"), async { Ok(call.await) }).await?;
        if !matches!(result, Err(SqlFailure::NoReply)) {
            // If a statement has failed, PostgreSQL treats COMMIT as ROLLBACK.
            self.batch("COMMIT").await?;
        }
        result
    }

    /// If the failure shows that the server itself is unusable, makes all pools discard their
    /// connections to that server. It does so by advancing the `server_generation` counter.
    pub(super) fn record_failure(&self, failure: &SqlFailure) {
        if failure.is_server_failure() {
            self.options.server_generation.end(self.options.generation);
        }
    }

    /// Sets whether the connection may return to the pool, and returns the previous value.
    pub(super) fn set_reusable(&self, is_at_rest: bool) -> bool {
        self.is_reusable.swap(is_at_rest, Ordering::Relaxed)
    }
}

/// Waits for a statement that may have finished already, and returns its result.
async fn take_result<T>(
    mut statement: Pin<&mut MaybeDone<impl Future<Output = Result<T, SqlFailure>>>>,
) -> Result<T, SqlFailure> {
    statement.as_mut().await;
    statement.take_output().unwrap_or(Err(SqlFailure::NoReply))
}

impl Drop for ConnectionLease {
    fn drop(&mut self) {
        let is_current = self.options.server_generation.current() == self.options.generation;
        let is_reusable = *self.is_reusable.get_mut() && is_current;

        if let Some(borrowed) = self.object.take()
            && !is_reusable
        {
            // Detaching the connection from the pool closes it.
            drop(Object::take(borrowed.object));
        }
    }
}
