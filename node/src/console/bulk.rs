//! The console page that retries, cancels, releases or answers many tasks at once. The page shows how many
//! tasks match before it changes any of them. The tasks are selected only by the fields of this
//! page's form.
//!
//! `external_client` is the API's name for the end user on whose behalf a task was submitted.

use axum::response::Response;
use http::{StatusCode, Uri};
use muster_protocol::base::charset::without_byte_order_mark;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::tasks::bulk::BulkResult;
use muster_protocol::wire::phoenix::params::ConnectionParams;
use serde_json::{Map, Value, json};

use super::forms::FormFields;
use super::render_page;
use crate::app::App;
use crate::http::api_response::ApiRejection;
use crate::rest::admin::administrator::Administrator;
use crate::rest::common::extract::{Body, parse_body};
use crate::rest::tasks::bulk::run_bulk_action;

const FIELDS: [&str; 11] = [
    "action",
    "status",
    "capability",
    "external_client",
    "tags",
    "error_type",
    "failed_step",
    "created_after",
    "created_before",
    "question",
    "value",
];
/// How long one submission of the form processes tasks before the page shows the progress.
const TIME_BUDGET_MS: u64 = 3_000;

/// Returns the form fields that are not empty. The task list links to this page, and passes its
/// search text in the field `q`. That text is the default for the end user's name
/// (`external_client`).
fn filled_fields(form: &FormFields) -> Map<String, Value> {
    let field_value = |name| match (name, form.field(name)) {
        ("external_client", None) => form.field("q"),
        ("status", status) => status
            .filter(|status| ["pending", "in_progress", "failed", "cancelled"].contains(status)),
        (_, text) => text,
    };
    FIELDS
        .into_iter()
        .filter_map(|name| Some((name.to_owned(), field_value(name)?.into())))
        .collect()
}

async fn call_bulk_endpoint(
    app: &App,
    administrator: &Administrator,
    fields: &Map<String, Value>,
    extra_fields: Value,
) -> Result<BulkResult, ApiRejection> {
    let mut request = fields.clone();
    request.extend(extra_fields.as_object().cloned().unwrap_or_default());
    if let Some(value) = request.get_mut("value") {
        *value = serde_json::from_str(without_byte_order_mark(value.as_str().unwrap_or_default()))
            .unwrap_or_else(|_| value.clone());
    }

    let Body(request) = parse_body(&Value::from(request))?;
    run_bulk_action(app, administrator.caller(), request).await
}

fn base_page(fields: &Map<String, Value>) -> Value {
    json!({ "view": "bulk", "title": "Bulk actions", "fields": fields })
}

pub async fn page(
    app: &App,
    administrator: &Administrator,
    uri: &Uri,
) -> Result<Value, ApiRejection> {
    let form = ConnectionParams::parse(uri.query().unwrap_or_default())
        .map_err(|_| ErrorCode::MalformedRequest)?;
    let form = FormFields(form);
    let fields = filled_fields(&form);
    let mut page = base_page(&fields);
    let has_unsupported_status = form.field("status").is_some_and(|status| status != "open")
        && !fields.contains_key("status");
    if has_unsupported_status || form.field("agent_id").is_some() || form.field("parent").is_some()
    {
        let message = "Bulk actions do not support some of your filters, so this action could affect more tasks than the \
         list showed. Check the filters below before you continue.";
        page["problem"] = problem(&Refusal::invalid(message));
    } else if fields.contains_key("action") {
        match call_bulk_endpoint(app, administrator, &fields, json!({ "dry_run": true })).await {
            Ok(result) => page["matching"] = result.matching.into(),
            Err(ApiRejection(refusal)) => page["problem"] = problem(&refusal),
        }
    }

    Ok(page)
}

fn problem(refusal: &Refusal) -> Value {
    json!({ "code": refusal.code.rest_code(), "message": refusal.message_or_default() })
}

pub async fn run_action(
    app: &App,
    administrator: &Administrator,
    form: &FormFields,
) -> Result<Response, ApiRejection> {
    let fields = filled_fields(form);
    let until_ms = app.core.environment.monotonic_ms() + TIME_BUDGET_MS;
    let mut cursor = form.field("cursor").map(str::to_owned);
    let mut done: usize = form
        .field("done")
        .and_then(|done| done.parse().ok())
        .unwrap_or(0);

    let mut rejected_tasks = Vec::new();
    loop {
        let result =
            call_bulk_endpoint(app, administrator, &fields, json!({ "cursor": cursor })).await?;
        done = done.saturating_add(result.done);
        rejected_tasks.extend(result.refused);
        cursor = result.cursor;
        if cursor.is_none() || app.core.environment.monotonic_ms() > until_ms {
            break;
        }
    }

    let mut page = base_page(&fields);
    page["progress"] = json!({ "done": done, "refused": rejected_tasks, "cursor": cursor });
    Ok(render_page(app, StatusCode::OK, Some(administrator), page))
}
