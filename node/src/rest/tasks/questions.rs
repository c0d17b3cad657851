//! The endpoint that lists the open questions with `to: "owner"`. A task addresses such a question
//! to the staff who run the product, instead of to its client or end user.

use muster_actors::ports::store::{ResultPage, TaskFilter};
use muster_protocol::base::json::Json;
use muster_protocol::tasks::selection::RawTaskFilters;
use muster_protocol::tasks::staff_questions::StaffQuestion;
use serde::Deserialize;
use utoipa::IntoParams;

use super::submitted_by;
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
    /// Maximum number of tasks to look at.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
}

/// Lists open questions that have `to: "owner"`.
///
/// The list covers the tasks that the caller submitted and their descendants, newest task first.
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
        asks_owner: true,
        ..TaskFilter::default()
    };

    let ResultPage { items, total, next } = app
        .core
        .tasks
        .queries
        .list(submitted_by(&caller, filter), page)
        .await?;

    let questions = items
        .iter()
        .flat_map(StaffQuestion::list_for_task)
        .collect();
    let page = ResultPage {
        items: questions,
        total,
        next,
    };
    ApiResponse::page(&page, Json::from_value)
}
