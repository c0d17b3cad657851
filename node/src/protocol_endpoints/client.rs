//! The caller of a protocol endpoint, and the task operations that all protocol endpoints share.
//!
//! The caller (`party`) is either an end user with their own token, or an agent. An agent is
//! typically an app's backend, and can name the end user that it acts for in `external_client`.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use http::HeaderMap;
use http::request::Parts;
use muster_actors::tasks::access::{TaskRequester, TaskRole};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::conversations::request::{TurnBusyPolicy, TurnInput, TurnRequest};
use muster_protocol::conversations::view::TurnView;
use muster_protocol::limit;
use muster_protocol::protocol_endpoints::extra::ProtocolName;
use muster_protocol::protocol_endpoints::follower::TaskOutput;
use muster_protocol::protocol_endpoints::history::NewUserMessage;
use muster_protocol::protocol_endpoints::object::Object;
use muster_protocol::protocol_endpoints::target::TaskTarget;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::questions::{
    AnswersRequest, Respondent, TaskAnswer, TaskQuestion,
};
use serde::Deserialize;

use crate::app::App;
use crate::http::api_response::ApiRejection;
use crate::http::connection_info::RequestOrigin;
use crate::http::incoming::HistoryTrimmed;
use crate::http::public_address::PublicAddress;
use crate::rest::common::extract::Params;
use crate::rest::common::party::AccountOrEndUser;
use crate::rest::streams::events;

/// A user may have the same chat open on several devices. Submitting a set of answers fails if
/// another device has just answered one of the questions. The remaining answers are then submitted
/// again, at most this many times.
const ANSWER_RETRIES_MAX: usize = 3;

#[derive(Deserialize)]
struct EndpointParams {
    external_client: Option<String>,
    if_busy: Option<TurnBusyPolicy>,
}

/// The authenticated caller of a protocol endpoint, with the details of its request.
pub struct EndpointClient {
    pub app: Arc<App>,
    pub party: AccountOrEndUser,
    pub owner: ConversationOwner,
    pub origin: RequestOrigin,
    pub address: PublicAddress,
    pub headers: HeaderMap,
    if_busy: Option<TurnBusyPolicy>,
    /// Set if earlier messages were dropped because the request was too large.
    trimmed: Option<HistoryTrimmed>,
}

/// The point in a task's output at which a response starts.
pub struct ResponseStart {
    pub task_id: TaskId,
    /// The output that the task has written so far.
    pub output: TaskOutput,
    /// The ids of the questions that this request answered after `output` was read.
    pub answered_question_ids: Vec<String>,
}

impl ResponseStart {
    fn for_new_task(task: TaskId) -> Self {
        Self {
            task_id: task,
            output: TaskOutput::default(),
            answered_question_ids: Vec::new(),
        }
    }
}

/// A protocol's name, and the request options that a client sent together with its answers. These
/// options replace the task's stored options for that protocol.
pub type NewOptions<'a> = Option<(ProtocolName, &'a Object)>;

/// Returns whether an answer or a cancellation failed because the question was already answered or
/// the task had ended.
#[must_use]
pub const fn is_too_late(refusal: &Refusal) -> bool {
    matches!(
        refusal.code,
        ErrorCode::AlreadyAnswered | ErrorCode::TaskNotActive
    )
}

impl FromRequestParts<Arc<App>> for EndpointClient {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiRejection> {
        let party = AccountOrEndUser::from_request_parts(parts, app).await?;
        let Params(EndpointParams {
            external_client,
            if_busy,
        }) = Params::from_request_parts(parts, app).await?;
        let owner = party.conversation_owner(app, external_client)?;
        let origin = RequestOrigin::from_request_parts(parts, app).await?;
        let trimmed = parts.extensions.get::<HistoryTrimmed>().copied();
        Ok(Self {
            app: app.clone(),
            party,
            owner,
            origin,
            address: PublicAddress::from_request_parts(parts, app).await?,
            headers: parts.headers.clone(),
            if_busy,
            trimmed,
        })
    }
}

impl EndpointClient {
    /// Returns the identity that determines what this client may see and answer. If an app's
    /// backend acts for an end user by naming that user in `external_client`, the identity includes
    /// that end user. Do not use `party.requester()` for access checks here, because it ignores
    /// `external_client`.
    #[must_use]
    pub fn requester(&self) -> TaskRequester<'_> {
        match (self.party.requester(), &self.owner.external_client) {
            (TaskRequester::Account(principal), Some(user)) => {
                TaskRequester::Forwarded(principal, user)
            }
            (requester, _) => requester,
        }
    }

    /// Returns the role in which this client answers a task's questions.
    #[must_use]
    pub fn respondent(&self) -> Respondent {
        self.requester().respondent()
    }

    pub fn parse_body(&self, body: &[u8]) -> Result<Object, Refusal> {
        Object::parse_untrusted(body, self.app.config.limits.json_depth_max)
    }

    /// Parses a target. Fails with `forbidden` if the client is an end user whose token does not
    /// allow that target.
    pub fn parse_target(&self, text: &str) -> Result<TaskTarget, Refusal> {
        let target = TaskTarget::parse(text);
        self.party
            .sender()?
            .task_request_for(&target)
            .map(|_| target)
    }

    /// Returns the id of the client's conversation with this name. If the name is invalid, the
    /// error cites `field`, which is the request field that held the name.
    pub fn conversation_id(
        &self,
        name: &str,
        field: &'static str,
    ) -> Result<ConversationId, Refusal> {
        self.owner
            .conversation_id(name)
            .map_err(|refusal| refusal.for_field(field))
    }

    /// Checks that the client may open another stream. Call this before creating a task. Otherwise
    /// the task would be created even if the stream for its response is then refused.
    pub fn admit_stream(&self) -> Result<(), Refusal> {
        events::admit(&self.app, self.party.principal())
    }

    /// Acquires a permit to use the store. The router normally holds this permit for the whole
    /// request. A handler that waits for a task calls this method instead, so that it can release
    /// the permit before it waits.
    pub async fn store_permit(
        &self,
        written_bytes: Option<usize>,
    ) -> Result<crate::admission::StorePermit, Refusal> {
        let now_ms = self.app.core.environment.monotonic_ms();
        self.app
            .admission
            .store_permit(self.party.principal().tenant, written_bytes, now_ms)
            .await
    }

    /// Checks that the client may use the target and the files, and fills in the request's sender
    /// and recipient. Adds a warning if the request is an automatic retry that may repeat work.
    async fn prepare_request(
        &self,
        target: &TaskTarget,
        request: TurnRequest,
    ) -> Result<TurnRequest, Refusal> {
        self.app
            .core
            .conversations
            .require_target(self.party.sender()?, target)
            .await?;

        // The caller is an app's backend, which may use the files of all its end users. But the
        // backend is forwarding a request that one end user wrote. Check that the request does not
        // refer to another end user's file.
        if self.party.end_user().is_none() {
            for document in [&request.message, &request.options, &request.context]
                .into_iter()
                .flatten()
            {
                self.app
                    .core
                    .tasks
                    .files
                    .check_end_user_can_read_files(&self.owner, document)
                    .await?;
            }
        }

        let mut request = target.apply_to(request);
        request
            .external_client
            .clone_from(&self.owner.external_client);
        request.is_forwarded = matches!(self.requester(), TaskRequester::Forwarded(..));
        request.if_busy = self.if_busy.or(request.if_busy);
        Ok(request)
    }

    /// Submits a turn (a task that answers one message) to the conversation with this name. Returns
    /// the point in the turn's output at which the response starts, together with the new turn. If
    /// this request repeats an earlier one, there is no new turn, and `None` takes its place.
    pub async fn send_turn(
        &self,
        target: &TaskTarget,
        name: &str,
        request: TurnRequest,
    ) -> Result<(ResponseStart, Option<TurnView>), Refusal> {
        let request = self.prepare_request(target, request).await?;
        let conversations = &self.app.core.conversations;
        match Box::pin(conversations.send(self.party.sender()?, name, request)).await? {
            // The flag is true if the turn is new.
            (turn, true) => Ok((ResponseStart::for_new_task(turn.id), Some(turn))),
            (turn, false) => Ok((self.load_start(&self.get_task(turn.id).await?).await?, None)),
        }
    }

    /// Some clients post their whole chat history with each request. This method submits the last
    /// message of such a history as a turn. The returned flag is true if the turn is new.
    pub async fn send_last_message(
        &self,
        target: &TaskTarget,
        name: &str,
        new_message: NewUserMessage,
    ) -> Result<(ResponseStart, bool), Refusal> {
        let conversations = &self.app.core.conversations;
        let id = self.owner.conversation_id(name)?;

        let request = conversations.request_for_message(id, new_message).await?;

        // A first turn imports the request's earlier messages as its history, which must be whole.
        let replaces_first_turn = request.previous_task_id == Some(None);
        if self.trimmed.is_some()
            && (replaces_first_turn || conversations.current_turn(id).await?.is_none())
        {
            let mut refusal = limit!(self.app.config.limits, http_body_bytes_max)
                .refusal(ErrorCode::PayloadTooLarge);
            refusal.message = Some(format!(
                "{}. A conversation's first turn imports all earlier messages. Remove the large ones, or \
                 upload their files to /api/v1/files",
                refusal.message_or_default().trim_end_matches('.')
            ));
            return Err(refusal);
        }

        let (start, turn) = Box::pin(self.send_turn(target, name, request)).await?;
        Ok((start, turn.is_some()))
    }

    /// Creates a task outside any conversation.
    pub async fn send_standalone(
        &self,
        target: &TaskTarget,
        request: TurnRequest,
    ) -> Result<ResponseStart, Refusal> {
        let request = self.prepare_request(target, request).await?;
        let conversations = &self.app.core.conversations;
        let task_id =
            Box::pin(conversations.send_without_conversation(self.party.sender()?, &request))
                .await?
                .id;
        Ok(ResponseStart::for_new_task(task_id))
    }

    /// Reads a task without its input. Fails with `not_found` unless the task belongs to this
    /// client.
    pub async fn get_task(&self, id: TaskId) -> Result<Task, Refusal> {
        let (task, roles) = self
            .app
            .core
            .tasks
            .access
            .load_with_roles(self.requester(), id)
            .await?;
        if roles.contains(&TaskRole::Client) {
            Ok(task)
        } else {
            Err(ErrorCode::NotFound.into())
        }
    }

    pub async fn get_task_by_text_id(&self, id: &str) -> Result<Task, Refusal> {
        self.get_task(id.parse().map_err(|_| ErrorCode::NotFound)?)
            .await
    }

    /// Reads the task's output so far.
    pub async fn load_start(&self, task: &Task) -> Result<ResponseStart, Refusal> {
        let output = Box::pin(self.app.core.conversations.output(self.requester(), task)).await?;
        Ok(ResponseStart {
            task_id: task.id,
            output,
            answered_question_ids: Vec::new(),
        })
    }

    /// Submits answers, and returns the ids of their questions.
    pub async fn answer(
        &self,
        task: TaskId,
        answers: Vec<TaskAnswer>,
        options: NewOptions<'_>,
    ) -> Result<Vec<String>, Refusal> {
        let tasks = &self.app.core.tasks;
        let question_ids: Vec<String> = answers
            .iter()
            .map(|answer| answer.question.clone())
            .collect();
        if answers.is_empty() {
            return Ok(question_ids);
        }

        let mut request = AnswersRequest::new(answers);
        if let Some((protocol, fields)) = options
            && let Some(task) = Some(tasks.queries.get(task).await?).filter(Task::has_chat_input)
        {
            request.options =
                protocol.replace_in(TurnInput::from_task(&task).options.as_ref(), fields);
        }

        Box::pin(tasks.replies.answer(self.requester(), task, request))
            .await
            .map(|_| question_ids)
    }

    /// Answers the task's open questions with the answers that `find_answer` returns. If another
    /// device has answered a question first, this client's answer to it is ignored.
    pub async fn answer_open_questions(
        &self,
        task: TaskId,
        options: NewOptions<'_>,
        find_answer: impl Fn(&TaskQuestion) -> Option<TaskAnswer>,
    ) -> Result<ResponseStart, Refusal> {
        let mut retries = 0;
        loop {
            let start = self.load_start(&self.get_task(task).await?).await?;
            let answers = start
                .output
                .open_questions()
                .iter()
                .filter_map(&find_answer)
                .collect();
            match self.answer(task, answers, options).await {
                Err(refusal) if is_too_late(&refusal) && retries < ANSWER_RETRIES_MAX => {
                    retries += 1
                }
                answered => {
                    return Ok(ResponseStart {
                        answered_question_ids: answered?,
                        ..start
                    });
                }
            }
        }
    }

    /// Cancels the task if it is waiting for this client, which has sent a new message instead of
    /// an answer. The id comes from the client's history, so the task may not exist.
    pub async fn cancel_if_waiting(&self, id: TaskId) -> Result<(), Refusal> {
        let task = match self.get_task(id).await {
            Err(refusal) if refusal.code == ErrorCode::NotFound => return Ok(()),
            task => task?,
        };

        let respondent = self.respondent();
        let is_waiting = task
            .open_questions()
            .any(|question| question.is_answerable_by(respondent));
        if !is_waiting {
            return Ok(());
        }

        match self.cancel(id).await {
            Err(refusal) if !is_too_late(&refusal) => Err(refusal),
            _ => Ok(()),
        }
    }

    pub async fn cancel(&self, task: TaskId) -> Result<Task, Refusal> {
        Box::pin(
            self.app
                .core
                .tasks
                .cancellation
                .cancel(self.requester(), task, None),
        )
        .await
    }
}
