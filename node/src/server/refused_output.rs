//! Records on a task why its worker's output was rejected, so that the task's client can see the
//! cause. This runs in the router, because some requests are rejected before they reach a handler.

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
    /// `None` if the path has no task id, as for MCP, hirings and handoffs.
    task: Option<TaskId>,
    secret: Secret,
    agent: Option<String>,
    from: IpAddr,
}

impl Output {
    pub fn of(
        target: needs::Output,
        headers: &HeaderMap,
        task_id: Option<TaskId>,
        client_ip: IpAddr,
    ) -> Option<Box<Self>> {
        let task_id = match target {
            needs::Output::OfTask => Some(task_id?),
            needs::Output::OfAnyClaim => None,
        };
        let agent = headers
            .get("x-agent-id")
            .and_then(|agent| agent.to_str().ok())
            .map(str::to_owned);

        Some(Box::new(Self {
            task: task_id,
            secret: presented_secret(headers)?,
            agent,
            from: client_ip,
        }))
    }

    pub async fn note_refusal(&self, app: &App, refusal: &Refusal) {
        // Without a task id, the error is recorded on all of the worker's claimed tasks. That is
        // done only for an oversized body, which no handler has read.
        let is_too_large = refusal.code == ErrorCode::PayloadTooLarge;
        if !refusal.is_of_content() || (self.task.is_none() && !is_too_large) {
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
            Some(task_id) => queues.calls.note_refusal(&principal, task_id, refusal),
            None => queues.calls.note_refusal_on_all(&principal, refusal).await,
        }
    }
}
