//! Recognises the tool calls that end a task, so that such a call can be exempted from the caller's
//! rate limit. [`muster_actors::services::endings`] decides about the exemption.

use muster_actors::services::endings::EndingTarget;
use muster_actors::services::requests::AgentRequest;
use muster_actors::tasks::access::TaskRequester;
use muster_protocol::agents::account::Principal;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::arguments::{HiringIdArgument, IdField, TaskIdArgument};
use crate::app::App;

#[derive(Deserialize)]
struct ToolCall<'a> {
    method: String,
    #[serde(borrow)]
    params: ToolCallParams<'a>,
}

#[derive(Deserialize)]
struct ToolCallParams<'a> {
    name: String,
    #[serde(borrow)]
    arguments: &'a RawValue,
}

/// Returns whether a request that is over its rate limit may run anyway, because it ends a task.
pub(super) async fn is_first_ending(app: &App, principal: &Principal, body: &[u8]) -> bool {
    let Some(target) = ending_target(app, principal, body) else {
        return false;
    };
    let requester = TaskRequester::Account(principal);
    app.core.is_first_ending(principal, requester, target).await
}

fn ending_target(app: &App, principal: &Principal, body: &[u8]) -> Option<EndingTarget> {
    let call: ToolCall<'_> = serde_json::from_slice(body).ok()?;
    if call.method != "tools/call" {
        return None;
    }

    let arguments = call.params.arguments.get();
    match call.params.name.as_str() {
        "complete_task" | "fail_task" | "cancel_task" => {
            let named: TaskIdArgument = serde_json::from_str(arguments).ok()?;
            Some(EndingTarget::Task(named.text().parse().ok()?))
        }
        "submit_hiring_result" | "report_hiring_failure" => {
            let named: HiringIdArgument = serde_json::from_str(arguments).ok()?;
            Some(EndingTarget::Hiring(named.text().parse().ok()?))
        }
        "stop_conversation" => {
            AgentRequest::StopConversation.ending_target(principal, arguments, &app.config.limits)
        }
        _ => None,
    }
}
