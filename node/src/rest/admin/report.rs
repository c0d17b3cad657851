//! The endpoint that explains a task.

use muster_protocol::admin::report::TaskReport;
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::record::Task;

use super::administrator::Administrator;
use crate::app::App;
use crate::http::answer::{Answer, Handled, Refused};
use crate::rest::common::extract::{Id, State};
use crate::rest::common::views::{Envelope, Refusals};
use crate::rest::tasks::{self, Role};

/// Returns a report on a task.
///
/// The report includes queue times, attempts, waits, children and the output so far.
#[utoipa::path(get, path = "/api/v1/admin/tasks/{id}",
    params(("id" = TaskId, Path, description = "The task.")), security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<TaskReport>), Refusals))]
pub async fn explain_task(app: State, administrator: Administrator, Id(id): Id<TaskId>) -> Handled {
    let (report, _, _) = load(&app, &administrator, id).await?;
    Answer::ok(&report)
}

/// Loads a task's report. Also returns the task, and the caller's roles in it.
pub async fn load(
    app: &App,
    administrator: &Administrator,
    id: TaskId,
) -> Result<(TaskReport, Task, Vec<Role>), Refused> {
    let caller =
        administrator.standing_in_for(app.core.tasks.queries.get_without_input(id).await?.client);
    let (task, roles) = tasks::visible(app, &caller, id).await?;
    let report = Box::pin(app.admin.report(&task, administrator.user(), &roles)).await?;
    Ok((report, task, roles))
}
