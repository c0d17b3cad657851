//! The topic `task_stream:<id>`, which delivers a task's output from a position that the reader
//! chooses.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::log::{join_cursor, join_reads_parts};

use super::ClientPush;
use crate::phoenix::socket::OwnedPayload;
use crate::streams::{ReaderOptions, StreamSubscription};

pub struct TaskStreamChannel {
    _attachment: StreamSubscription,
}

impl TaskStreamChannel {
    pub(super) async fn join(push: ClientPush<'_>, task_id: TaskId) -> Result<Self, Refusal> {
        let ClientPush {
            socket,
            subscriber,
            payload,
            reference,
        } = push;
        let reader_identity = socket
            .core
            .streams
            .authorize(&socket.principal, task_id)
            .await
            .map_err(|refusal| match refusal.code {
                ErrorCode::NotFound => ErrorCode::Unauthorized.into(),
                _ => refusal,
            })?;

        let params = match payload {
            OwnedPayload::Json(json) | OwnedPayload::Sanitised(json, _) => json.as_str(),
            OwnedPayload::Binary(_) => "{}",
        };
        let reader = ReaderOptions {
            identity: reader_identity,
            after: join_cursor(params)?,
            // Whether the reader understands typed output, such as tool calls, and not just text.
            reads_parts: join_reads_parts(params),
            // The generation is a number that changes when the database is restored from a backup.
            // 0 means that the client has sent no generation.
            generation: Some(0),
        };

        let attachment = socket
            .core
            .streams
            .attach(task_id, reader, subscriber, reference)
            .await?;
        Ok(Self {
            _attachment: attachment,
        })
    }
}
