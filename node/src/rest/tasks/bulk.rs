//! The endpoint that retries, cancels or answers all tasks that match a filter.

use muster_protocol::tasks::bulk::{BulkAction, BulkRequest, BulkResult};
use serde_json::json;

use crate::app::App;
use crate::audit::{AuditActor, AuditChange, summarize_answers};
use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult, encode_cursor};
use crate::rest::common::extract::{Body, PageParams, State};
use crate::rest::common::views::{Envelope, ErrorResponses};

pub async fn run_bulk_action(
    app: &App,
    caller: &Caller,
    request: BulkRequest,
) -> Result<BulkResult, ApiRejection> {
    let after = PageParams {
        limit: None,
        cursor: request.cursor.clone(),
    }
    .to_page_request(app)?
    .after;

    let action = match request.action {
        BulkAction::Retry => "retry tasks",
        BulkAction::Cancel => "cancel tasks",
        BulkAction::Release => "release tasks",
        BulkAction::Answer => "answer tasks",
    };
    let (result, next) =
        Box::pin(app.core.tasks.bulk.apply(&caller.principal, request, after)).await?;

    let actor = AuditActor::from_principal(&caller.principal);
    for change in &result.changes {
        let answers = change.answers.as_ref().map(summarize_answers);
        actor.log(&AuditChange {
            action,
            id: Some(change.task_id.to_string()),
            details: answers.map(|answers| json!({ "answers": answers }).to_string()),
            ..AuditChange::default()
        });
    }

    Ok(BulkResult {
        cursor: next.map(encode_cursor),
        ..result
    })
}

/// Retries, cancels, releases or answers the next 100 matching tasks, newest first.
///
/// An agent can act on the tasks that it submitted. A user can act on the tasks of all their agents, and the operator can
/// act on any task. The request is safe to repeat.
#[utoipa::path(post, path = "/api/v1/tasks/bulk", request_body = BulkRequest,
    responses((status = 200, body = Envelope<BulkResult>), ErrorResponses))]
pub async fn act_on_tasks(
    app: State,
    caller: Caller,
    Body(request): Body<BulkRequest>,
) -> ApiResult {
    ApiResponse::ok(&run_bulk_action(&app, &caller, request).await?)
}
