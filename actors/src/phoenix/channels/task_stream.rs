//! `task_stream:<id>`: a task's output, from a position that the reader chooses.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::log::{join_cursor, join_reads_parts};

use super::Push;
use crate::phoenix::socket::OwnedPayload;
use crate::streams::{Attachment, ReaderOptions};

pub struct TaskStreamChannel {
    _attachment: Attachment,
}

impl TaskStreamChannel {
    pub(super) async fn join(push: Push<'_>, task: TaskId) -> Result<Self, Refusal> {
        let Push {
            socket,
            outlet,
            payload,
            reference,
        } = push;
        let who = socket
            .core
            .streams
            .authorize(&socket.principal, task)
            .await
            .map_err(|refusal| match refusal.code {
                ErrorCode::NotFound => ErrorCode::Unauthorized.into(),
                _ => refusal,
            })?;

        let sent = match payload {
            OwnedPayload::Json(json) | OwnedPayload::Cut(json, _) => json.as_str(),
            OwnedPayload::Binary(_) => "{}",
        };
        let reader = ReaderOptions {
            who,
            after: join_cursor(sent)?,
            reads_parts: join_reads_parts(sent),
            generation: Some(0),
        };

        let attachment = socket
            .core
            .streams
            .attach(task, reader, outlet, reference)
            .await?;
        Ok(Self {
            _attachment: attachment,
        })
    }
}
