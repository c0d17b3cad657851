//! The requests about tasks and conversations that an agent can send over both a socket and MCP.
//! Each request consists of a name and a JSON payload.
//!
//! Terms used here:
//!
//! * `external_client` is the name of the end user on whose behalf a task was submitted.
//! * `parse_checked` rejects unknown fields. `parse_object` reads only a part of a payload.

use muster_protocol::agents::account::Principal;
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, ConversationId, TaskId};
use muster_protocol::base::json::{Json, parse_object};
use muster_protocol::base::unknown_fields::{parse_checked, parse_checked_beside};
use muster_protocol::conversations::attachments::InlineFileFormat;
use muster_protocol::conversations::conversation::{Conversation, ConversationOwner};
use muster_protocol::conversations::listing::TitleSearch;
use muster_protocol::conversations::request::ConversationStop;
use muster_protocol::conversations::view::ConversationView;
use muster_protocol::conversations::window::HistoryWindow;
use muster_protocol::limits::Limits;
use muster_protocol::queues::request::ClaimRef;
use muster_protocol::tasks::record::TaskView;
use muster_store::types::PageRequest;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::conversations::listing::ListRequest;
use crate::conversations::{HistoryPage, HistoryPageParams};
use crate::services::Core;
use crate::services::endings::EndingTarget;
use crate::tasks::access::{TaskRequester, TurnSender};

#[derive(Clone, Copy)]
pub enum AgentRequest {
    CreateTask,
    Answer,
    Message,
    Cancel,
    History,
    SendTurn,
    StopConversation,
    ListConversations,
    GetConversation,
    UpdateConversation,
    DeleteConversation,
}

#[derive(Deserialize)]
pub struct IdempotencyKeyParam {
    pub idempotency_key: Option<String>,
}

#[derive(Deserialize)]
struct TaskMessageParams {
    #[serde(alias = "message")]
    content: String,
}

const TASK_ID: &[&str] = &["task_id"];
const CONVERSATION_FIELDS: &[&str] = &["conversation", "external_client"];

/// The fields that identify one of an agent's conversations.
#[derive(Deserialize)]
struct ConversationParams {
    conversation: String,
    external_client: Option<String>,
}

impl ConversationParams {
    fn id(&self, client: AgentId, limits: &Limits) -> Result<ConversationId, Refusal> {
        let owner = ConversationOwner::new(client, self.external_client.clone(), limits)?;
        owner
            .conversation_id(&self.conversation)
            .map_err(|refusal| refusal.for_field("conversation"))
    }
}

/// Returns the conversation that the payload of [`AgentRequest::StopConversation`] names.
#[must_use]
pub fn conversation_to_stop(
    principal: &Principal,
    payload: &str,
    limits: &Limits,
) -> Option<EndingTarget> {
    let named: ConversationParams = parse_object(payload).ok()?;
    let id = named.id(principal.agent?, limits).ok()?;
    Some(EndingTarget::Conversation(id))
}

impl AgentRequest {
    /// Runs the request. The protocol endpoint must already have checked that the credential's
    /// scope allows it.
    pub async fn run(
        self,
        core: &Core,
        principal: &Principal,
        agent: &Agent,
        payload: &str,
    ) -> Result<Json, Refusal> {
        let requester = TaskRequester::Account(principal);
        let task = || parse_object::<ClaimRef>(payload).map(|named| named.task_id);
        let conversation =
            || parse_object::<ConversationParams>(payload)?.id(agent.id, &core.limits);
        Ok(match self {
            Self::CreateTask => {
                let IdempotencyKeyParam { idempotency_key } = parse_object(payload)?;
                let request = parse_checked_beside(payload, &["idempotency_key"])?;
                let submitter = &core.tasks.submitter;
                let created = submitter
                    .create_with_key(agent, request, idempotency_key.as_deref())
                    .await?;
                let latest_retry = core.tasks.queries.latest_retry(&created.task).await?;
                Json::from_value(&TaskView {
                    latest_retry,
                    ..created.view()
                })
            }
            Self::Answer => {
                let request = parse_checked_beside(payload, TASK_ID)?;
                let open_questions = core
                    .tasks
                    .replies
                    .answer(requester, task()?, request)
                    .await?;
                Json::from_value(&open_questions)
            }
            Self::Message => {
                let message: TaskMessageParams = parse_checked_beside(payload, TASK_ID)?;
                let task_id = task()?;
                let note = core
                    .tasks
                    .replies
                    .send_message(requester, task_id, message.content)
                    .await?;
                Json::from_value(&note)
            }
            Self::Cancel => {
                let request = parse_checked_beside(payload, TASK_ID)?;
                let cancelled = core
                    .tasks
                    .cancellation
                    .handle_cancel_request(requester, task()?, request)
                    .await?;
                Json::from_value(&cancelled.client_view())
            }
            Self::History => {
                let params: HistoryPageParams = parse_checked(payload)?;
                let page = core
                    .conversations
                    .history_of_task(
                        requester,
                        params.task_id,
                        HistoryWindow::default(),
                        params.page(&core.limits),
                    )
                    .await?;
                Json::from_value(&HistoryPage::from(
                    core.conversations
                        .format_files(page, InlineFileFormat::Inline)
                        .await?,
                ))
            }
            Self::SendTurn => {
                let request = parse_checked_beside(payload, CONVERSATION_FIELDS)?;
                let named: ConversationParams = parse_object(payload)?;
                named.id(agent.id, &core.limits)?;
                let (turn, _) = core
                    .conversations
                    .send(TurnSender::Agent(agent), &named.conversation, request)
                    .await?;
                Json::from_value(
                    &core
                        .files
                        .format_turn_files(turn, InlineFileFormat::Inline)
                        .await?,
                )
            }
            Self::StopConversation => {
                let stop: ConversationStop = parse_checked_beside(payload, CONVERSATION_FIELDS)?;
                let cancelled = match stop.descendants {
                    Some(true) => {
                        core.conversations
                            .stop_with_descendants(conversation()?)
                            .await?
                    }
                    _ => core.conversations.stop(conversation()?).await?,
                };
                Json::from_value(&json!({ "cancelled": cancelled }))
            }
            Self::ListConversations => list_conversations(core, agent.id, payload).await?,
            Self::GetConversation => {
                parse_checked::<ConversationParams>(payload)?;
                Json::from_value(&core.conversations.get(conversation()?).await?.view())
            }
            Self::UpdateConversation => {
                let changes = parse_checked_beside(payload, CONVERSATION_FIELDS)?;
                let updated = core.conversations.patch(conversation()?, changes).await?;
                Json::from_value(&updated.view())
            }
            Self::DeleteConversation => {
                parse_checked::<ConversationParams>(payload)?;
                core.conversations.delete(conversation()?).await?;
                Json::empty_object()
            }
        })
    }
}

async fn list_conversations(core: &Core, agent: AgentId, payload: &str) -> Result<Json, Refusal> {
    #[derive(Deserialize)]
    struct ListParams {
        external_client: Option<String>,
        search: Option<String>,
        cursor: Option<TaskId>,
    }

    #[derive(Serialize)]
    struct ListResponse {
        conversations: Vec<ConversationView>,
        cursor: Option<TaskId>,
    }

    let ListParams {
        external_client,
        search,
        cursor,
    } = parse_checked(payload)?;

    let owner = ConversationOwner::new(agent, external_client, &core.limits)?;
    let request = PageRequest {
        limit: core.limits.page_items_default,
        after: cursor.map(|turn| *turn.as_bytes()),
    };
    let page = core
        .conversations
        .list(ListRequest {
            owner,
            search: search.as_deref().and_then(TitleSearch::new),
            page: request,
        })
        .await?;

    let conversations = page.items.iter().map(Conversation::view).collect();
    Ok(Json::from_value(&ListResponse {
        conversations,
        cursor: page.next.map(TaskId::from_bytes),
    }))
}
