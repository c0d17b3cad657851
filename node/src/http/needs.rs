//! What a route needs of the front end. It is declared with the route, and extractors find it in
//! the request.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Extensions, HeaderMap, Method, Request, Response, Uri};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::TaskId;

use super::answer::Answer;
use super::event_stream::is_accepted;
use super::peer::Origin;
use crate::app::App;

#[derive(Clone, Copy)]
pub struct Needs {
    pub credential: Credential,
    pub body: BodyLimit,
    pub idempotency: Idempotency,
    pub duration: Duration,
    /// Whether the front end answers CORS preflights. If not, the handler gets them.
    pub cors: bool,
    pub form: Form,
    /// Writes refusals in another protocol's form, in place of the envelope.
    pub refused: Option<fn(&Refusal) -> Response<Body>>,
    pub output: Option<Output>,
    /// Whether the route is served even when the node has no room for connections.
    pub is_probe: bool,
    /// Answers a POST without a query, spared the extractors and a task of its own. It must bear
    /// being cancelled.
    pub shortcut: Option<Shortcut>,
}

type Shortcut =
    for<'a> fn(&'a Arc<App>, &'a Request<Bytes>, &'a Origin, TaskId) -> BoxFuture<'a, Answer>;

/// The credential that names the request's tenant. The handler's extractor requires it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Credential {
    /// A user's or an agent's. In place of one, the operator's token only reads.
    Account,
    /// The operator's token writes too.
    AccountOrOperator,
    /// The operator's token reads and deletes.
    AccountOrDeletingOperator,
    /// An end user's token will do too. The handler takes a `Party`.
    AccountOrEndUser,
    AppKey,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BodyLimit {
    /// The body is read before the handler runs, up to `limits.http_body_bytes_max`.
    Whole,
    /// Like `Whole`, but the oldest of a chat's `messages` are dropped until the rest fits.
    WithHistory,
    /// Like `Whole`, but up to `limits.turn_state_bytes_max` if that is more.
    State,
    /// Like `Whole`, but neither decompressed nor transcoded, since a signature covers its bytes.
    AsSent,
    /// The handler reads the body as it arrives, and bounds each line.
    PerLine,
    /// The handler reads and bounds a `RawBody`.
    Raw,
    /// Like `Whole`, but a body that is declared to be larger is left to the handler, which takes
    /// its files out.
    WithFiles,
}

/// What becomes of the `Idempotency-Key` of a POST or PUT.
#[derive(Clone, Copy)]
pub enum Idempotency {
    /// The front end leaves it alone.
    None,
    /// The handler deduplicates, and finds the key in the standard header wherever the client put
    /// it.
    ByHandler,
    /// The answer is stored for repeats, unless it is large.
    Stored,
    /// For answers that cannot be fetched in another way.
    StoredAtAnySize,
    /// By the handler, for bodies that pass the test.
    StoredUnless(fn(&[u8]) -> bool),
    /// Like `StoredUnless`, but the repeat of a large request runs again, and the handler finds
    /// what the key has made.
    StoredOrRunAgain(fn(&[u8]) -> bool),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Duration {
    /// The request holds one of its tenant's store permits.
    Short,
    /// The request needs no permit, or may wait for others and must not hold one meanwhile.
    ShortWithoutPermit,
    /// The request waits on purpose, so it takes no permit and is left out of the latency metric.
    Long,
    /// Long if the query has this parameter, and otherwise short.
    LongWith(&'static str),
}

/// The form of the errors that no handler has written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Form {
    Envelope,
    /// Like the envelope, except that a reader of server-sent events gets a transient error as an
    /// event.
    EventStream,
    /// The form of errors at `/v1`.
    Realtime,
    /// The handler's responses stay as they are.
    Own,
}

/// The task whose output a request carries. A refusal is noted on that task, for the client to read
/// should the worker give up.
#[derive(Clone, Copy)]
pub enum Output {
    /// The task in the path.
    OfTask,
    OfAnyClaim,
}

impl Needs {
    pub const PLAIN: Self = Self {
        credential: Credential::Account,
        body: BodyLimit::Whole,
        idempotency: Idempotency::None,
        duration: Duration::ShortWithoutPermit,
        cors: true,
        form: Form::Envelope,
        refused: None,
        output: None,
        is_probe: false,
        shortcut: None,
    };
    pub const API: Self = Self {
        idempotency: Idempotency::Stored,
        duration: Duration::Short,
        ..Self::PLAIN
    };
    pub const SOCKET: Self = Self {
        cors: false,
        ..Self::PLAIN
    };

    #[must_use]
    pub fn of(extensions: &Extensions) -> Self {
        extensions.get().copied().unwrap_or(Self::PLAIN)
    }

    /// Never [`Duration::LongWith`].
    #[must_use]
    pub fn duration_of(&self, uri: &Uri) -> Duration {
        let Duration::LongWith(name) = self.duration else {
            return self.duration;
        };
        let mut parameters = uri.query().unwrap_or_default().split(['&', '=']);
        if parameters.any(|part| part == name) {
            Duration::Long
        } else {
            Duration::Short
        }
    }

    #[must_use]
    pub fn opens_event_stream(&self, method: &Method, headers: &HeaderMap) -> bool {
        self.form == Form::EventStream && method == Method::GET && is_accepted(headers)
    }
}
