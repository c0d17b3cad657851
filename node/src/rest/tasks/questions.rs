//! The endpoint that lists the open questions with `to: "owner"` or `to: "provider"`. A task
//! addresses such a question to an owner's staff, instead of to its client or end user.

use std::cmp::Reverse;

use muster_protocol::base::json::Json;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::questions::Respondent;
use muster_protocol::tasks::selection::RawTaskFilters;
use muster_protocol::tasks::staff_questions::StaffQuestion;
use muster_store::types::{ResultPage, TaskFilter};
use serde::Deserialize;
use utoipa::IntoParams;

use super::{submitted_by, viewer_of};
use crate::auth::Caller;
use crate::http::api_response::{ApiResponse, ApiResult};
use crate::rest::common::extract::{PageParams, Params, State};
use crate::rest::common::views::{Envelope, ErrorResponses};

/// The query parameters that select the tasks whose questions are listed.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct QuestionParams {
    /// Filters by the task's capability.
    capability: Option<String>,
    /// Filters by the task's end user.
    external_client: Option<String>,
    /// Only questions from tasks with all of these tags. Use comma-separated `name=value` pairs, or a JSON object.
    tags: Option<String>,
    /// Only questions from tasks created at or after this time. Also accepts a date, or an age such as `2h`.
    created_after: Option<String>,
    /// Only questions from tasks created before this time.
    created_before: Option<String>,
    /// Maximum number of tasks to look at, for each of the two kinds of question.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
}

/// Lists the open questions for the caller's staff, newest task first.
///
/// Questions with `to: "owner"` come from the tasks that the caller submitted and their descendants.
/// Questions with `to: "provider"` come from the workers of the caller's owner.
/// `limit` and `total_count` count tasks rather than questions. If the tasks of a page have no
/// questions to list, the page is empty but can still have a cursor.
#[utoipa::path(get, path = "/api/v1/questions", params(QuestionParams),
    responses((status = 200, body = Envelope<Vec<StaffQuestion>>), ErrorResponses))]
pub async fn list_staff_questions(
    app: State,
    caller: Caller,
    Params(params): Params<QuestionParams>,
) -> ApiResult {
    let page = PageParams {
        limit: params.limit,
        cursor: params.cursor,
    }
    .to_page_request(&app)?;
    let raw_selection = RawTaskFilters {
        tags: params.tags.as_deref(),
        created_after: params.created_after.as_deref(),
        created_before: params.created_before.as_deref(),
        ..RawTaskFilters::default()
    };

    let filter = TaskFilter {
        selection: raw_selection.parse(app.core.environment.now())?,
        capability: params.capability,
        external_client: params.external_client,
        ..TaskFilter::default()
    };

    let viewer = viewer_of(&caller);
    let provider_filter = TaskFilter {
        asks_provider: Some(viewer),
        ..filter.clone()
    };
    let owner_filter = TaskFilter {
        asks_owner: true,
        ..submitted_by(&caller, filter)
    };
    let queries = &app.core.tasks.queries;
    let submitted = queries.list(owner_filter, page).await?;
    let provided = queries.list(provider_filter, page).await?;

    // The page ends where the first of the two lists ends. The next page lists the older tasks.
    let next = submitted.next.max(provided.next);
    let is_on_page = |task: &&Task| next.is_none_or(|last_id| *task.id.as_bytes() >= last_id);
    let mut questions = Vec::new();
    for task in submitted.items.iter().filter(is_on_page) {
        questions.extend(StaffQuestion::list_for_task(task, Respondent::Owner));
    }
    for task in provided.items.iter().filter(is_on_page) {
        if task
            .asked_provider()
            .is_some_and(|side| side.trusts(&viewer))
        {
            questions.extend(StaffQuestion::list_for_task(task, Respondent::Provider));
        }
    }
    questions.sort_by_key(|question| Reverse(question.task_id));

    let page = ResultPage {
        items: questions,
        total: submitted.total + provided.total,
        next,
    };
    ApiResponse::page(&page, Json::from_value)
}
