//! The requests about tasks and conversations that an agent can send over both a socket and MCP.
//! Each request consists of a name and a JSON payload.

use muster_protocol::agents::account::Principal;
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, ConversationId, TaskId};
use muster_protocol::base::json::{Json, read_object};
use muster_protocol::base::unknown_fields::read;
use muster_protocol::conversations::attachments::FileForm;
use muster_protocol::conversations::conversation::{Conversation, ConversationOwner};
use muster_protocol::conversations::listing::TitleSearch;
use muster_protocol::conversations::request::Stop;
use muster_protocol::conversations::view::ConversationView;
use muster_protocol::conversations::window::Window;
use muster_protocol::limits::Limits;
use muster_protocol::queues::request::ClaimRef;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::conversations::listing::ListRequest;
use crate::conversations::{HistoryPage, HistoryParams};
use crate::ports::store::PageRequest;
use crate::services::Core;
use crate::tasks::access::{Requester, Sender};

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
pub struct Keyed {
    pub idempotency_key: Option<String>,
}

#[derive(Deserialize)]
struct NewMessage {
    #[serde(alias = "message")]
    content: String,
}

/// The fields that identify one of an agent's conversations.
#[derive(Deserialize)]
struct InConversation {
    conversation: String,
    external_client: Option<String>,
}

impl InConversation {
    fn id(&self, client: AgentId, limits: &Limits) -> Result<ConversationId, Refusal> {
        let owner = ConversationOwner::new(client, self.external_client.clone(), limits)?;
        owner
            .conversation(&self.conversation)
            .map_err(|refusal| refusal.named("conversation"))
    }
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
        let requester = Requester::Account(principal);
        let task = || read_object::<ClaimRef>(payload).map(|named| named.task_id);
        let conversation = || read::<InConversation>(payload)?.id(agent.id, &core.limits);
        Ok(match self {
            Self::CreateTask => {
                let Keyed { idempotency_key } = read_object(payload)?;
                let submitter = &core.tasks.submitter;
                let created = submitter
                    .create_with_key(agent, read(payload)?, idempotency_key.as_deref())
                    .await?;
                Json::of(&created.view())
            }
            Self::Answer => {
                let open_questions = core
                    .tasks
                    .replies
                    .answer(requester, task()?, read(payload)?)
                    .await?;
                Json::of(&open_questions)
            }
            Self::Message => {
                let task_id = task()?;
                let message = read::<NewMessage>(payload)?;
                let note = core
                    .tasks
                    .replies
                    .send_message(requester, task_id, message.content)
                    .await?;
                Json::of(&note)
            }
            Self::Cancel => {
                let cancelled = core
                    .tasks
                    .cancellation
                    .withdraw(requester, task()?, read(payload)?)
                    .await?;
                Json::of(&cancelled.client_view())
            }
            Self::History => {
                let params: HistoryParams = read(payload)?;
                let page = core
                    .conversations
                    .history_of_task(
                        requester,
                        params.task_id,
                        Window::default(),
                        params.page(&core.limits),
                    )
                    .await?;
                Json::of(&HistoryPage::from(
                    core.conversations.present(page, FileForm::Inline).await?,
                ))
            }
            Self::SendTurn => {
                let named: InConversation = read_object(payload)?;
                named.id(agent.id, &core.limits)?;
                let (turn, _) = core
                    .conversations
                    .send(Sender::Agent(agent), &named.conversation, read(payload)?)
                    .await?;
                Json::of(&core.files.present_turn(turn, FileForm::Inline).await?)
            }
            Self::StopConversation => {
                let cancelled = match read_object::<Stop>(payload)?.descendants {
                    Some(true) => core.conversations.stop_descendants(conversation()?).await?,
                    _ => core.conversations.stop(conversation()?).await?,
                };
                Json::of(&json!({ "cancelled": cancelled }))
            }
            Self::ListConversations => list_conversations(core, agent.id, payload).await?,
            Self::GetConversation => {
                Json::of(&core.conversations.get(conversation()?).await?.view())
            }
            Self::UpdateConversation => {
                let updated = core
                    .conversations
                    .patch(conversation()?, read(payload)?)
                    .await?;
                Json::of(&updated.view())
            }
            Self::DeleteConversation => {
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
    } = read(payload)?;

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
    Ok(Json::of(&ListResponse {
        conversations,
        cursor: page.next.map(TaskId::from_bytes),
    }))
}
