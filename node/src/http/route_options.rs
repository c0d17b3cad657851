//! The options that a route declares to control how the router (`server/router.rs`) treats its
//! requests. The router also stores them in each request's extensions, where extractors read them.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Extensions, HeaderMap, Method, Request, Response, Uri};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::TaskId;

use super::api_response::ApiResponse;
use super::connection_info::RequestOrigin;
use super::event_stream::is_accepted;
use crate::app::App;

#[derive(Clone, Copy)]
pub struct RouteOptions {
    pub credential: AcceptedCredential,
    pub body: BodyLimit,
    pub idempotency: IdempotencyMode,
    /// Whether the handler cannot have its effect twice for one idempotency key. Either it stores
    /// the key in its own transaction, or it makes a change that is possible only once. Only such a
    /// request runs again after a crash.
    pub is_repeatable: bool,
    pub duration: RequestDuration,
    /// Whether the router answers CORS preflights. If false, they are passed to the handler.
    pub cors: bool,
    pub error_format: ErrorFormat,
    /// Renders errors in another protocol's format instead of the REST envelope.
    pub render_error: Option<fn(&Refusal) -> Response<Body>>,
    pub output_target: Option<OutputTarget>,
    pub ending: Option<EndingRoute>,
    /// Whether this is a health probe, which is served even when the node is at its connection
    /// limit.
    pub is_probe: bool,
    /// Whether the handler reads a query or a body that its OpenAPI operation does not list.
    pub has_undocumented_input: bool,
    /// A faster handler for POSTs without a query string. It skips axum's extractors and does not
    /// run in its own tokio task, so it must be safe to cancel.
    pub fast_path: Option<FastPathHandler>,
}

type FastPathHandler = for<'a> fn(
    &'a Arc<App>,
    &'a Request<Bytes>,
    &'a RequestOrigin,
    TaskId,
) -> BoxFuture<'a, ApiResponse>;

/// The kinds of credential that a route accepts. The router uses this value only to decide whose
/// quotas the request counts against. The router does not enforce it. The handler's extractor
/// rejects the other kinds of credential.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum AcceptedCredential {
    /// A user token or an agent key. The operator's token is also accepted, but only for reading.
    Account,
    /// Like `Account`, but the operator's token may also write.
    AccountOrOperator,
    /// Like `Account`, but the operator's token may also delete.
    AccountOrDeletingOperator,
    /// Like `Account`, but an end user's token is accepted too. The handler must use the extractor
    /// that accepts end users.
    AccountOrEndUser,
    AppKey,
}

/// How the body of a request is read and limited.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BodyLimit {
    /// The body is read before the handler runs, up to `limits.http_body_bytes_max`.
    Buffered,
    /// Like `Buffered`, for a chat request. If the body is too large, the oldest entries of
    /// `messages` are dropped until it fits.
    WithHistory,
    /// Like `Buffered`, but for a conversation's saved state, which may be as large as
    /// `limits.turn_state_bytes_max`.
    State,
    /// Like `Buffered`, but neither decompressed nor transcoded, because a signature covers the
    /// exact bytes.
    AsSent,
    /// The handler reads the body as it arrives, and limits the length of each line.
    PerLine,
    /// The handler receives a `RawBody` and enforces its own limit.
    Raw,
    /// Like `Buffered`, but if the declared length exceeds the limit, the handler reads the body
    /// itself and extracts the embedded files.
    WithFiles,
}

/// How the `Idempotency-Key` of a POST or PUT is handled.
#[derive(Clone, Copy)]
pub enum IdempotencyMode {
    /// The router ignores the key.
    None,
    /// The handler deduplicates requests. The router only copies the key into the standard header
    /// from wherever the client put it.
    ByHandler,
    /// The response is stored and replayed for repeated requests, unless it is large.
    Stored,
    /// Like `Stored`, but without the size limit. This is for responses that the client cannot
    /// fetch in any other way.
    StoredAtAnySize,
    /// The function inspects the request body. If it returns true, the handler deduplicates the
    /// request, as in `ByHandler`. Otherwise the response is stored, as in `Stored`.
    StoredUnless(fn(&[u8]) -> bool),
    /// Works like `StoredUnless`, but handles a large request differently. If the client repeats a
    /// large request, no stored response is replayed. Instead, the handler runs again, and returns
    /// the record that the first request created.
    StoredOrRunAgain(fn(&[u8]) -> bool),
}

/// How long a request is expected to take. The duration decides whether the request needs a store
/// permit. These permits limit how many requests of one tenant use the database at once.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RequestDuration {
    /// The request holds one of its tenant's store permits.
    Short,
    /// The request is short, but takes no store permit. Use this if the request needs no permit, or
    /// if it may wait for other requests. Otherwise waiting requests could hold all the permits.
    /// The requests that they wait for could then never run, which is a deadlock.
    ShortWithoutPermit,
    /// The request is meant to wait, as in long polling. It takes no store permit, and is left out
    /// of the latency metric.
    Long,
    /// Long if the query has this parameter, and otherwise short.
    LongWith(&'static str),
}

/// The format of errors that arise outside the handler, such as a 404 or a body that is too large.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ErrorFormat {
    Envelope,
    /// Like `Envelope`, with one exception. If the client reads server-sent events, a transient
    /// error is sent as an event.
    EventStream,
    /// The error format of the realtime API at `/v1`.
    Realtime,
    /// The handler's responses stay as they are.
    Unchanged,
}

/// Marks a route through which workers upload a task's output, and says how to find that task. If
/// the router rejects an upload, the worker may give up on the task. So the router records the
/// error on the task, where the task's submitter can see what went wrong.
#[derive(Clone, Copy)]
pub enum OutputTarget {
    TaskInPath,
    AnyClaimedTask,
}

/// Marks a route that can complete, fail or cancel a task, and says how a request names the task.
/// If the task is still open, such a request is exempt from the caller's rate limit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum EndingRoute {
    /// The path ends with `{task id}/{action}`.
    Task,
    /// The path ends with `{hiring id}/{action}`.
    Hiring,
    /// The path ends with `{message id}/handoff/{action}`.
    Handoff,
    /// The path ends with `{conversation name}/stop`.
    Conversation,
    /// The path ends with `{OpenAI response id}/cancel`.
    Response,
    /// The body is a JSON-RPC request of A2A or MCP, which may be a cancellation.
    JsonRpc,
}

impl RouteOptions {
    pub const PLAIN: Self = Self {
        credential: AcceptedCredential::Account,
        body: BodyLimit::Buffered,
        idempotency: IdempotencyMode::None,
        is_repeatable: false,
        duration: RequestDuration::ShortWithoutPermit,
        cors: true,
        error_format: ErrorFormat::Envelope,
        render_error: None,
        output_target: None,
        ending: None,
        is_probe: false,
        has_undocumented_input: false,
        fast_path: None,
    };
    pub const API: Self = Self {
        idempotency: IdempotencyMode::Stored,
        duration: RequestDuration::Short,
        ..Self::PLAIN
    };
    pub const SOCKET: Self = Self {
        cors: false,
        ..Self::PLAIN
    };

    #[must_use]
    pub const fn repeatable(self) -> Self {
        Self {
            is_repeatable: true,
            ..self
        }
    }

    #[must_use]
    pub const fn with_ending(self, route: EndingRoute) -> Self {
        Self {
            ending: Some(route),
            ..self
        }
    }

    #[must_use]
    pub fn from_extensions(extensions: &Extensions) -> Self {
        extensions.get().copied().unwrap_or(Self::PLAIN)
    }

    /// Returns the duration of a request to this URI. It resolves [`RequestDuration::LongWith`] to
    /// `Long` or `Short`.
    #[must_use]
    pub fn duration_of(&self, uri: &Uri) -> RequestDuration {
        let RequestDuration::LongWith(name) = self.duration else {
            return self.duration;
        };
        let mut parameters = uri.query().unwrap_or_default().split(['&', '=']);
        if parameters.any(|part| part == name) {
            RequestDuration::Long
        } else {
            RequestDuration::Short
        }
    }

    #[must_use]
    pub fn opens_event_stream(&self, method: &Method, headers: &HeaderMap) -> bool {
        self.error_format == ErrorFormat::EventStream
            && method == Method::GET
            && is_accepted(headers)
    }
}
