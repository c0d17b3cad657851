//! The console page of one task, and the form that answers the task's questions.
//!
//! The page shows the questions together with the task's output, timeline, child tasks and usage
//! (such as tokens or cost).

use muster_protocol::admin::stored::TaskRow;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{NegotiationId, TaskId, TeamId};
use muster_protocol::base::json::Json;
use muster_protocol::files::file::StoredFile;
use muster_protocol::tasks::access::is_workers_event;
use muster_protocol::tasks::lifecycle::periods::{TaskPeriod, periods};
use muster_protocol::tasks::record::TaskReader;
use muster_protocol::tasks::record::questions::{AnswersRequest, TaskAnswer};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::content::{self, format_json};
use super::{refunds, step_labels, timeline};
use crate::app::App;
use crate::http::api_response::ApiRejection;
use crate::rest::admin::administrator::Administrator;
use crate::rest::admin::{actions, report};
use crate::rest::tasks::{TaskRole, visible_task};
use crate::typed_answer::read_answer;

/// Limits the work of showing a task with many child tasks. The page reads the children's timeline
/// entries from the newest child to the oldest. After this many entries, the page leaves out the
/// remaining children.
const CHILD_ENTRIES_MAX: usize = 20_000;

/// The negotiation or team that an offer or a vote belongs to. The server writes these fields into the
/// input of the task that handles the offer or vote.
#[derive(Deserialize, Serialize)]
struct TriggerSource {
    negotiation_id: Option<NegotiationId>,
    team_id: Option<TeamId>,
}

pub async fn page(
    app: &App,
    administrator: &Administrator,
    id: TaskId,
) -> Result<Value, ApiRejection> {
    let (mut report, task, roles) = report::load_report(app, administrator, id).await?;
    // The timeline shows the negotiations and votes that the server's own events report on.
    report.events.retain(|event| !is_workers_event(&event.name));
    report.awaited_events.retain(|name| !is_workers_event(name));

    let children = with_periods(app, &report.children).await?;
    // Only the operator may see which node writes the task's stream.
    let stream_owner = app.core.streams.owner(id).await?;
    let owner = if administrator.user().is_none() {
        stream_owner
    } else {
        None
    };

    let view = task.view_for(TaskReader::administrator(administrator.user()));
    let usage = &report.usage;
    let by_step: Vec<String> = usage
        .steps
        .iter()
        .map(|(name, used)| format!("{name}: {used}"))
        .collect();

    let link = |file: &StoredFile| {
        json!({
            "link": content::file_link(app, file.id, &file.name),
            "media_type": file.media_type,
            "size": file.size,
        })
    };
    let files: Vec<Value> = app
        .core
        .tasks
        .files
        .list_for_task(id)
        .await?
        .iter()
        .map(link)
        .collect();

    let mut staff_respondents = Vec::new();
    if roles.contains(&TaskRole::Client) {
        staff_respondents = find_staff_respondents(app, id).await?;
    }

    let own_payment = report.row.payment.map(|_| &report.row);
    let payments: Vec<_> = own_payment
        .into_iter()
        .chain(report.priced_children.iter().rev())
        .collect();
    let mut page = json!({
        "files": files,
        "view": "task", "title": "Task", "task": report.row, "sections": [], "schedule": report.schedule,
        "may_steer": roles.contains(&TaskRole::Client),
        "timeline": timeline::layout(&report, &children, app.core.environment.now()),
        "other_steps": report.step_count.saturating_sub(report.steps.len() as u64),
        "has_steps": report.step_count > 0, "logs": report.logs,
        "is_log_full": report.logs.len() >= app.config.limits.log_lines_per_task_max,
        "awaited_events": report.awaited_events, "events": report.events,
        "other_children": report.child_count.saturating_sub(children.len() as u64),
        "answer": {
            "id": id, "status": task.status, "last_seq": report.last_seq, "error": report.error_reason,
            "parts": content::parts(app, report.parts.as_ref()), "is_too_large": report.parts.is_none(),
            "questions": content::questions(&report.questions),
        },
        "facts": [
            ["Failed step", view.failed_step], ["Version", view.version.map(|version| version.to_string())],
            ["Usage", usage.own.to_string()], ["Usage by step", by_step.join("; ")],
            ["Usage including children", (usage.tree != usage.own).then(|| usage.tree.to_string())],
            ["Budget", usage.budget.as_ref().map(ToString::to_string)],
            ["Questions answered by", staff_respondents.join(", ")],
            ["Progress", view.progress_message],
            ["Streaming node", owner.map(|node| node.name)],
        ],
        "deadline_at": view.deadline_at.filter(|_| !task.status.is_final()), "retry_of": view.retry_of, "parent": view.parent_task_id,
        "documents": [
            ["Input", format_json(view.input)], ["Result", view.output.map(format_json)], ["Error", view.error.map(format_json)],
            ["Metadata", view.metadata.map(format_json)],
        ],
    });

    page["child_count"] = report.child_count.into();
    page["warnings"] = json!(report.warnings);
    page["trigger"] = json!(report.trigger);
    let is_offer_or_vote = report.row.sender.is_some()
        && task
            .trigger()
            .is_some_and(|trigger| trigger.message_id.is_none());
    if is_offer_or_vote {
        page["source"] = json!(view.input.parse::<TriggerSource>().ok());
    }
    page["agreement_id"] = json!(view.agreement_id);
    page["labels"] = step_labels::load(app, administrator, &report.steps).await?;
    page["cleanups"] = json!(report.cleanups);
    page["waiting_for_cleanup"] = json!(report.waiting_for_cleanup);
    page["cleanup_of"] = json!(report.cleanup_of);
    page["payments"] = json!(payments);
    page["payment_forms"] = refunds::offered_forms(administrator, &task, &roles);
    page["other_payments"] = report
        .priced_child_count
        .saturating_sub(report.priced_children.len() as u64)
        .into();
    Ok(page)
}

/// Pairs each child task with the periods in which it waited or ran.
async fn with_periods<'a>(
    app: &App,
    children: &'a [TaskRow],
) -> Result<Vec<(&'a TaskRow, Vec<TaskPeriod>)>, ApiRejection> {
    let mut loaded = Vec::new();
    let mut entry_count = 0;
    for child in children {
        let entries = app.core.tasks.queries.timeline(child.id).await?;
        loaded.push((child, periods(&entries)));
        entry_count += entries.len();
        if entry_count >= CHILD_ENTRIES_MAX {
            break;
        }
    }

    Ok(loaded)
}

/// Returns the names of the staff members who have answered the task's questions.
async fn find_staff_respondents(app: &App, id: TaskId) -> Result<Vec<String>, ApiRejection> {
    let mut names = Vec::new();
    for entry in app.core.tasks.queries.timeline(id).await? {
        if entry.event == "task_answered"
            && let Some(name) = entry.message
            && !names.contains(&name)
        {
            names.push(name);
        }
    }
    Ok(names)
}

pub async fn answer(
    app: &App,
    administrator: &Administrator,
    id: TaskId,
    question: &str,
    typed_text: &str,
) -> Result<(), ApiRejection> {
    let tasks = &app.core.tasks;
    let caller =
        administrator.caller_on_behalf_of(tasks.queries.get_without_input(id).await?.client);
    let (task, _) = visible_task(app, &caller, id).await?;
    let view = task.view_for(TaskReader::administrator(administrator.user()));
    let open = view.questions.into_iter().find(|open| open.id == question);
    let open = open.ok_or_else(|| {
        Refusal::with_message(
            ErrorCode::AlreadyAnswered,
            "This question is no longer open. Reload the task to see its current state.",
        )
    })?;

    let value = read_answer(
        &Json::from_value(open).parse().unwrap_or_default(),
        typed_text,
    );
    let value = value.ok_or_else(|| {
        Refusal::invalid("The answer must be JSON that matches the schema of the question.")
    })?;
    let answer = TaskAnswer {
        question: question.into(),
        value: Some(Json::from_value(&value)),
        ..TaskAnswer::default()
    };
    let request = AnswersRequest::new(vec![answer]);
    actions::answer_questions(app, administrator, &task, request).await?;
    Ok(())
}
