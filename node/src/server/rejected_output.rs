//! When a worker's output is rejected, this module records the reason on the task, so that the
//! task's client can see it. This runs in the router, because some requests are rejected before
//! they reach a handler.
//!
//! Output can also be sent to the routes of a hiring or a handoff. The path of such a route has the
//! id of the hiring or the message, so the router does not know the task's id.

use std::net::IpAddr;

use http::HeaderMap;
use muster_protocol::agents::account::Secret;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;

use crate::app::App;
use crate::http::credentials::presented_secret;
use crate::http::route_options;

/// A request that may carry a task's output.
pub struct OutputRequest {
    /// `None` if the path has no task id, as for MCP, hirings and handoffs.
    task_id: Option<TaskId>,
    secret: Secret,
    agent_id: Option<String>,
    client_ip: IpAddr,
}

impl OutputRequest {
    pub fn from_request(
        target: route_options::OutputTarget,
        headers: &HeaderMap,
        task_id: Option<TaskId>,
        client_ip: IpAddr,
    ) -> Option<Box<Self>> {
        let task_id = match target {
            route_options::OutputTarget::TaskInPath => Some(task_id?),
            route_options::OutputTarget::AnyClaimedTask => None,
        };
        let agent = headers
            .get("x-agent-id")
            .and_then(|agent| agent.to_str().ok())
            .map(str::to_owned);

        Some(Box::new(Self {
            task_id,
            secret: presented_secret(headers)?,
            agent_id: agent,
            client_ip,
        }))
    }

    pub async fn record_rejection(&self, app: &App, refusal: &Refusal) {
        // If the path has no task id, the only option is to record the error on every task that the
        // worker is running, including unrelated ones. Do that only if the body was too large. Such
        // a request never reaches a handler, so no other code can find out which task it was for.
        let is_too_large = refusal.code == ErrorCode::PayloadTooLarge;
        if !refusal.is_caused_by_content() || (self.task_id.is_none() && !is_too_large) {
            return;
        }

        let Ok(principal) = app
            .auth
            .authenticate_principal(Some(&self.secret), self.agent_id.as_deref(), self.client_ip)
            .await
        else {
            return;
        };

        let queues = &app.core.queues;
        match self.task_id {
            Some(task_id) => queues.calls.record_rejection(&principal, task_id, refusal),
            None => {
                queues
                    .calls
                    .record_rejection_on_all_claims(&principal, refusal)
                    .await
            }
        }
    }
}
