//! The console pages that list a task's steps, and that show one step with its result.
//!
//! A `TaskInspector` says who is looking at the steps, which decides whether their results are
//! shown.

use muster_actors::tasks::access::TaskInspector;
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::record::{Task, TaskStatus};
use serde_json::{Value, json};

use super::content::format_json;
use super::step_labels;
use crate::app::App;
use crate::http::api_response::{ApiRejection, encode_cursor};
use crate::rest::admin::administrator::Administrator;
use crate::rest::common::extract::PageParams;
use crate::rest::tasks::steps::steps_page;
use crate::rest::tasks::{self, TaskRole};

/// Loads the task. Also returns whether the caller may retry it.
async fn load(
    app: &App,
    administrator: &Administrator,
    id: TaskId,
) -> Result<(Task, bool), ApiRejection> {
    let caller = administrator
        .caller_on_behalf_of(app.core.tasks.queries.get_without_input(id).await?.client);
    let (task, roles) = tasks::visible_task(app, &caller, id).await?;
    let has_stopped = matches!(task.status, TaskStatus::Failed | TaskStatus::Cancelled)
        || task.current_hold().is_some();
    let may_retry = roles.contains(&TaskRole::Client) && has_stopped;
    Ok((task, may_retry))
}

pub async fn list(
    app: &App,
    administrator: &Administrator,
    id: TaskId,
    cursor: Option<String>,
) -> Result<Value, ApiRejection> {
    let (task, _) = load(app, administrator, id).await?;
    let page = steps_page(
        app,
        &task,
        &PageParams {
            limit: Some(app.config.limits.page_items_max),
            cursor,
        },
        administrator
            .user()
            .map_or(TaskInspector::Operator, TaskInspector::User),
    )
    .await?;
    let labels = step_labels::load(app, administrator, &page.items).await?;

    Ok(json!({
        "view": "steps", "title": "Steps", "sections": [], "task_id": id, "labels": labels,
        "list": page.items, "total": page.total, "next": page.next.map(encode_cursor),
    }))
}

pub async fn page(
    app: &App,
    administrator: &Administrator,
    id: TaskId,
    number: u32,
) -> Result<Value, ApiRejection> {
    let (task, may_retry) = load(app, administrator, id).await?;
    let inspector = administrator
        .user()
        .map_or(TaskInspector::Operator, TaskInspector::User);
    let mut detail = app.core.tasks.steps.get(&task, number, inspector).await?;
    if administrator.is_viewer() {
        detail.hide_received_event();
    }

    let labels = step_labels::load(app, administrator, std::slice::from_ref(&detail.step)).await?;
    Ok(json!({
        "view": "step", "title": "Step", "sections": [], "task_id": id, "may_retry": may_retry, "labels": labels,
        "step": detail.step, "logs": detail.logs, "result_hidden": detail.result_hidden,
        "result": detail.result.as_ref().map(format_json), "error": detail.step.error.as_ref().map(format_json),
    }))
}
