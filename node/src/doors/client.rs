//! The client of a door, and what it does with tasks at all of them.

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

/// How often answers are sent again after another device was quicker with one of them.
const RACES_MAX: usize = 3;

#[derive(Deserialize)]
struct DoorParams {
    external_client: Option<String>,
    if_busy: Option<IfBusy>,
}

pub struct Client {
    pub app: Arc<App>,
    pub party: Party,
    pub owner: ConversationOwner,
    pub origin: Origin,
    pub address: PublicAddress,
    pub headers: HeaderMap,
    if_busy: Option<IfBusy>,
    is_trimmed: bool,
}

/// Where a response begins in a task's output.
pub struct Start {
    pub task: TaskId,
    pub output: Output,
    /// The questions that the request has answered, after `output` was read.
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

/// A request's own fields, which replace those of its protocol in the task's options.
pub type NewOptions<'a> = Option<(Protocol, &'a Object)>;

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
    /// Decides what this client sees and may answer. Use it instead of the party's, which ignores
    /// `external_client`.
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

    /// Reads a target. `forbidden` if the client is an end user whose token does not list that
    /// target.
    pub fn target(&self, text: &str) -> Result<Target, Refusal> {
        let target = Target::of(text);
        self.party.sender()?.task_for(&target).map(|_| target)
    }

    /// `field` is what the protocol calls the name.
    pub fn conversation(&self, name: &str, field: &'static str) -> Result<ConversationId, Refusal> {
        self.owner
            .conversation(name)
            .map_err(|refusal| refusal.named(field))
    }

    /// Comes before a task is made, so that none is made for a response that is then refused.
    pub fn admit_stream(&self) -> Result<(), Refusal> {
        events::admit(&self.app, self.party.principal())
    }

    /// For a handler that waits afterwards, and so cannot hold a store permit throughout.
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

    async fn address(&self, target: &Target, request: TurnRequest) -> Result<TurnRequest, Refusal> {
        self.app
            .core
            .conversations
            .require_target(self.party.sender()?, target)
            .await?;

        // A backend passes on what its user's page has sent, which must not name another user's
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

    /// Returns the turn too, if it is new.
    pub async fn send(
        &self,
        target: &Target,
        name: &str,
        request: TurnRequest,
    ) -> Result<(Start, Option<TurnView>), Refusal> {
        let request = self.address(target, request).await?;
        match Box::pin(
            self.app
                .core
                .conversations
                .send(self.party.sender()?, name, request),
        )
        .await?
        {
            (turn, true) => Ok((Start::of_new(turn.id), Some(turn))),
            (turn, false) => Ok((self.start(&self.task(turn.id).await?).await?, None)),
        }
    }

    /// Sends the last message of a client that posts its whole history. Returns whether the turn is
    /// new.
    pub async fn send_last(
        &self,
        target: &Target,
        name: &str,
        new: LastMessage,
    ) -> Result<(Start, bool), Refusal> {
        let conversations = &self.app.core.conversations;
        let id = self.owner.conversation(name)?;
        // A new conversation imports the earlier messages, and must not lose any.
        if self.is_trimmed && conversations.current_turn(id).await?.is_none() {
            return Err(limit!(self.app.config.limits, http_body_bytes_max)
                .refusal(ErrorCode::PayloadTooLarge));
        }
        let request = conversations.place(id, new).await?;
        let (start, turn) = Box::pin(self.send(target, name, request)).await?;
        Ok((start, turn.is_some()))
    }

    /// Makes a task without a conversation.
    pub async fn send_alone(
        &self,
        target: &Target,
        request: TurnRequest,
    ) -> Result<Start, Refusal> {
        let request = self.address(target, request).await?;
        Ok(Start::of_new(
            Box::pin(
                self.app
                    .core
                    .conversations
                    .send_alone(self.party.sender()?, &request),
            )
            .await?
            .id,
        ))
    }

    /// Reads a task without its input. `not_found` unless the task belongs to this client.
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

    pub async fn start(&self, task: &Task) -> Result<Start, Refusal> {
        let output = Box::pin(self.app.core.conversations.output(self.requester(), task)).await?;
        Ok(Start {
            task: task.id,
            output,
            answered: Vec::new(),
        })
    }

    /// Returns the ids of the questions.
    pub async fn answer(
        &self,
        task: TaskId,
        answers: Vec<Answer>,
        options: NewOptions<'_>,
    ) -> Result<Vec<String>, Refusal> {
        let tasks = &self.app.core.tasks;
        let answered: Vec<String> = answers
            .iter()
            .map(|answer| answer.question.clone())
            .collect();
        if answers.is_empty() {
            return Ok(answered);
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
            .map(|_| answered)
    }

    /// Gives the answers that the client has for the open questions. One that comes second is
    /// ignored.
    pub async fn answer_open(
        &self,
        task: TaskId,
        options: NewOptions<'_>,
        answer: impl Fn(&Question) -> Option<Answer>,
    ) -> Result<Start, Refusal> {
        let mut races = 0;
        loop {
            let start = self.start(&self.task(task).await?).await?;
            let answers = start
                .output
                .questions()
                .iter()
                .filter_map(&answer)
                .collect();
            match self.answer(task, answers, options).await {
                Err(refusal) if is_too_late(&refusal) && races < RACES_MAX => races += 1,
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
