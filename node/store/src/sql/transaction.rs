//! Wraps transactions so that they all have the same type, whatever code they run and whatever they
//! return.
//!
//! Each database backend runs all transactions through the same code for retries, timeouts and
//! group commits. With the concrete types erased, that code is compiled once instead of once for
//! each transaction.

use std::any::Any;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use futures_util::future::BoxFuture;

use super::sqlite::SqliteConnection;
use super::{Sql, SqlFailure};
use crate::{StoreError, StoreResult};

/// Builds a [`Transaction`] from `|sql| statements`. The statements own the values that they
/// capture, and may run more than once.
///
/// This is a macro because the compiler can prove that an async closure's future is `Send` only
/// where the closure's concrete type is known.
macro_rules! transaction {
    (|$sql:ident| $statements:expr) => {
        $crate::sql::Transaction::new(
            async move |$sql| $statements,
            |closure, sql| Box::pin(closure(sql)),
        )
    };
}
pub(crate) use transaction;

/// The type-erased result of a transaction.
pub(crate) type ErasedOutput = Box<dyn Any + Send>;

type TransactionFuture<'a, T> = BoxFuture<'a, Result<T, SqlFailure>>;

type CallClosure<F, T> = for<'a> fn(&'a F, &'a Sql<'a>) -> TransactionFuture<'a, T>;

/// A transaction whose result is a `T`.
pub(crate) struct Transaction<T> {
    pub statements: ErasedTransaction,
    output: PhantomData<fn() -> T>,
}

impl<T: Send + 'static> Transaction<T> {
    pub fn new<F>(closure: F, call: CallClosure<F, T>) -> Self
    where
        F: AsyncFn(&Sql<'_>) -> Result<T, SqlFailure> + Send + Sync + 'static,
    {
        Self {
            statements: ErasedTransaction(Box::new((closure, call))),
            output: PhantomData,
        }
    }
}

/// The type-erased code of a transaction.
pub(crate) struct ErasedTransaction(Box<dyn RunErased>);

impl ErasedTransaction {
    pub fn run<'a>(&'a self, sql: &'a Sql<'a>) -> TransactionFuture<'a, ErasedOutput> {
        self.0.run(sql)
    }

    pub fn run_embedded(&self, connection: &SqliteConnection) -> StoreResult<ErasedOutput> {
        ready(self.run(&Sql::Sqlite(connection)))
    }
}

trait RunErased: Send + Sync {
    fn run<'a>(&'a self, sql: &'a Sql<'a>) -> TransactionFuture<'a, ErasedOutput>;
}

impl<F: Send + Sync, T: Send + 'static> RunErased for (F, CallClosure<F, T>) {
    fn run<'a>(&'a self, sql: &'a Sql<'a>) -> TransactionFuture<'a, ErasedOutput> {
        let (closure, call) = self;
        Box::pin(EraseOutput(call(closure, sql)))
    }
}

/// Wraps a transaction's future, and boxes its result.
struct EraseOutput<'a, T>(TransactionFuture<'a, T>);

impl<T: Send + 'static> Future for EraseOutput<'_, T> {
    type Output = Result<ErasedOutput, SqlFailure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(match ready!(self.0.as_mut().poll(context)) {
            Ok(result) => Ok(Box::new(result)),
            Err(failure) => Err(failure),
        })
    }
}

/// The future of a database backend that is running a type-erased transaction.
pub(crate) type Execution<'a> = BoxFuture<'a, StoreResult<ErasedOutput>>;

/// Wraps the execution of a `Transaction<T>`, and downcasts its result back to `T`.
#[must_use]
pub(crate) struct TypedExecution<'a, T>(Execution<'a>, PhantomData<fn() -> T>);

impl<'a, T> TypedExecution<'a, T> {
    pub fn new(execution: Execution<'a>) -> Self {
        Self(execution, PhantomData)
    }
}

impl<T: 'static> Future for TypedExecution<'_, T> {
    type Output = StoreResult<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(
            match ready!(self.0.as_mut().poll(context)).map(ErasedOutput::downcast) {
                Ok(Ok(result)) => Ok(*result),
                Ok(Err(_)) => Err(StoreError::Unavailable(
                    "internal error: a transaction returned an unexpected type".into(),
                )),
                Err(error) => {
                    error.count();
                    Err(error)
                }
            },
        )
    }
}

/// Runs a future that uses only the SQLite store. Such a future never waits, so one poll completes
/// it.
pub fn ready<T>(future: impl Future<Output = Result<T, SqlFailure>>) -> StoreResult<T> {
    match std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result.map_err(StoreError::from),
        Poll::Pending => Err(StoreError::Unavailable(
            "internal error: a call to the embedded store did not finish synchronously".into(),
        )),
    }
}
