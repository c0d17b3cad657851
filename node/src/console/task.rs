//! The page of one task, and its form for answers.

use muster_actors::tasks::access::Requester;
use muster_protocol::admin::report::TaskReport;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::files::file::StoredFile;
use muster_protocol::tasks::record::questions::{Answer, AnswersRequest};
use muster_protocol::tasks::steps::view::StepView;
use serde_json::{Value, json};

use super::content::{self, document};
use crate::app::App;
use crate::http::answer::Refused;
use crate::rest::admin::administrator::Administrator;
use crate::rest::admin::report;
use crate::rest::tasks::Role;
use crate::typed_answer::read_answer;

pub async fn page(app: &App, who: &Administrator, id: TaskId) -> Result<Value, Refused> {
    let (report, task, roles) = report::load(app, who, id).await?;
    let owner = app.core.streams.owner(id).await?.filter(|_| who.user().is_none());
    let (view, usage) = (task.view(), &report.usage);
    let by_step: Vec<String> = usage.steps.iter().map(|(name, used)| format!("{name}: {used}")).collect();
    let link = |file: &StoredFile| json!({ "link": content::file_link(app, file.id, &file.name), "media_type": file.media_type, "size": file.size });
    let files: Vec<Value> = app.core.tasks.files.of_task(id).await?.iter().map(link).collect();
    let own = report.row.payment.map(|_| &report.row);
    let payments: Vec<_> = own.into_iter().chain(report.priced_children.iter().rev()).collect();
    let mut page = json!({
        "files": files,
        "view": "task", "title": "Task", "task": report.row, "sections": [], "schedule": report.schedule,
        "may_steer": roles.contains(&Role::Client),
        "waterfall": waterfall(&report, app.core.environment.now()),
        "other_steps": report.step_count.saturating_sub(report.steps.len() as u64),
        "has_steps": report.step_count > 0, "logs": report.logs,
        "awaited_events": report.awaited_events, "events": report.events,
        "other_children": report.child_count.saturating_sub(report.children.len() as u64),
        "answer": {
            "id": id, "status": task.status, "last_seq": report.last_seq, "error": report.error_reason,
            "parts": content::parts(app, report.parts.as_ref()), "is_too_large": report.parts.is_none(),
            "questions": content::questions(&report.questions),
        },
        "facts": [
            ["Failed step", view.failed_step], ["Version", view.version.map(|version| version.to_string())],
            ["Usage", usage.own.to_string()], ["By step", by_step.join("; ")],
            ["With its children", (usage.tree != usage.own).then(|| usage.tree.to_string())],
            ["Budget", usage.budget.as_ref().map(ToString::to_string)],
            ["Progress", view.progress_message], ["Agreement", view.agreement_id],
            ["Stream's node", owner.map(|node| node.name)],
        ],
        "deadline_at": view.deadline_at.filter(|_| !task.status.is_final()), "retry_of": view.retry_of, "parent": view.parent_task_id,
        "documents": [
            ["Input", document(view.input)], ["Result", view.output.map(document)], ["Error", view.error.map(document)],
            ["Metadata", view.metadata.map(document)],
        ],
    });
    page["trigger"] = json!(report.trigger);
    page["cleanups"] = json!(report.cleanups);
    page["cleanup_of"] = json!(report.cleanup_of);
    page["payments"] = json!(payments);
    page["other_payments"] =
        report.priced_child_count.saturating_sub(report.priced_children.len() as u64).into();
    Ok(page)
}

/// The periods, children and steps by their beginnings, each with its place on a common scale from 0 to 1000.
fn waterfall(report: &TaskReport, now: Timestamp) -> Vec<Value> {
    const SCALE: i64 = 1_000;
    const WIDTH_MIN: i64 = 6;
    let periods = report.periods.iter().map(|row| {
        (
            row.period.started_at,
            row.duration_ms,
            json!({ "period": row, "has_failed": row.period.has_failed() }),
        )
    });
    let children = report.children.iter().rev().map(|child| {
        (
            child.created_at,
            child.duration_ms.unwrap_or(now.ms_since(child.created_at)),
            json!({ "child": child }),
        )
    });
    // A call whose child has a row needs none of its own.
    let is_shown =
        |step: &&StepView| report.children.iter().all(|child| Some(child.id) != step.child_task_id);
    let steps = report.steps.iter().filter(is_shown).map(|step| {
        (step.started_at, step.duration_ms, json!({ "step": step, "has_failed": step.has_failed() }))
    });
    let (own_steps, inherited): (Vec<_>, Vec<_>) =
        steps.partition(|(_, _, row)| !row["step"]["attempt"].is_null());
    // The steps that a retry has taken over ran before the task began, and would squeeze all other bars.
    let inherited = inherited.into_iter().map(|(_, _, row)| (report.row.created_at, 0, row));
    let mut rows: Vec<_> = inherited.chain(periods).chain(children).chain(own_steps).collect();
    rows.sort_by_key(|(start, ..)| *start);
    let first = rows.first().map_or(now, |(start, ..)| *start);
    let total_ms = rows.iter().map(|(start, ms, _)| start.ms_since(first) + ms).fold(1, i64::max);
    let place = |(start, ms, mut row): (Timestamp, i64, Value)| {
        row["ms"] = ms.into();
        row["x"] = (SCALE * start.ms_since(first) / total_ms).min(SCALE - WIDTH_MIN).into();
        row["width"] = (SCALE * ms / total_ms).max(WIDTH_MIN).into();
        row
    };
    rows.into_iter().map(place).collect()
}

pub async fn answer(
    app: &App,
    who: &Administrator,
    id: TaskId,
    question: &str,
    typed: &str,
) -> Result<(), Refused> {
    let tasks = &app.core.tasks;
    let caller = who.standing_in_for(tasks.queries.get_without_input(id).await?.client);
    let requester = Requester::Account(&caller.principal);
    let task = tasks.access.as_client(requester, id).await?;
    let open = task.questions().find(|open| open.id == question);
    let open = open
        .ok_or_else(|| Refusal::saying(ErrorCode::AlreadyAnswered, "this question is not open any more"))?;
    let value = read_answer(&Json::of(open).parse().unwrap_or_default(), typed);
    let value =
        value.ok_or_else(|| Refusal::invalid("the answer must be JSON that fits the question's schema"))?;
    let answer = Answer { question: question.into(), value: Some(Json::of(&value)), ..Answer::default() };
    tasks.replies.answer(requester, id, AnswersRequest::new(vec![answer])).await?;
    who.audit("answer question", &id);
    Ok(())
}
