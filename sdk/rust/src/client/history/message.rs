//! One message of a conversation history.
//!
//! A *turn* is a task that answers one message of a conversation. A *part* is one item of a message
//! or of a task's output, such as text, a file or a tool call.

use serde::Serialize;
use serde_json::Value;

/// One message in a conversation history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HistoryMessage {
    /// The role, which is usually `user` or `assistant`. Messages imported through a turn's
    /// `context` can have other roles.
    pub role: String,
    /// The concatenated text parts of the message.
    pub text: String,
    /// All parts of the message.
    ///
    /// The parts have `suspect: true` if the files or the length of the message may have caused its
    /// turn to fail. When the history is converted for a model, those files are omitted and long
    /// text is truncated.
    pub parts: Vec<Value>,
}
