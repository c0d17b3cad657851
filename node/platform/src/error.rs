//! Errors that stop a node or a command, worded for the operator.

/// An error that prevents a node or a command from running.
pub type RunError = Box<dyn std::error::Error + Send + Sync>;

/// The configuration cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub String);
