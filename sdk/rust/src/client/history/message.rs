//! One message of a conversation history.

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
    /// If this message's turn failed, its files or its length may have been the cause. The parts
    /// then have `suspect: true`. When the history is converted for a model, the files of such a
    /// message are omitted and long text is truncated.
    pub parts: Vec<Value>,
}
