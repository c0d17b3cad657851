//! Notes on a task why its worker's output was refused, also when no handler got to see the
//! request.

use std::net::IpAddr;

use http::HeaderMap;
use muster_protocol::agents::account::Secret;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;

use crate::app::App;
use crate::http::credentials::presented_secret;
use crate::http::needs;

/// A request that may carry a task's output.
pub struct Output {
    /// `None` where the path does not name it: for MCP, hirings and handoffs.
    task: Option<TaskId>,
    secret: Secret,
    agent: Option<String>,
    from: IpAddr,
}

impl Output {
    pub fn of(
        whose: needs::Output,
        headers: &HeaderMap,
        task: Option<TaskId>,
        from: IpAddr,
    ) -> Option<Box<Self>> {
        let task = match whose {
            needs::Output::OfTask => Some(task?),
            needs::Output::OfAnyClaim => None,
        };
        let agent = headers
            .get("x-agent-id")
            .and_then(|agent| agent.to_str().ok())
            .map(str::to_owned);

        Some(Box::new(Self {
            task,
            secret: presented_secret(headers)?,
            agent,
            from,
        }))
    }

    pub async fn note_refusal(&self, app: &App, refusal: &Refusal) {
        let is_unread = refusal.code == ErrorCode::PayloadTooLarge;
        if !refusal.is_of_content() || self.task.is_none() && !is_unread {
            return;
        }

        let Ok(principal) = app
            .auth
            .principal(Some(&self.secret), self.agent.as_deref(), self.from)
            .await
        else {
            return;
        };

        let queues = &app.core.queues;
        match self.task {
            Some(task) => queues.calls.note_refusal(&principal, task, refusal),
            None => queues.calls.note_refusal_on_all(&principal, refusal).await,
        }
    }
}
