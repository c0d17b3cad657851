//! An owner's rules, which limit how many tasks run at once and how many start in a time.

use muster_actors::ports::store::PageRequest;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::UserId;
use muster_protocol::rules::rule::{Rule, RuleView};
use serde::Deserialize;
use utoipa::IntoParams;

use super::extract::{Body, Id, Params, State};
use super::views::{Envelope, Refusals, Removed};
use crate::app::App;
use crate::auth::Caller;
use crate::http::answer::{Answer, Handled, Refused};

/// Whose rules a caller means. The operator need not name the only user.
pub async fn owner_for(app: &App, caller: &Caller) -> Result<UserId, Refused> {
    if let Some(owner) = caller.principal.user.or_else(|| caller.agent.as_ref()?.owner) {
        return Ok(owner);
    }
    if caller.agent.is_some() {
        return Err(Refusal::saying(
            ErrorCode::Forbidden,
            "rules belong to an owner, and this agent has none",
        )
        .into());
    }
    match &app.core.accounts.users(PageRequest { limit: 2, after: None }).await?.items[..] {
        [only] if caller.is_operator() => Ok(only.id),
        _ => {
            let message =
                "name the rules' owner: with X-User-ID, with --owner, or on the console's page Rules";
            Err(Refusal::saying(ErrorCode::Forbidden, message).into())
        }
    }
}

/// Lists the rules of the caller's owner by name, with their use.
#[utoipa::path(get, path = "/api/v1/rules", responses((status = 200, body = Envelope<Vec<RuleView>>), Refusals))]
pub async fn list_rules(app: State, caller: Caller) -> Handled {
    Answer::ok(&app.core.rules.list(owner_for(&app, &caller).await?).await?)
}

/// Whose use to show.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct UseParams {
    /// One value of the rule's `per` tag; all together when absent.
    value: Option<String>,
}

/// Shows a rule with its use.
#[utoipa::path(get, path = "/api/v1/rules/{name}", params(("name" = String, Path, description = "The rule."), UseParams),
    responses((status = 200, body = Envelope<RuleView>), Refusals))]
pub async fn show_rule(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    Params(params): Params<UseParams>,
) -> Handled {
    Answer::ok(&app.core.rules.get(owner_for(&app, &caller).await?, &name, params.value.as_deref()).await?)
}

/// Creates or replaces a rule of the caller's owner. It applies at once to tasks that wait, and interrupts none.
#[utoipa::path(put, path = "/api/v1/rules/{name}", request_body = Rule, params(("name" = String, Path, description = "The rule.")),
    responses((status = 200, body = Envelope<RuleView>), Refusals))]
pub async fn set_rule(app: State, caller: Caller, Id(name): Id<String>, Body(rule): Body<Rule>) -> Handled {
    Answer::ok(&app.core.rules.set(owner_for(&app, &caller).await?, name, rule).await?)
}

/// Deletes a rule. The tasks that only it has held go on.
#[utoipa::path(delete, path = "/api/v1/rules/{name}", params(("name" = String, Path, description = "The rule.")),
    responses((status = 200, body = Envelope<Removed>), Refusals))]
pub async fn remove_rule(app: State, caller: Caller, Id(name): Id<String>) -> Handled {
    app.core.rules.delete(owner_for(&app, &caller).await?, name).await?;
    Answer::ok(&Removed { removed: true })
}
