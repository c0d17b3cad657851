//! The console pages that show a conversation as a chat, and the playground, where a user starts a
//! test conversation.
//!
//! A worker accepts a task only if the agent that sent the task has the same owner as the worker.
//! The playground therefore registers its own agent under the worker's owner, and sends the test
//! messages as that agent. The playground never writes to another agent's conversation.

use muster_actors::tasks::access::{TaskRequester, TurnSender};
use muster_protocol::admin;
use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::capability::normalized;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::hash;
use muster_protocol::base::ids::{AgentId, ConversationId, UserId};
use muster_protocol::base::json::{Json, parse_object};
use muster_protocol::base::text::hex;
use muster_protocol::conversations::conversation::Conversation;
use muster_protocol::conversations::request::TurnRequest;
use muster_protocol::conversations::view::TurnView;
use muster_protocol::protocol_endpoints::object::Object;
use muster_protocol::tasks::record::error_reason;
use muster_store::StoreError;
use muster_store::types::PageRequest;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{content, inputs};
use crate::app::App;
use crate::http::api_response::{ApiRejection, encode_cursor};
use crate::rest::admin::administrator::Administrator;
use crate::rest::admin::lists::ListQuery;
use crate::rest::agents;
use crate::rest::common::extract::PageParams;

const TURNS_PER_PAGE: usize = 20;

/// Returns the DID (unique public name) of the playground's agent. The DID cannot be guessed, so
/// nobody else can register an agent under that name first.
fn playground_did(app: &App, owner: Option<UserId>) -> String {
    let owner = owner.map(|user| *user.as_bytes()).unwrap_or_default();
    format!(
        "did:muster:playground-{}",
        hex(&hash(&[b"playground", &app.admin.session_key, &owner])[..12])
    )
}

/// Loads a conversation and the agent that is its client. Only that agent's owner and the operator
/// have access.
async fn load_conversation(
    app: &App,
    administrator: &Administrator,
    id: ConversationId,
) -> Result<(Conversation, Agent), ApiRejection> {
    let conversation = app.core.conversations.get(id).await?;
    let client = conversation.owner.client;
    let agent =
        agents::require_own_agent(app, &administrator.caller_on_behalf_of(client), client).await?;
    Ok((conversation, agent))
}

pub async fn page(
    app: &App,
    administrator: &Administrator,
    id: ConversationId,
    cursor: Option<String>,
) -> Result<Value, ApiRejection> {
    let (conversation, client) = load_conversation(app, administrator, id).await?;
    let page = PageRequest {
        limit: TURNS_PER_PAGE,
        ..PageParams {
            limit: None,
            cursor,
        }
        .to_page_request(app)?
    };
    let turns = app
        .core
        .conversations
        .history(
            TaskRequester::Account(&administrator.caller().principal),
            id,
            None,
            page,
        )
        .await?;

    let turn_json = |turn: &TurnView| {
        json!({
            "id": turn.id, "status": turn.status, "is_held": turn.is_held, "last_seq": turn.last_seq, "created_at": turn.created_at,
            "message": content::parts(app, Object::from_json(turn.message.as_ref()).get("parts")),
            "parts": content::parts(app, turn.parts.as_ref()), "questions": content::questions(&turn.questions),
            "error": turn.error.as_ref().and_then(error_reason), "is_instruction": turn.is_instruction,
        })
    };

    Ok(json!({
        "view": "conversation", "title": "Conversation", "sections": [], "id": id, "name": conversation.name,
        "end_user": conversation.owner.external_client, "is_open": !conversation.open_turns.is_empty(),
        "client": { "id": client.id, "name": client.name, "own": true },
        "is_playground": client.did == playground_did(app, client.owner),
        "turns": turns.items.iter().map(turn_json).collect::<Vec<_>>(), "older": turns.next.map(encode_cursor),
    }))
}

pub async fn playground(
    app: &App,
    administrator: &Administrator,
    capability: Option<&str>,
) -> Result<Value, ApiRejection> {
    let pools: Vec<_> = app
        .admin
        .pools(administrator.user())
        .await?
        .into_values()
        .collect();
    let inputs: Vec<_> = app
        .core
        .conversations
        .input_schemas_of_user(administrator.user())
        .await?
        .iter()
        .map(inputs::describe)
        .collect();

    Ok(
        json!({ "view": "playground", "title": "Playground", "pools": pools, "capability": capability, "inputs": inputs }),
    )
}

#[derive(Deserialize)]
struct ProviderRow {
    id: AgentId,
    owner: Option<UserId>,
}

/// Finds the caller's newest agent with this capability, preferring agents that are online.
async fn find_provider(
    app: &App,
    administrator: &Administrator,
    capability: &str,
) -> Result<ProviderRow, ApiRejection> {
    let statuses: &[&str] = if capability.is_empty() {
        &[]
    } else {
        &["online", "active"]
    };
    for &status in statuses {
        let query = ListQuery {
            capability: Some(capability.into()),
            status: Some(status.into()),
            ..ListQuery::default()
        };
        let rows = query.run(app, administrator, &admin::AGENTS).await?.items;
        let mut found = rows
            .iter()
            .filter_map(|row| row.parse::<ProviderRow>().ok());
        let Some(newest) = found.next() else { continue };
        if found.any(|other| other.owner != newest.owner) {
            return Err(Refusal::invalid(
                "Several users have workers for this capability, so the playground cannot tell which worker \
                 to use. Sign in as the user who owns the worker that you want to test.",
            )
            .into());
        }

        return Ok(newest);
    }

    Err(Refusal::with_message(
        ErrorCode::NotFound,
        "None of your agents has this capability. Start a worker for the capability, then try again.",
    )
    .into())
}

async fn playground_agent(app: &App, owner: Option<UserId>) -> Result<Agent, ApiRejection> {
    let did = playground_did(app, owner);
    if matches!(
        app.core.agents.by_did(&did).await,
        Err(StoreError::NotFound)
    ) {
        let agent = json!({
            "name": "Playground", "did": did, "capabilities": [], "pricing_model": "fixed", "base_price": "0",
            "visible_to": "owner", "takes_work_from": "owner",
        });
        agents::create_agent(
            app,
            parse_object(&json!({ "agent": agent }).to_string())?,
            owner,
            None,
        )
        .await?;
    }

    let agent = app.core.agents.by_did(&did).await?;
    if agent.owner != owner {
        return Err(ErrorCode::Forbidden.into());
    }
    Ok(agent)
}

fn turn_request(message: &str) -> TurnRequest {
    TurnRequest::from_message(Json::from_value(message), None, None)
}

pub async fn start_conversation(
    app: &App,
    administrator: &Administrator,
    capability: &str,
    message: &str,
) -> Result<ConversationId, ApiRejection> {
    let provider = find_provider(app, administrator, capability).await?;
    let has_pool = provider.owner.is_some()
        && app
            .admin
            .pools(provider.owner)
            .await?
            .contains_key(&normalized(capability));

    let mut request = turn_request(message);
    request.capability = Some(capability.into());
    // `has_pool` means that workers are connected and take tasks from this capability's queue. In
    // that case the task goes to the queue, and needs no specific agent. Otherwise the task is
    // addressed to the agent that was found above.
    request.provider_agent_id = (!has_pool).then_some(provider.id);
    let client = playground_agent(app, provider.owner).await?;
    let name = format!("playground-{}", hex(&app.core.environment.random::<6>()));
    let (sent, _) = Box::pin(app.core.conversations.send(
        TurnSender::Agent(&client),
        &name,
        request,
    ))
    .await?;
    administrator.audit("send turn", &sent.id);
    Ok(sent.conversation_id.ok_or(ErrorCode::Internal)?)
}

pub async fn send(
    app: &App,
    administrator: &Administrator,
    id: ConversationId,
    message: &str,
) -> Result<(), ApiRejection> {
    let (conversation, client) = load_conversation(app, administrator, id).await?;
    if client.did != playground_did(app, client.owner) {
        return Err(Refusal::with_message(
            ErrorCode::Forbidden,
            "The console can only continue conversations that were started in the playground. Start a \
             new conversation on the Playground page.",
        )
        .into());
    }

    let (sent, _) = Box::pin(app.core.conversations.send(
        TurnSender::Agent(&client),
        &conversation.name,
        turn_request(message),
    ))
    .await?;
    administrator.audit("send turn", &sent.id);
    Ok(())
}

pub async fn stop(
    app: &App,
    administrator: &Administrator,
    id: ConversationId,
) -> Result<(), ApiRejection> {
    load_conversation(app, administrator, id).await?;
    app.core.conversations.stop(id).await?;
    administrator.audit("stop conversation", &id);
    Ok(())
}
