//! The endpoint that returns a report on one task. A user can read the report if one of their
//! agents has a role in the task. The operator reads the task with the client's rights.

use muster_protocol::admin::report::TaskReport;
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::record::Task;

use super::administrator::Administrator;
use crate::app::App;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::rest::common::extract::{Id, State};
use crate::rest::common::views::{Envelope, ErrorResponses};
use crate::rest::tasks::{self, TaskRole};

/// Returns a report on a task.
///
/// The report includes queue times, attempts, waits, children and the output so far.
#[utoipa::path(get, path = "/api/v1/admin/tasks/{id}",
    params(("id" = TaskId, Path, description = "The task.")), security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<TaskReport>), ErrorResponses))]
pub async fn explain_task(
    app: State,
    administrator: Administrator,
    Id(id): Id<TaskId>,
) -> ApiResult {
    let (report, _, _) = load_report(&app, &administrator, id).await?;
    ApiResponse::ok(&report)
}

/// Loads a task's report. Also returns the task, and the caller's roles in it.
pub async fn load_report(
    app: &App,
    administrator: &Administrator,
    id: TaskId,
) -> Result<(TaskReport, Task, Vec<TaskRole>), ApiRejection> {
    let caller = administrator
        .caller_on_behalf_of(app.core.tasks.queries.get_without_input(id).await?.client);
    let (task, roles) = tasks::visible_task(app, &caller, id).await?;
    let mut report = Box::pin(app.admin.task_report(&task, administrator.user(), &roles)).await?;

    // Another service may have put a secret into the body of its callback.
    if administrator.is_viewer() {
        for event in report.events.iter_mut().filter(|event| event.callback) {
            event.text = None;
            event.base64 = None;
        }
    }

    Ok((report, task, roles))
}
