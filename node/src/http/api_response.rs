//! The envelope of every REST response: `{data, meta: {request_id, timestamp}, errors}`.
//!
//! Handlers return an [`ApiResponse`]. The router serializes it, because only the router knows the
//! request id.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::response::IntoResponse;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::{CACHE_CONTROL, CONTENT_RANGE, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use http::{Response, StatusCode};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_store::StoreError;
use muster_store::types::{COUNTED_MAX, IdentifyingRecord, ResultPage};
use serde::Serialize;

use super::list_filters::{ListFields, ListFilters};
use super::request_fields::{ParsedFields, RawRequest};
use super::revealed_secret;
use super::revealed_secret::HoldsSecret;

/// A REST response that has not been serialized yet. It holds either data or an error.
#[derive(Clone, Debug)]
pub struct ApiResponse {
    status: StatusCode,
    content: Result<SuccessContent, Refusal>,
}

#[derive(Clone, Debug)]
struct SuccessContent {
    data: Json,
    secret: Option<HoldsSecret>,
    pagination: Option<Pagination>,
    revision: Option<String>,
    /// Fields repeated at the top level, next to `data`.
    top_level_fields: BTreeMap<&'static str, Json>,
    audited_record: Option<IdentifyingRecord>,
}

impl SuccessContent {
    fn new(data: &impl Serialize) -> Self {
        let (data, secret) = revealed_secret::serialize(data);
        Self {
            data,
            secret,
            pagination: None,
            revision: None,
            top_level_fields: BTreeMap::new(),
            audited_record: None,
        }
    }
}

/// Pagination of a list.
#[derive(Clone, Debug, Serialize, utoipa::ToSchema)]
pub struct Pagination {
    /// Total number of items. Capped at 10000 for tasks, hirings, negotiations, payment channels and messages. For
    /// discovered agents and capabilities it counts only as far as the start of the next page.
    pub total_count: u64,
    /// Pass as `cursor` to get the next page.
    pub cursor: Option<String>,
    /// Whether there is another page.
    pub has_more: bool,
    /// Present if `total_count` includes records of other pages that the filters would remove.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub total_is_upper_bound: bool,
    /// Present if the server stopped counting at `total_count`, so that the list may be longer.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub total_is_lower_bound: bool,
    /// Present if a node of the cluster did not respond, so that the list lacks that node's live data.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub omits_nodes: bool,
}

pub type ApiResult = Result<ApiResponse, ApiRejection>;

/// The error type of handlers.
#[derive(Clone, Debug)]
pub struct ApiRejection(pub Refusal);

impl From<Refusal> for ApiRejection {
    fn from(refusal: Refusal) -> Self {
        Self(refusal)
    }
}

impl From<ErrorCode> for ApiRejection {
    fn from(code: ErrorCode) -> Self {
        Self(code.into())
    }
}

impl From<StoreError> for ApiRejection {
    fn from(error: StoreError) -> Self {
        Self(error.into())
    }
}

impl ApiResponse {
    /// 200 with data.
    pub fn ok(data: &impl Serialize) -> ApiResult {
        Self::with_status(StatusCode::OK, data)
    }

    /// 201 with data.
    pub fn created(data: &impl Serialize) -> ApiResult {
        Self::with_status(StatusCode::CREATED, data)
    }

    /// 202 with data.
    pub fn accepted(data: &impl Serialize) -> ApiResult {
        Self::with_status(StatusCode::ACCEPTED, data)
    }

    /// 200 with one page of a list.
    pub fn page<T, V: Serialize>(page: &ResultPage<T>, view: impl Fn(&T) -> V) -> ApiResult {
        Self::counted_page(page, view, page.total == COUNTED_MAX)
    }

    fn counted_page<T, V: Serialize>(
        page: &ResultPage<T>,
        view: impl Fn(&T) -> V,
        total_is_lower_bound: bool,
    ) -> ApiResult {
        let items: Vec<V> = page.items.iter().map(view).collect();
        let pagination = Pagination {
            total_count: page.total,
            cursor: page.next.map(crate::http::api_response::encode_cursor),
            has_more: page.next.is_some(),
            total_is_upper_bound: false,
            total_is_lower_bound,
            omits_nodes: false,
        };

        Ok(Self {
            status: StatusCode::OK,
            content: Ok(SuccessContent {
                pagination: Some(pagination),
                ..SuccessContent::new(&items)
            }),
        })
    }

    /// Returns a 200 response with one page of a list that was sorted in memory. The page starts
    /// after `skipped` items, and has at most `limit` items.
    ///
    /// `all` must start at the first item of the whole list. If the list continues after this page,
    /// `all` must also include at least one of the later items. Otherwise the response would report
    /// that there is no next page.
    pub fn ranked_page<T: Serialize>(mut all: Vec<T>, skipped: usize, limit: usize) -> ApiResult {
        let total = all.len();
        let end = skipped.saturating_add(limit);
        let next = (total > end).then(|| (end as u128).to_be_bytes());
        all.truncate(end);
        Self::counted_page(
            &ResultPage {
                items: all.split_off(skipped.min(total)),
                total: total as u64,
                next,
            },
            Json::from_value,
            next.is_some(),
        )
    }

    /// Sets `meta.revision`, which identifies the version of the list that is returned.
    #[must_use]
    pub fn with_revision(mut self, revision: String) -> Self {
        if let Ok(content) = &mut self.content {
            content.revision = Some(revision);
        }
        self
    }

    /// Adds fields at the top level of the response, next to `data`, `meta` and `errors`.
    #[must_use]
    pub fn with_top_level_fields(
        mut self,
        fields: impl IntoIterator<Item = (&'static str, Json)>,
    ) -> Self {
        if let Ok(content) = &mut self.content {
            content.top_level_fields.extend(fields);
        }
        self
    }

    /// Names a record of an erased end user or conversation for the audit log, which must not contain
    /// their names. After a restore, that record shows what has to be erased again.
    #[must_use]
    pub fn with_audited_record(mut self, record: Option<IdentifyingRecord>) -> Self {
        if let Ok(content) = &mut self.content {
            content.audited_record = record;
        }
        self
    }

    /// The `details` of the request's audit line, if the handler has supplied any.
    #[must_use]
    pub fn audit_details(&self) -> Option<String> {
        let record = self.content.as_ref().ok()?.audited_record?;
        serde_json::to_string(&record).ok()
    }

    /// The envelope's `data`, for callers within the node.
    #[must_use]
    pub fn data(&self) -> serde_json::Value {
        self.content
            .as_ref()
            .ok()
            .and_then(|content| content.data.parse().ok())
            .unwrap_or_default()
    }

    fn with_status(status: StatusCode, data: &impl Serialize) -> ApiResult {
        Ok(Self {
            status,
            content: Ok(SuccessContent::new(data)),
        })
    }

    #[must_use]
    pub fn refused(refusal: Refusal) -> Self {
        let status = StatusCode::from_u16(refusal.code.http_status())
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Self {
            status,
            content: Err(refusal),
        }
    }

    /// If an error names a field that the client sent under an alias, changes the error to name the
    /// alias.
    pub fn name_field_as_sent(&mut self, request: &RawRequest, parsed: &ParsedFields) {
        if let Err(refusal) = &mut self.content
            && let Some(field) = &refusal.field
            && let Some(name) = parsed.alias_used_for(request, field)
        {
            *refusal = refusal.clone().for_field(name);
        }
    }

    /// Records on a list whether it lacks the live data of a node.
    #[must_use]
    pub fn with_omitted_nodes(mut self, omits_nodes: bool) -> Self {
        if let Ok(content) = &mut self.content
            && let Some(pagination) = &mut content.pagination
        {
            pagination.omits_nodes = omits_nodes;
        }
        self
    }

    /// Uses the query parameters that the handler does not know as filters on a list response. For
    /// example, `?status=open` keeps only the records whose `status` is `open`.
    pub fn apply_list_filters(
        &mut self,
        request: &RawRequest,
        parsed: &ParsedFields,
        fields: ListFields,
    ) {
        let Ok(content) = self.content.as_mut() else {
            return;
        };

        let filters = ListFilters::from_query(request.uri(), |name| {
            !parsed.has_parameter(name) && fields.contains(name)
        });
        if filters.is_empty() {
            return;
        }
        let Ok(mut records) = content.data.parse::<Vec<Json>>() else {
            return;
        };

        let unfiltered_count = records.len() as u64;
        records.retain(|record| filters.matches(record));

        // Adjust `total_count` to the filtered records only if the whole list was on this page. If
        // there are other pages, the correct total is unknown, because their records have not been
        // filtered.
        if let Some(pagination) = &mut content.pagination {
            if pagination.total_count == unfiltered_count {
                pagination.total_count = records.len() as u64;
            } else {
                pagination.total_is_upper_bound = true;
            }
        }

        content.data = Json::from_value(&records);
    }

    /// Serializes the envelope and sets the response headers.
    #[must_use]
    pub fn render(self, request_id: &str, now: Timestamp) -> Response<Body> {
        #[derive(Serialize)]
        struct Meta<'a> {
            request_id: &'a str,
            timestamp: Timestamp,
            #[serde(skip_serializing_if = "Option::is_none")]
            pagination: Option<Pagination>,
            #[serde(skip_serializing_if = "Option::is_none")]
            revision: Option<&'a str>,
        }

        #[derive(Serialize)]
        struct Problem<'a> {
            code: &'static str,
            message: &'a str,
            #[serde(skip_serializing_if = "Option::is_none")]
            field: Option<&'a str>,
            details: Json,
        }

        let retry_after_ms = self
            .content
            .as_ref()
            .err()
            .and_then(|refusal| refusal.retry_after_ms);
        let content = self.content.as_ref().ok();
        let null = Json::null();
        let pagination = content.and_then(|content| content.pagination.clone());
        let revision = content.and_then(|content| content.revision.as_deref());
        let meta = Meta {
            request_id,
            timestamp: now,
            pagination,
            revision,
        };

        let problem = self.content.as_ref().err().map(|refusal| Problem {
            code: refusal.code.rest_code(),
            message: refusal.message_or_default(),
            field: refusal.field.as_deref(),
            details: refusal.response(),
        });

        // The body is assembled by hand, because serde would parse the already serialized data
        // again.
        let data = content.map_or(&null, |content| &content.data).as_bytes();
        let mut body = Vec::with_capacity(data.len() + 128);
        body.extend_from_slice(b"{\"data\":");
        body.extend_from_slice(data);
        push_field(&mut body, "meta", &meta);
        push_field(&mut body, "errors", problem.as_slice());

        for (name, value) in content
            .into_iter()
            .flat_map(|content| &content.top_level_fields)
        {
            push_field(&mut body, name, value);
        }

        body.push(b'}');

        let mut response = Response::new(Body::from(body));
        *response.status_mut() = self.status;
        if let Err(refusal) = &self.content {
            // Event streams and other transports read this extension to report the error in their
            // own format.
            response.extensions_mut().insert(refusal.clone());
            response
                .headers_mut()
                .extend(unsatisfied_range(refusal).map(|range| (CONTENT_RANGE, range)));
        }

        if let Some(secret) = content.and_then(|content| content.secret) {
            response.extensions_mut().insert(secret);
            response
                .headers_mut()
                .insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        }

        response.headers_mut().insert(
            CONTENT_TYPE,
            HeaderValue::from_static("application/json; charset=utf-8"),
        );
        if let Some(wait_ms) = retry_after_ms {
            response.headers_mut().insert(
                RETRY_AFTER,
                HeaderValue::from(wait_ms.div_ceil(1_000).max(1)),
            );
        }

        response
    }
}

/// Returns the `Content-Range` header for a 416 response. A client that resumes a download uses the
/// size to see whether it already has the whole file.
fn unsatisfied_range(refusal: &Refusal) -> Option<HeaderValue> {
    if refusal.code != ErrorCode::RangeNotSatisfiable {
        return None;
    }
    let (_, size) = refusal.details.iter().find(|detail| detail.0 == "size")?;
    HeaderValue::try_from(format!("bytes */{}", size.as_str())).ok()
}

/// Appends a field to a JSON object that already has at least one field.
fn push_field(body: &mut Vec<u8>, name: &'static str, value: &(impl Serialize + ?Sized)) {
    body.extend([b",\"", name.as_bytes(), b"\":"].into_iter().flatten());
    // Writing to a `Vec` cannot fail, and neither can serializing the envelope's types.
    let _ = serde_json::to_writer(body, value);
}

impl IntoResponse for ApiResponse {
    /// Returns an empty response that carries `self` as an extension, for the router to render.
    fn into_response(self) -> Response<Body> {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = self.status;
        response.extensions_mut().insert(self);
        response
    }
}

impl IntoResponse for ApiRejection {
    fn into_response(self) -> Response<Body> {
        ApiResponse::refused(self.0).into_response()
    }
}

/// Encodes a cursor for clients.
#[must_use]
pub fn encode_cursor(after: [u8; 16]) -> String {
    URL_SAFE_NO_PAD.encode(after)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_lower_bound(response: ApiResult) -> bool {
        let pagination = response.unwrap().content.unwrap().pagination;
        pagination.unwrap().total_is_lower_bound
    }

    #[test]
    fn a_total_that_was_not_counted_to_the_end_is_marked() {
        let page_of = |total| {
            let page = ResultPage {
                items: vec![1],
                total,
                next: None,
            };
            ApiResponse::page(&page, |item| *item)
        };
        assert!(is_lower_bound(page_of(COUNTED_MAX)));
        assert!(!is_lower_bound(page_of(COUNTED_MAX - 1)));

        assert!(is_lower_bound(ApiResponse::ranked_page(vec![1, 2], 0, 1)));
        assert!(!is_lower_bound(ApiResponse::ranked_page(vec![1, 2], 1, 1)));
    }
}
