//! Finds the task that an HTTP request would end, so that the request can be exempted from the
//! caller's rate limit. [`muster_actors::services::endings`] decides about the exemption.

use std::sync::Arc;

use bytes::Bytes;
use http::{Extensions, Request, Uri};
use muster_actors::services::endings::EndingTarget;
use muster_actors::tasks::access::TaskRequester;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::protocol_endpoints::responses::ids::ResponseId;
use percent_encoding::percent_decode_str;
use serde::Deserialize;

use super::extract::read_query;
use crate::app::App;
use crate::auth::end_users::EndUserCaller;
use crate::http::route_options::{EndingRoute, RouteOptions};

/// A larger JSON-RPC request is not a cancellation.
const CANCELLATION_BYTES_MAX: usize = 8 * 1024;

/// The body of a small JSON-RPC request. Extractors that authenticate cannot read the body itself.
#[derive(Clone)]
struct JsonRpcBody(Bytes);

/// Marks a request that [`is_first_ending`] has already exempted, so that a later check of the rate
/// limit does not look up the task again.
#[derive(Clone)]
pub(super) struct ExemptEnding;

#[derive(Deserialize)]
struct JsonRpcCancellation {
    method: String,
    params: CancellationParams,
}

#[derive(Deserialize)]
struct CancellationParams {
    /// A2A calls this field `id`, and MCP calls it `taskId`.
    #[serde(alias = "taskId")]
    id: TaskId,
}

#[derive(Deserialize)]
struct OwnerQuery {
    external_client: Option<String>,
}

/// Makes the body available to [`is_first_ending`], if the route names its task in the body.
pub fn keep_body(options: &RouteOptions, request: &mut Request<Bytes>) {
    if options.ending == Some(EndingRoute::JsonRpc)
        && request.body().len() <= CANCELLATION_BYTES_MAX
    {
        let body = JsonRpcBody(request.body().clone());
        request.extensions_mut().insert(body);
    }
}

/// Returns whether a request that is over its rate limit may run anyway, because it ends a task.
pub async fn is_first_ending(
    app: &App,
    principal: &Principal,
    uri: &Uri,
    extensions: &Extensions,
) -> bool {
    if extensions.get::<ExemptEnding>().is_some() {
        return true;
    }

    let requester = match extensions.get::<Arc<EndUserCaller>>() {
        Some(caller) => TaskRequester::EndUser(&caller.user),
        None => TaskRequester::Account(principal),
    };
    match ending_target(app, requester, uri, extensions) {
        Some(target) => app.core.is_first_ending(principal, requester, target).await,
        None => false,
    }
}

fn ending_target(
    app: &App,
    requester: TaskRequester<'_>,
    uri: &Uri,
    extensions: &Extensions,
) -> Option<EndingTarget> {
    let route = RouteOptions::from_extensions(extensions).ending?;
    let segments_after_name = if route == EndingRoute::Handoff { 2 } else { 1 };
    let segment = uri.path().rsplit('/').nth(segments_after_name)?;
    let name = percent_decode_str(segment).decode_utf8_lossy();

    Some(match route {
        EndingRoute::Task => EndingTarget::Task(name.parse().ok()?),
        EndingRoute::Hiring => EndingTarget::Hiring(name.parse().ok()?),
        EndingRoute::Handoff => EndingTarget::Handoff(name.parse().ok()?),
        EndingRoute::Conversation => {
            EndingTarget::Conversation(conversation_id(app, requester, uri, &name)?)
        }
        EndingRoute::Response => EndingTarget::Task(ResponseId::parse(&name)?.task_id),
        EndingRoute::JsonRpc => {
            let JsonRpcBody(body) = extensions.get::<JsonRpcBody>()?;
            EndingTarget::Task(cancelled_task(body)?)
        }
    })
}

fn conversation_id(
    app: &App,
    requester: TaskRequester<'_>,
    uri: &Uri,
    name: &str,
) -> Option<ConversationId> {
    let query = read_query::<OwnerQuery>(uri).ok()?;
    let owner = requester
        .conversation_owner(query.external_client, &app.config.limits)
        .ok()?;
    owner.conversation_id(name).ok()
}

fn cancelled_task(body: &[u8]) -> Option<TaskId> {
    let request: JsonRpcCancellation = serde_json::from_slice(body).ok()?;
    ["CancelTask", "tasks/cancel"]
        .contains(&request.method.as_str())
        .then_some(request.params.id)
}
