//! Endpoints that refund a paid task, and that open, withdraw and resolve a task's dispute.
//!
//! Escrow holds the price until the task's review period (`review_ms`) is over.

use http::HeaderMap;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{LedgerEntryId, TaskId};
use muster_protocol::tasks::record::TaskView;
use muster_protocol::tasks::refunds::{
    PaymentAction, RefundRequest, TaskDisputeDecision, TaskDisputeRequest,
};
use serde::Serialize;
use utoipa::ToSchema;

use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiResponse, ApiResult};
use crate::rest::common::extract::{Body, Id, Operator, State, idempotency_key_text};
use crate::rest::common::views::{Envelope, ErrorResponses};
use crate::rest::tasks::{TaskRole, require_role, task_view_for};

/// A refund that has been made.
#[derive(Serialize, ToSchema)]
pub struct RefundView<'a> {
    /// The ledger entry that paid the client.
    id: LedgerEntryId,
    /// The amount that the client got back.
    amount: Amount,
    /// True if an earlier request with the same key made the refund. No money moved this time.
    duplicate: bool,
    task: TaskView<'a>,
}

/// Refunds all or part of a paid task.
///
/// The caller must be the provider, and the task must have ended. The platform returns its fee in proportion. A refund of
/// everything that is left also closes the task's dispute. With `amount`, `key` defaults to the
/// `Idempotency-Key` header.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/refund", request_body = RefundRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<RefundView<'static>>), ErrorResponses))]
pub async fn refund_task(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    headers: HeaderMap,
    Body(mut request): Body<RefundRequest>,
) -> ApiResult {
    let task = require_role(&app, &caller, id, TaskRole::Provider).await?;
    if request.key.is_none() && request.amount.is_some() {
        request.key = idempotency_key_text(&app, &headers)?;
    }

    let receipt = app.core.tasks.refunds.refund(&task, request).await?;
    let task = app.core.tasks.queries.get(id).await?;
    ApiResponse::ok(&RefundView {
        id: receipt.entry,
        amount: receipt.amount,
        duplicate: receipt.is_duplicate,
        task: task_view_for(&caller, &task),
    })
}

async fn act_as_client(app: &App, caller: &Caller, id: TaskId, action: PaymentAction) -> ApiResult {
    require_role(app, caller, id, TaskRole::Client).await?;
    app.core.tasks.refunds.apply(id, action).await?;
    let task = app.core.tasks.queries.get(id).await?;
    ApiResponse::ok(&task_view_for(caller, &task))
}

/// Disputes the result of a task, which keeps the price in escrow.
///
/// The caller must be the client. The provider must allow disputes, and the review period (`review_ms`) must still be
/// running. Repeating the request while the dispute is open changes nothing.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/dispute", request_body = TaskDisputeRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<TaskView<'static>>), ErrorResponses))]
pub async fn dispute_task(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(request): Body<TaskDisputeRequest>,
) -> ApiResult {
    act_as_client(&app, &caller, id, request.into_action()?).await
}

/// Withdraws the dispute of a task, and pays the provider immediately.
///
/// The caller must be the client. The task cannot be disputed again.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/dispute/withdraw",
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<TaskView<'static>>), ErrorResponses))]
pub async fn withdraw_task_dispute(app: State, caller: Caller, Id(id): Id<TaskId>) -> ApiResult {
    act_as_client(&app, &caller, id, PaymentAction::WithdrawDispute).await
}

/// Resolves the dispute of a task, by dividing the money between the client and the provider.
///
/// Requires the operator token. Repeating the same decision changes nothing.
#[utoipa::path(post, path = "/api/v1/admin/tasks/{id}/resolve", request_body = TaskDisputeDecision,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<TaskView<'static>>), ErrorResponses))]
pub async fn resolve_task_dispute(
    app: State,
    operator: Operator,
    Id(id): Id<TaskId>,
    Body(decision): Body<TaskDisputeDecision>,
) -> ApiResult {
    let action = PaymentAction::DecideDispute {
        refund: decision.refund,
        staff_name: operator.staff_name,
    };
    app.core.tasks.refunds.apply(id, action).await?;
    let task = app.core.tasks.queries.get(id).await?;
    ApiResponse::ok(&task.view())
}
