//! `task_stream:<id>`: a task's output, from a position that the reader chooses.

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::log::join_cursor;

use super::Push;
use crate::phoenix::socket::OwnedPayload;
use crate::streams::Attachment;

pub struct TaskStreamChannel {
    _attachment: Attachment,
}

impl TaskStreamChannel {
    pub(super) async fn join(push: Push<'_>, task: TaskId) -> Result<Self, Refusal> {
        let Push { socket, outlet, payload, reference } = push;
        let after = match payload {
            OwnedPayload::Json(json) | OwnedPayload::Cut(json, _) => join_cursor(json.as_str())?,
            OwnedPayload::Binary(_) => None,
        };
        let attachment =
            socket.core.streams.attach(task, &socket.principal, outlet, reference, after).await?;
        Ok(Self { _attachment: attachment })
    }
}
