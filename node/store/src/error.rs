//! Why a call to the store fails.

use muster_platform::reply::ReplyDropped;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::limits::Limit;
use muster_protocol::tasks::record::TaskStatus;

use crate::metrics::STORE_FAILURES;

/// The reason why a transaction failed. A failed transaction changes nothing, with one exception:
/// if the database became unreachable during the commit, the outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error("not found")]
    NotFound,
    #[error("already exists")]
    AlreadyExists,
    /// The owner's quota for this kind of record is used up.
    #[error("limit reached")]
    LimitReached,
    /// The task does not have the expected status. The value is its actual status.
    #[error("the task is {}", .0.as_str())]
    WrongStatus(TaskStatus),
    /// The record changed since it was read.
    #[error("the record changed after it was read, so the update was not saved")]
    Conflict,
    /// A debit exceeds the account's balance. The value is the available amount.
    #[error("insufficient balance")]
    InsufficientBalance(Amount),
    /// A check that needs the transaction's locks has rejected the change.
    #[error("{0}")]
    Refused(Box<Refusal>),
    /// Another node has taken over a task's output stream or a hosted agent's instance, so the
    /// caller may no longer write to it. The store detects this because the caller's epoch or
    /// sequence number is outdated. The *epoch* is a number that increases with each new owner.
    #[error("the write was rejected because another node has taken over from this node")]
    Fenced,
    /// The credential's user is suspended.
    #[error("the user is suspended")]
    Suspended,
    /// The transaction timed out while waiting for a lock that another transaction holds.
    #[error("another transaction holds a lock")]
    Locked,
    /// The store cannot be reached or written now.
    #[error("store unavailable: {0}")]
    Unavailable(String),
}

impl From<StoreError> for Refusal {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::NotFound => ErrorCode::NotFound.into(),
            StoreError::AlreadyExists => ErrorCode::AlreadyExists.into(),
            StoreError::LimitReached => ErrorCode::LimitReached.into(),
            StoreError::Refused(refusal) => *refusal,
            StoreError::Suspended => Self::with_message(
                ErrorCode::Unauthenticated,
                "this credential belongs to a suspended user",
            ),
            StoreError::InsufficientBalance(available) => {
                Self::new(ErrorCode::InsufficientBalance).with_detail("available", &available)
            }
            StoreError::WrongStatus(status) => {
                Self::wrong_status(ErrorCode::TaskNotActive, status.as_str())
            }
            StoreError::Conflict
            | StoreError::Fenced
            | StoreError::Locked
            | StoreError::Unavailable(_) => {
                tracing::error!(%error, "store");
                error.count();
                ErrorCode::StoreUnavailable.into()
            }
        }
    }
}

impl From<ReplyDropped> for StoreError {
    fn from(_: ReplyDropped) -> Self {
        Self::Unavailable("closed".into())
    }
}

impl StoreError {
    /// Counts a failed store call for the alert `store_failing`. Counting only failed requests would
    /// not be enough, because queues and background jobs retry their failed calls silently.
    pub(crate) fn count(&self) {
        if matches!(self, Self::Unavailable(_)) {
            STORE_FAILURES.inc();
        }
    }

    /// Converts the error to an API error. For `LimitReached`, the API error names this limit.
    #[must_use]
    pub fn into_refusal_with_limit(self, limit: Limit) -> Refusal {
        if self == Self::LimitReached {
            limit.refusal(ErrorCode::LimitReached)
        } else {
            self.into()
        }
    }
}

pub type StoreResult<T> = Result<T, StoreError>;

/// Turns [`StoreError::NotFound`] into `None`.
pub fn if_found<T>(result: StoreResult<T>) -> StoreResult<Option<T>> {
    match result {
        Err(StoreError::NotFound) => Ok(None),
        found => found.map(Some),
    }
}
