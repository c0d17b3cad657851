//! Endpoints for the usage of tasks, such as tokens or cost. A worker reports its task's usage, and
//! a client reads totals or changes a task's budget.

use muster_actors::tasks::access::{TaskInspector, TaskRequester};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::limits::Tenant;
use muster_protocol::tasks::record::budget::BudgetChange;
use muster_protocol::tasks::record::tags;
use muster_protocol::tasks::selection::RawTaskFilters;
use muster_protocol::usage::report::{UsageReport, UsageResponse};
use muster_protocol::usage::view::{TaskUsage, UsageInterval, UsageQuery, UsageSum, UsageTotals};
use serde::Deserialize;
use utoipa::IntoParams;

use super::common::extract::{Body, Id, Params, ProducerCaller, State};
use super::common::views::{Envelope, ErrorResponses};
use super::tasks::steps::inspectable_task;
use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};

/// Records a task's usage, or reserves usage in advance.
///
/// The caller must be the task's worker.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/usage", request_body = UsageReport,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<UsageResponse>), ErrorResponses))]
pub async fn report_usage(
    app: State,
    ProducerCaller(worker): ProducerCaller,
    Id(id): Id<TaskId>,
    Body(report): Body<UsageReport>,
) -> ApiResult {
    // A worker's tenant is the user who owns its agent, if there is one.
    let owner = if let Tenant::User(user) = worker.tenant {
        Some(user)
    } else {
        None
    };

    let result = Box::pin(
        app.core
            .usage
            .report(worker.acting_agent()?, owner, id, report),
    )
    .await?;
    ApiResponse::ok(&result)
}

/// Returns the usage of a task, its steps and its descendants.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/usage", params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<TaskUsage>), ErrorResponses))]
pub async fn show_task_usage(app: State, caller: Caller, Id(id): Id<TaskId>) -> ApiResult {
    let task = inspectable_task(&app, &caller, id).await?;
    let inspector = TaskInspector::from_principal(&caller.principal);
    let reader = app.core.tasks.access.reader_for(inspector).await?;
    let mut usage = app.core.usage.task_usage(&task, reader).await?;
    usage.limited = Box::pin(app.core.usage.limited_meters(&task, reader)).await?;
    ApiResponse::ok(&usage)
}

/// Changes the budget of an open task.
///
/// The caller must be the client. Tasks that were paused by the budget continue if the new budget allows it.
#[utoipa::path(put, path = "/api/v1/tasks/{id}/budget", request_body = BudgetChange,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<TaskUsage>), ErrorResponses))]
pub async fn change_budget(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(change): Body<BudgetChange>,
) -> ApiResult {
    let task = app
        .core
        .tasks
        .access
        .load_as_client(TaskRequester::Account(&caller.principal), id)
        .await?;
    ApiResponse::ok(&Box::pin(app.core.usage.change_budget(&task, &change)).await?)
}

/// The query parameters that select and group usage totals.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct UsageParams {
    /// Groups the totals by this tag, which can also be `capability`, `user` or `conversation`.
    pub per: Option<String>,
    /// Groups the totals by hour or day, in UTC.
    #[param(inline)]
    pub every: Option<UsageInterval>,
    /// Counts only tasks with these tags. The format is the same as in `GET /tasks`.
    pub tags: Option<String>,
    /// The start of the period: a time, a date, or an age such as `2h`. Defaults to 30 days ago.
    pub since: Option<String>,
    /// The end of the period (exclusive).
    pub before: Option<String>,
}

pub async fn usage_totals(
    app: &App,
    caller: &Caller,
    params: &UsageParams,
) -> Result<UsageTotals, ApiRejection> {
    let non_blank = |text: &Option<String>| text.clone().filter(|text| !text.trim().is_empty());
    let per = non_blank(&params.per);
    let since = non_blank(&params.since).unwrap_or("30d".into());
    if let Some(per) = &per {
        tags::check_name(per, "per")?;
    }

    let raw_selection = RawTaskFilters {
        tags: params.tags.as_deref(),
        created_after: Some(&since),
        created_before: params.before.as_deref(),
        ..RawTaskFilters::default()
    };

    let selection =
        raw_selection
            .parse(app.core.environment.now())
            .map_err(|refusal| match refusal.field.as_deref() {
                Some("created_after") => refusal.for_field("since"),
                Some("created_before") => refusal.for_field("before"),
                _ => refusal,
            })?;

    let user = caller
        .principal
        .user
        .or_else(|| caller.agent.as_ref()?.owner);
    let owner = user
        .map(|user| *user.as_bytes())
        .or(caller.principal.agent.map(|agent| *agent.as_bytes()));

    let query = UsageQuery {
        selection,
        per,
        every: params.every,
    };
    Ok(app.core.usage.sums(owner, query).await?)
}

/// Returns usage totals for the tasks of the caller's owner.
///
/// The operator receives totals for all users, unless the request specifies a user.
///
/// The usage of a deleted task counts for 400 days, to the nearest hour. If some totals may be too low, for example
/// because tasks were deleted during the request, the response has `incomplete: true` beside `data`.
#[utoipa::path(get, path = "/api/v1/usage", params(UsageParams),
    responses((status = 200, body = Envelope<Vec<UsageSum>>), ErrorResponses))]
pub async fn sum_usage(
    app: State,
    caller: Caller,
    Params(params): Params<UsageParams>,
) -> ApiResult {
    let totals = usage_totals(&app, &caller, &params).await?;
    let incomplete = totals
        .is_incomplete
        .then(|| ("incomplete", Json::from_value(&true)));
    Ok(ApiResponse::ok(&totals.sums)?.with_top_level_fields(incomplete))
}
