//! What tasks have used: a worker's reports, their sums, and a task's budget.

use muster_actors::tasks::access::Requester;
use muster_protocol::base::ids::TaskId;
use muster_protocol::limits::Tenant;
use muster_protocol::tasks::record::budget::BudgetChange;
use muster_protocol::tasks::record::tags;
use muster_protocol::tasks::selection::TypedSelection;
use muster_protocol::usage::report::{UsageAnswer, UsageReport};
use muster_protocol::usage::view::{Interval, TaskUsage, UsageQuery, UsageSum};
use serde::Deserialize;
use utoipa::IntoParams;

use super::extract::{Body, Id, Params, Producer, State};
use super::tasks::steps::visible;
use super::views::{Envelope, Refusals};
use crate::app::App;
use crate::auth::Caller;
use crate::http::answer::{Answer, Handled, Refused};

/// Counts amounts that a task has used, or acquires them first. It is for the task's worker.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/usage", request_body = UsageReport,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<UsageAnswer>), Refusals))]
pub async fn report_usage(
    app: State,
    Producer(worker): Producer,
    Id(id): Id<TaskId>,
    Body(report): Body<UsageReport>,
) -> Handled {
    let owner = if let Tenant::User(user) = worker.tenant { Some(user) } else { None };
    Answer::ok(&Box::pin(app.core.usage.report(worker.acting_agent()?, owner, id, report)).await?)
}

/// Shows what a task, its steps and its tree have used.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/usage", params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<TaskUsage>), Refusals))]
pub async fn show_task_usage(app: State, caller: Caller, Id(id): Id<TaskId>) -> Handled {
    Answer::ok(&app.core.usage.of_task(&visible(&app, &caller, id).await?).await?)
}

/// Changes the budget of an open task, as its client. The tasks that it has stopped go on if there is room.
#[utoipa::path(put, path = "/api/v1/tasks/{id}/budget", request_body = BudgetChange,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<TaskUsage>), Refusals))]
pub async fn change_budget(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(change): Body<BudgetChange>,
) -> Handled {
    let task = app.core.tasks.access.as_client(Requester::Account(&caller.principal), id).await?;
    Answer::ok(&Box::pin(app.core.usage.change_budget(&task, &change)).await?)
}

/// Which usage, and by what.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct UsageParams {
    /// A tag each of whose values gets a sum. It may also be `capability`, `user` or `conversation`.
    pub per: Option<String>,
    /// Gives each hour or day in UTC a sum.
    #[param(inline)]
    pub every: Option<Interval>,
    /// Only that of tasks with these tags, as in `GET /tasks`.
    pub tags: Option<String>,
    /// Only from this time on: a time, a day, or an age such as `2h`. 30 days when absent.
    pub since: Option<String>,
    /// Only from before this time.
    pub before: Option<String>,
}

pub async fn sums_for(app: &App, caller: &Caller, params: &UsageParams) -> Result<Vec<UsageSum>, Refused> {
    let filled = |text: &Option<String>| text.clone().filter(|text| !text.trim().is_empty());
    let (per, since) = (filled(&params.per), filled(&params.since).unwrap_or("30d".into()));
    per.iter().try_for_each(|per| tags::check_name(per, "per"))?;
    let typed = TypedSelection {
        tags: params.tags.as_deref(),
        created_after: Some(&since),
        created_before: params.before.as_deref(),
        ..TypedSelection::default()
    };
    let selection =
        typed.read(app.core.environment.now()).map_err(|refusal| match refusal.field.as_deref() {
            Some("created_after") => refusal.named("since"),
            Some("created_before") => refusal.named("before"),
            _ => refusal,
        })?;
    let user = caller.principal.user.or_else(|| caller.agent.as_ref()?.owner);
    let owner = user.map(|user| *user.as_bytes()).or(caller.principal.agent.map(|agent| *agent.as_bytes()));
    Ok(app.core.usage.sums(owner, UsageQuery { selection, per, every: params.every }).await?)
}

/// Adds up what the tasks of the caller's owner have used. The operator gets everybody's, unless it names a user.
#[utoipa::path(get, path = "/api/v1/usage", params(UsageParams),
    responses((status = 200, body = Envelope<Vec<UsageSum>>), Refusals))]
pub async fn sum_usage(app: State, caller: Caller, Params(params): Params<UsageParams>) -> Handled {
    Answer::ok(&sums_for(&app, &caller, &params).await?)
}
