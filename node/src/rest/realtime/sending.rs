//! The endpoint that sends a direct message to a peer over HTTP.

use bytes::Bytes;
use http::HeaderMap;
use muster_actors::realtime::{DirectRequest, PeerMessage};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::{Json, given};
use muster_protocol::realtime::names::check_peer;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::realtime::request::{check_data, check_key};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::caller::{PathName, RealtimeCaller, parse_body};
use super::header_key::key_from_header;
use super::response::{RealtimeErrorResponses, RealtimeResponse, RealtimeResult};
use crate::rest::common::extract::State;

/// A direct message to send.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct DirectMessageRequest {
    /// The payload: any JSON, including `null`.
    #[serde(default, deserialize_with = "given")]
    data: Option<Json>,
    /// The sender's peer id. Default: the calling agent's peer id, or `server`.
    from: Option<String>,
    /// A key of 1 to 128 characters. If you send the same key again within a day, the message is
    /// delivered only once. A connection receives the key as the message's `requestId`.
    idempotency_key: Option<String>,
    /// The task whose handler sends this message to another agent. The server uses it to notice
    /// handlers that reply to each other for ever.
    sending_task_id: Option<TaskId>,
}

/// A direct message that was delivered or stored.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct DirectMessageSent {
    /// The recipient.
    peer_id: String,
}

/// Sends a direct message to a peer.
///
/// The message goes to every connection of the peer. If the peer is an agent, the message can also go to its `on:direct`
/// handler or its mailbox. The request fails with `peer_not_found` if the message reaches none of these.
#[utoipa::path(post, path = "/v1/peers/{peer}/send", request_body = DirectMessageRequest,
    params(("peer" = String, Path, description = "The recipient's peer id.")),
    security(("realtime" = [])), responses((status = 200, body = DirectMessageSent), RealtimeErrorResponses))]
pub async fn send_to_peer(
    app: State,
    PathName(peer_id): PathName,
    realtime_caller: RealtimeCaller,
    headers: HeaderMap,
    body: Bytes,
) -> RealtimeResult {
    let request: DirectMessageRequest = parse_body(&app, &body)?;
    let data = request.data.ok_or(Problem::MissingData)?;
    check_peer(&peer_id)?;
    check_data(data.as_str())?;
    if let Some(key) = &request.idempotency_key {
        check_key(key)?;
    }

    let grant = realtime_caller.sender_grant(request.from.as_deref())?;
    let key = request.idempotency_key.as_deref().map(Json::from_value);
    let header_key =
        key_from_header(&headers, &grant.peer, &body)?.map(|key| Json::from_value(&key));
    let agent = match &realtime_caller {
        RealtimeCaller::App(_) => None,
        RealtimeCaller::Agent(bound_agent) => Some(&bound_agent.0.principal),
    };
    let direct = DirectRequest {
        grant: &grant,
        agent,
        to: &peer_id,
        message: PeerMessage {
            // The message does not come from a connection.
            connection_id: 0,
            from: &grant.peer,
            metadata: grant.metadata(),
            data: &data,
        },
        request_id: key.as_ref().map(Json::as_str),
        idempotency_key: key.as_ref().or(header_key.as_ref()).map(Json::as_str),
        sending_task: request.sending_task_id,
    };

    let meter = app.realtime.meters.configure(realtime_caller.app());
    let direct_messages = &app.realtime.direct_messages;
    direct_messages.send_and_wait(&meter, direct).await?;
    RealtimeResponse::new(&DirectMessageSent { peer_id })
}
