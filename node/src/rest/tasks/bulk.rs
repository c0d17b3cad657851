//! The endpoint that retries, cancels or answers all tasks that match a filter.

use muster_protocol::tasks::bulk::{ActionName, BulkRequest, BulkResult};

use crate::app::App;
use crate::audit::{Actor, Change};
use crate::auth::Caller;
use crate::http::answer::{Answer, Handled, Refused, write_cursor};
use crate::rest::common::extract::{Body, PageParams, State};
use crate::rest::common::views::{Envelope, Refusals};

pub async fn act_for(
    app: &App,
    caller: &Caller,
    request: BulkRequest,
) -> Result<BulkResult, Refused> {
    let after = PageParams {
        limit: None,
        cursor: request.cursor.clone(),
    }
    .request(app)?
    .after;

    let action = match request.action {
        ActionName::Retry => "retry tasks",
        ActionName::Cancel => "cancel tasks",
        ActionName::Answer => "answer tasks",
    };
    let (result, next) =
        Box::pin(app.core.tasks.bulk.apply(&caller.principal, request, after)).await?;
    if result.done > 0 {
        let details = Some(serde_json::json!({ "tasks": result.done }).to_string());
        Actor::of(&caller.principal).log(&Change {
            action,
            details,
            ..Change::default()
        });
    }

    Ok(BulkResult {
        cursor: next.map(write_cursor),
        ..result
    })
}

/// Retries, cancels or answers the next 100 matching tasks, newest first.
///
/// An agent can act on the tasks that it submitted. A user can act on the tasks of all their agents, and the operator can
/// act on any task. The request is safe to repeat.
#[utoipa::path(post, path = "/api/v1/tasks/bulk", request_body = BulkRequest,
    responses((status = 200, body = Envelope<BulkResult>), Refusals))]
pub async fn act_on_tasks(app: State, caller: Caller, Body(request): Body<BulkRequest>) -> Handled {
    Answer::ok(&act_for(&app, &caller, request).await?)
}
