//! Recognises the tool calls that end a task, so that such a call can be exempted from the caller's
//! rate limit. [`muster_actors::services::endings`] decides about the exemption.

use muster_actors::services::endings::EndingTarget;
use muster_actors::services::requests::conversation_to_stop;
use muster_actors::tasks::access::TaskRequester;
use muster_protocol::agents::account::Principal;

use super::arguments::{HiringIdArgument, IdField, TaskIdArgument};
use super::envelope::tool_call;
use crate::app::App;

/// Returns whether a request that is over its rate limit may run anyway, because it ends a task.
pub(super) async fn is_first_ending(app: &App, principal: &Principal, body: &[u8]) -> bool {
    let Some(target) = ending_target(app, principal, body) else {
        return false;
    };
    let requester = TaskRequester::Account(principal);
    app.core.is_first_ending(principal, requester, target).await
}

fn ending_target(app: &App, principal: &Principal, body: &[u8]) -> Option<EndingTarget> {
    let (name, arguments) = tool_call(body)?;
    let arguments = arguments.get();
    match name.as_str() {
        "complete_task" | "fail_task" | "cancel_task" => {
            let named: TaskIdArgument = serde_json::from_str(arguments).ok()?;
            Some(EndingTarget::Task(named.text().parse().ok()?))
        }
        "submit_hiring_result" | "report_hiring_failure" => {
            let named: HiringIdArgument = serde_json::from_str(arguments).ok()?;
            Some(EndingTarget::Hiring(named.text().parse().ok()?))
        }
        "stop_conversation" => conversation_to_stop(principal, arguments, &app.config.limits),
        _ => None,
    }
}
