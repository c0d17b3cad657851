//! Endpoints for rules. A rule belongs to a user, and limits the tasks that have certain tags, for
//! example how many of them run at once or start per minute.
//!
//! A tag is a label on a task, such as `org=acme`.

use muster_protocol::agents::account::Scope;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::UserId;
use muster_protocol::rules::rule::{Rule, RuleView};
use muster_store::types::PageRequest;
use serde::Deserialize;
use utoipa::IntoParams;

use super::common::extract::{Body, Id, Params, State};
use super::common::views::{Envelope, ErrorResponses, RemovedResponse};
use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};

/// Returns the user whose rules the request refers to. If the server has only one user, the
/// operator does not have to name that user.
pub async fn rules_owner(app: &App, caller: &Caller) -> Result<UserId, ApiRejection> {
    if let Some(owner) = caller
        .principal
        .user
        .or_else(|| caller.agent.as_ref()?.owner)
    {
        return Ok(owner);
    }

    if caller.agent.is_some() {
        return Err(Refusal::with_message(
            ErrorCode::Forbidden,
            "this agent cannot use rules, because it has no owner. Assign the agent to a user",
        )
        .into());
    }

    // Two users are enough to show whether there is more than one.
    let page_request = PageRequest {
        limit: 2,
        after: None,
    };
    let users = app.core.accounts.users(page_request).await?.items;
    match users.as_slice() {
        [only] if caller.is_operator() => Ok(only.id),
        _ => {
            let message = "specify which user owns the rules. Set the X-User-ID header, or pass `--owner` \
                on the command line. In the console, use the Rules page";
            Err(Refusal::with_message(ErrorCode::Forbidden, message).into())
        }
    }
}

/// Like [`rules_owner`], for a request that changes a rule. A worker's key must not be able to lift
/// the budget that limits the worker.
async fn owner_for_change(app: &App, caller: &Caller) -> Result<UserId, ApiRejection> {
    let owner = rules_owner(app, caller).await?;
    if !caller.principal.has_scope(Scope::Rules) {
        let message = "changing a rule requires a user token, or an agent key with the scope `rules`. Use the \
            MUSTER_CLIENT_KEY of `muster init`, or run `muster agent key AGENT --scope connect,read,write,rules`";
        return Err(Refusal::with_message(ErrorCode::Forbidden, message).into());
    }
    Ok(owner)
}

/// Lists the rules of the caller's owner with their current usage, sorted by name.
#[utoipa::path(get, path = "/api/v1/rules", responses((status = 200, body = Envelope<Vec<RuleView>>), ErrorResponses))]
pub async fn list_rules(app: State, caller: Caller) -> ApiResult {
    ApiResponse::ok(
        &app.core
            .rules
            .list(rules_owner(&app, &caller).await?)
            .await?,
    )
}

/// The query parameter that selects which part of a rule's usage to return.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct RuleUsageParams {
    /// Returns the usage for this value of the rule's `per` tag. Defaults to the total for all values.
    value: Option<String>,
}

/// Returns a rule with its current usage.
#[utoipa::path(get, path = "/api/v1/rules/{name}", params(("name" = String, Path, description = "The rule."), RuleUsageParams),
    responses((status = 200, body = Envelope<RuleView>), ErrorResponses))]
pub async fn show_rule(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    Params(params): Params<RuleUsageParams>,
) -> ApiResult {
    let owner = rules_owner(&app, &caller).await?;
    let rule = app
        .core
        .rules
        .get(owner, &name, params.value.as_deref())
        .await?;
    ApiResponse::ok(&rule)
}

/// Creates or replaces a rule for the caller's owner.
///
/// The rule applies immediately to waiting tasks. Running tasks are not interrupted. An agent key needs the scope `rules`.
#[utoipa::path(put, path = "/api/v1/rules/{name}", request_body = Rule, params(("name" = String, Path, description = "The rule.")),
    responses((status = 200, body = Envelope<RuleView>), ErrorResponses))]
pub async fn set_rule(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    Body(rule): Body<Rule>,
) -> ApiResult {
    let owner = owner_for_change(&app, &caller).await?;
    let view = app.core.rules.set(owner, name, rule).await?;
    ApiResponse::ok(&view)
}

/// Deletes a rule.
///
/// Tasks that were queued only because of this rule can then start. An agent key needs the scope `rules`.
#[utoipa::path(delete, path = "/api/v1/rules/{name}", params(("name" = String, Path, description = "The rule.")),
    responses((status = 200, body = Envelope<RemovedResponse>), ErrorResponses))]
pub async fn remove_rule(app: State, caller: Caller, Id(name): Id<String>) -> ApiResult {
    app.core
        .rules
        .delete(owner_for_change(&app, &caller).await?, name)
        .await?;
    ApiResponse::ok(&RemovedResponse { removed: true })
}
