//! Database errors, classified by whether a retry may succeed.

use tokio_postgres::error::SqlState;

use crate::StoreError;

/// The SQLSTATE that Muster's SQL function `muster_require` raises if its argument is false.
/// Transactions use that function to check that their cached data is still current.
const ASSUMPTION_FAILED: &str = "MU001";

/// Why one attempt of a store call failed.
#[derive(Debug)]
pub enum SqlFailure {
    /// The call failed with a store error, which is returned to the caller without a retry.
    Refused(StoreError),
    /// A PostgreSQL server or connection error.
    Sql(tokio_postgres::Error),
    /// No connection was available.
    NoConnection(String),
    /// No reply arrived, even though the server's statement timeout expired long ago.
    NoReply,
    /// The connection may lead to another server than the one that the node has inspected.
    ServerChanged,
    /// The call can succeed after these repair statements have been run, each in its own
    /// transaction.
    RetryAfter(Vec<String>),
}

impl From<StoreError> for SqlFailure {
    fn from(error: StoreError) -> Self {
        Self::Refused(error)
    }
}

impl From<tokio_postgres::Error> for SqlFailure {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Sql(error)
    }
}

impl From<SqlFailure> for StoreError {
    fn from(failure: SqlFailure) -> Self {
        match failure {
            SqlFailure::Refused(error) => error,
            SqlFailure::Sql(error) if error.code() == Some(&SqlState::UNIQUE_VIOLATION) => {
                Self::AlreadyExists
            }
            SqlFailure::Sql(error)
                if error
                    .code()
                    .is_some_and(|code| code.code() == ASSUMPTION_FAILED) =>
            {
                Self::Conflict
            }
            SqlFailure::Sql(error) => Self::Unavailable(error_message(&error)),
            SqlFailure::NoConnection(problem) => Self::Unavailable(problem),
            SqlFailure::RetryAfter(_) => {
                Self::Unavailable("some of a stream's chunks cannot be read".into())
            }
            SqlFailure::NoReply => Self::Unavailable("no answer in time".into()),
            SqlFailure::ServerChanged => {
                Self::Unavailable("the database server has changed. Retry later".into())
            }
        }
    }
}

/// Returns the error's message, without the statement's parameters.
fn error_message(error: &tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(error) => format!("{} ({})", error.message(), error.code().code()),
        None => std::iter::successors(Some(error as &dyn std::error::Error), |error| {
            error.source()
        })
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(": "),
    }
}

impl SqlFailure {
    /// Whether a retry may succeed.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Refused(_) => false,
            Self::NoConnection(_) | Self::NoReply | Self::ServerChanged | Self::RetryAfter(_) => {
                true
            }
            Self::Sql(error) => match error.code() {
                Some(code) => {
                    [
                        SqlState::T_R_SERIALIZATION_FAILURE,
                        SqlState::T_R_DEADLOCK_DETECTED,
                        SqlState::ADMIN_SHUTDOWN,
                        SqlState::CRASH_SHUTDOWN,
                        SqlState::CANNOT_CONNECT_NOW,
                        SqlState::IDLE_IN_TRANSACTION_SESSION_TIMEOUT,
                        SqlState::IDLE_SESSION_TIMEOUT,
                        SqlState::TOO_MANY_CONNECTIONS,
                        // The server has become a standby. Another server accepts writes, or soon
                        // will.
                        SqlState::READ_ONLY_SQL_TRANSACTION,
                        // The statement was prepared before another node migrated the database.
                        SqlState::FEATURE_NOT_SUPPORTED,
                        // Behind a connection pooler, another process has left a prepared statement
                        // with the same name.
                        SqlState::DUPLICATE_PSTATEMENT,
                        // This error only says that an earlier statement in the same round trip
                        // failed. The earlier statement's own error has not been read yet.
                        SqlState::IN_FAILED_SQL_TRANSACTION,
                    ]
                    .contains(code)
                        || code.code().starts_with("08")
                }
                None => is_connection_error(error),
            },
        }
    }

    /// Whether the statement failed only because an earlier statement aborted the transaction.
    #[must_use]
    pub fn is_transaction_aborted(&self) -> bool {
        matches!(self, Self::Sql(error) if error.code() == Some(&SqlState::IN_FAILED_SQL_TRANSACTION))
    }

    /// Whether a unique constraint was violated.
    #[must_use]
    pub fn is_unique_violation(&self) -> bool {
        matches!(self, Self::Sql(error) if error.code() == Some(&SqlState::UNIQUE_VIOLATION))
    }

    /// Whether this is a lock timeout or a deadlock.
    #[must_use]
    pub fn is_lock_conflict(&self) -> bool {
        let codes = [
            SqlState::LOCK_NOT_AVAILABLE,
            SqlState::T_R_DEADLOCK_DETECTED,
        ];
        matches!(self, Self::Sql(error) if error.code().is_some_and(|code| codes.contains(code)))
    }

    /// Whether the server is down, hung, stopping, read-only or replaced. None of the connections to
    /// that server can then be used.
    #[must_use]
    pub fn is_server_failure(&self) -> bool {
        let Self::Sql(error) = self else {
            return matches!(self, Self::NoReply | Self::ServerChanged);
        };

        match error.code() {
            Some(code) => [
                SqlState::READ_ONLY_SQL_TRANSACTION,
                SqlState::ADMIN_SHUTDOWN,
                SqlState::CRASH_SHUTDOWN,
                SqlState::CANNOT_CONNECT_NOW,
            ]
            .contains(code),
            None => is_connection_error(error),
        }
    }
}

fn is_connection_error(error: &tokio_postgres::Error) -> bool {
    error.is_closed()
        || std::iter::successors(std::error::Error::source(error), |error| error.source())
            .any(|source| source.is::<std::io::Error>())
}
