//! The caller of a protocol endpoint, and the task operations that all protocol endpoints share.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use http::HeaderMap;
use http::request::Parts;
use muster_actors::tasks::access::{Requester, Role};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::conversations::request::{IfBusy, TurnInput, TurnRequest};
use muster_protocol::conversations::view::TurnView;
use muster_protocol::doors::extra::Protocol;
use muster_protocol::doors::follower::Output;
use muster_protocol::doors::history::LastMessage;
use muster_protocol::doors::object::Object;
use muster_protocol::doors::target::Target;
use muster_protocol::limit;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::questions::{Answer, AnswersRequest, Question, Respondent};
use serde::Deserialize;

use crate::app::App;
use crate::http::answer::Refused;
use crate::http::incoming::Trimmed;
use crate::http::peer::Origin;
use crate::http::public_address::PublicAddress;
use crate::rest::common::extract::Params;
use crate::rest::common::party::Party;
use crate::rest::streams::events;

/// How many times answers are retried after another device has answered one of the questions first.
const RACES_MAX: usize = 3;

#[derive(Deserialize)]
struct DoorParams {
    external_client: Option<String>,
    if_busy: Option<IfBusy>,
}

/// The authenticated caller of a protocol endpoint, with the details of its request.
pub struct Client {
    pub app: Arc<App>,
    pub party: Party,
    pub owner: ConversationOwner,
    pub origin: Origin,
    pub address: PublicAddress,
    pub headers: HeaderMap,
    if_busy: Option<IfBusy>,
    /// Whether the oldest messages were dropped because the request was too large.
    is_trimmed: bool,
}

/// The point in a task's output at which a response starts.
pub struct Start {
    pub task: TaskId,
    /// The output that the task has written so far.
    pub output: Output,
    /// The ids of the questions that this request answered after `output` was read.
    pub answered: Vec<String>,
}

impl Start {
    fn of_new(task: TaskId) -> Self {
        Self {
            task,
            output: Output::default(),
            answered: Vec::new(),
        }
    }
}

/// The options of a request, which replace the same protocol's fields in the task's options.
pub type NewOptions<'a> = Option<(Protocol, &'a Object)>;

/// Returns whether an answer or a cancellation failed because the question was already answered or
/// the task had ended.
#[must_use]
pub const fn is_too_late(refusal: &Refusal) -> bool {
    matches!(
        refusal.code,
        ErrorCode::AlreadyAnswered | ErrorCode::TaskNotActive
    )
}

impl FromRequestParts<Arc<App>> for Client {
    type Rejection = Refused;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, Refused> {
        let party = Party::from_request_parts(parts, app).await?;
        let Params(DoorParams {
            external_client,
            if_busy,
        }) = Params::from_request_parts(parts, app).await?;
        let owner = party.owner(app, external_client)?;
        let origin = Origin::from_request_parts(parts, app).await?;
        let is_trimmed = parts.extensions.get::<Trimmed>().is_some();
        Ok(Self {
            app: app.clone(),
            party,
            owner,
            origin,
            address: PublicAddress::from_request_parts(parts, app).await?,
            headers: parts.headers.clone(),
            if_busy,
            is_trimmed,
        })
    }
}

impl Client {
    /// Returns the identity that determines what this client may see and answer. Use this instead
    /// of the `party`'s method, which ignores `external_client`.
    #[must_use]
    pub fn requester(&self) -> Requester<'_> {
        match (self.party.requester(), &self.owner.external_client) {
            (Requester::Account(principal), Some(user)) => Requester::Forwarded(principal, user),
            (requester, _) => requester,
        }
    }

    #[must_use]
    pub fn respondent(&self) -> Respondent {
        self.requester().respondent()
    }

    pub fn read(&self, body: &[u8]) -> Result<Object, Refusal> {
        Object::read(body, self.app.config.limits.json_depth_max)
    }

    /// Parses a target. Fails with `forbidden` if the client is an end user whose token does not
    /// allow that target.
    pub fn target(&self, text: &str) -> Result<Target, Refusal> {
        let target = Target::of(text);
        self.party.sender()?.task_for(&target).map(|_| target)
    }

    /// Returns the id of the client's conversation with this name. An error refers to `field`,
    /// which is the protocol's field for the name.
    pub fn conversation(&self, name: &str, field: &'static str) -> Result<ConversationId, Refusal> {
        self.owner
            .conversation(name)
            .map_err(|refusal| refusal.named(field))
    }

    /// Checks that the client may open another stream. Call this before creating a task, so that no
    /// task is created for a response that is then rejected.
    pub fn admit_stream(&self) -> Result<(), Refusal> {
        events::admit(&self.app, self.party.principal())
    }

    /// Acquires a permit to use the store. Handlers that go on to wait for a task acquire their own
    /// permit, so that they can release it before the wait.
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
    /// and recipient.
    async fn address(&self, target: &Target, request: TurnRequest) -> Result<TurnRequest, Refusal> {
        self.app
            .core
            .conversations
            .require_target(self.party.sender()?, target)
            .await?;

        // A backend forwards what its user's page has sent, which must not refer to another user's
        // file.
        if self.party.end_user().is_none() {
            for document in [&request.message, &request.options, &request.context]
                .into_iter()
                .flatten()
            {
                self.app
                    .core
                    .tasks
                    .files
                    .require_users_files(&self.owner, document)
                    .await?;
            }
        }

        let mut request = target.address(request);
        request
            .external_client
            .clone_from(&self.owner.external_client);
        request.is_forwarded = matches!(self.requester(), Requester::Forwarded(..));
        request.if_busy = self.if_busy.or(request.if_busy);
        Ok(request)
    }

    /// Submits a turn to the conversation with this name. The turn is also returned if it is new,
    /// and not a repeat of an earlier request.
    pub async fn send(
        &self,
        target: &Target,
        name: &str,
        request: TurnRequest,
    ) -> Result<(Start, Option<TurnView>), Refusal> {
        let request = self.address(target, request).await?;
        let conversations = &self.app.core.conversations;
        match Box::pin(conversations.send(self.party.sender()?, name, request)).await? {
            (turn, true) => Ok((Start::of_new(turn.id), Some(turn))),
            (turn, false) => Ok((self.start(&self.task(turn.id).await?).await?, None)),
        }
    }

    /// Submits the last message of a client that posts its whole history. Also returns whether the
    /// turn is new.
    pub async fn send_last(
        &self,
        target: &Target,
        name: &str,
        new_message: LastMessage,
    ) -> Result<(Start, bool), Refusal> {
        let conversations = &self.app.core.conversations;
        let id = self.owner.conversation(name)?;

        // A new conversation imports the earlier messages, so none of them may have been dropped.
        if self.is_trimmed && conversations.current_turn(id).await?.is_none() {
            return Err(limit!(self.app.config.limits, http_body_bytes_max)
                .refusal(ErrorCode::PayloadTooLarge));
        }

        let request = conversations.place(id, new_message).await?;
        let (start, turn) = Box::pin(self.send(target, name, request)).await?;
        Ok((start, turn.is_some()))
    }

    /// Creates a task outside any conversation.
    pub async fn send_alone(
        &self,
        target: &Target,
        request: TurnRequest,
    ) -> Result<Start, Refusal> {
        let request = self.address(target, request).await?;
        let conversations = &self.app.core.conversations;
        let task_id = Box::pin(conversations.send_alone(self.party.sender()?, &request))
            .await?
            .id;
        Ok(Start::of_new(task_id))
    }

    /// Reads a task without its input. Fails with `not_found` unless the task belongs to this
    /// client.
    pub async fn task(&self, id: TaskId) -> Result<Task, Refusal> {
        let (task, roles) = self
            .app
            .core
            .tasks
            .access
            .as_party(self.requester(), id)
            .await?;
        if roles.contains(&Role::Client) {
            Ok(task)
        } else {
            Err(ErrorCode::NotFound.into())
        }
    }

    pub async fn task_named(&self, id: &str) -> Result<Task, Refusal> {
        self.task(id.parse().map_err(|_| ErrorCode::NotFound)?)
            .await
    }

    /// Reads the task's output so far.
    pub async fn start(&self, task: &Task) -> Result<Start, Refusal> {
        let output = Box::pin(self.app.core.conversations.output(self.requester(), task)).await?;
        Ok(Start {
            task: task.id,
            output,
            answered: Vec::new(),
        })
    }

    /// Submits answers, and returns the ids of their questions.
    pub async fn answer(
        &self,
        task: TaskId,
        answers: Vec<Answer>,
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
            && let Some(task) = Some(tasks.queries.get(task).await?).filter(Task::has_message)
        {
            request.options =
                protocol.replace_in(TurnInput::of_task(&task).options.as_ref(), fields);
        }

        Box::pin(tasks.replies.answer(self.requester(), task, request))
            .await
            .map(|_| question_ids)
    }

    /// Answers the task's open questions with the answers that `find_answer` returns. If another
    /// device has answered a question first, this client's answer to it is ignored.
    pub async fn answer_open(
        &self,
        task: TaskId,
        options: NewOptions<'_>,
        find_answer: impl Fn(&Question) -> Option<Answer>,
    ) -> Result<Start, Refusal> {
        let mut retries = 0;
        loop {
            let start = self.start(&self.task(task).await?).await?;
            let answers = start
                .output
                .questions()
                .iter()
                .filter_map(&find_answer)
                .collect();
            match self.answer(task, answers, options).await {
                Err(refusal) if is_too_late(&refusal) && retries < RACES_MAX => retries += 1,
                answered => {
                    return Ok(Start {
                        answered: answered?,
                        ..start
                    });
                }
            }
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
