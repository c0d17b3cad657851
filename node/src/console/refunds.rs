//! The console's forms that refund, accept or dispute a paid task, and that resolve its dispute.
//!
//! A user acts for their own agent. The operator can act for either party, and alone can resolve a
//! dispute.

use http::HeaderMap;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::payment::EscrowState;
use muster_protocol::wire::phoenix::params::ConnectionParams;
use serde_json::{Value, json};

use crate::http::api_response::ApiRejection;
use crate::rest::admin::administrator::Administrator;
use crate::rest::common::extract::{Id, State, parse_body};
use crate::rest::money::refunds;
use crate::rest::queues;
use crate::rest::tasks::TaskRole;

/// Describes the forms that the page of a task offers to this administrator.
pub fn offered_forms(administrator: &Administrator, task: &Task, roles: &[TaskRole]) -> Value {
    let is_operator = administrator.user().is_none();
    let is_client = is_operator || roles.contains(&TaskRole::Client);
    let is_provider = is_operator || roles.contains(&TaskRole::Provider);
    let kept = task.kept_amount();
    let is_in_review = kept > Amount::ZERO && task.payment.escrow == EscrowState::Held;

    json!({
        "may_refund": is_provider && kept > Amount::ZERO,
        "refundable": kept,
        // The key changes with each refund, so a form that is sent twice refunds only once.
        "refund_key": format!("console:{}", task.refunded()),
        "may_accept": is_client && is_in_review && !task.is_disputed(),
        "disputable_until": task.disputable_until().filter(|_| is_client),
        "may_withdraw": is_client && task.is_disputed(),
    })
}

/// Handles a form that was sent to `/console/tasks/<id>/payment/<verb>`.
pub async fn change(
    app: State,
    administrator: &Administrator,
    id: TaskId,
    verb: &str,
    form: &ConnectionParams,
) -> Result<(), ApiRejection> {
    let task = app.core.tasks.queries.get_without_input(id).await?;
    let client = administrator.caller_on_behalf_of(task.client);
    let provider = administrator.caller_on_behalf_of(task.provider);
    let field = |name| form.text(name).unwrap_or_default().trim();

    let action = match verb {
        "refund" => {
            let request = parse_body(&json!({ "amount": field("amount"), "key": field("key") }))?;
            refunds::refund_task(app, provider, Id(id), HeaderMap::new(), request).await?;
            "refund task"
        }
        "accept" => {
            queues::accept(app, client, Id(id)).await?;
            "accept task"
        }
        "dispute" => {
            let request = parse_body(&json!({ "reason": field("reason") }))?;
            refunds::dispute_task(app, client, Id(id), request).await?;
            "dispute task"
        }
        "withdraw" => {
            refunds::withdraw_task_dispute(app, client, Id(id)).await?;
            "withdraw dispute"
        }
        "resolve" => {
            let operator = administrator.as_operator()?;
            let decision = parse_body(&json!({ "refund": field("refund") }))?;
            refunds::resolve_task_dispute(app, operator, Id(id), decision).await?;
            "resolve dispute"
        }
        _ => return Err(ErrorCode::RouteNotFound.into()),
    };

    match verb {
        "refund" => {
            administrator.audit_decision(action, &id, &json!({ "amount": field("amount") }))
        }
        "resolve" => {
            administrator.audit_decision(action, &id, &json!({ "refund": field("refund") }))
        }
        _ => administrator.audit(action, &id),
    }
    Ok(())
}
