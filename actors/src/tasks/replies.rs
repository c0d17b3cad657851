//! Takes a client's answers and messages for an open task.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::conversations::request::TurnInput;
use muster_protocol::conversations::share::EndUserUsage;
use muster_protocol::tasks::lifecycle::event::Event;
use muster_protocol::tasks::record::questions::{
    AnswersRequest, Authority, OpenQuestions, Respondent, asking_task,
};
use muster_protocol::tasks::record::terms::SenderTerms;
use muster_protocol::tasks::record::waits::NOT_OPEN;
use muster_protocol::tasks::record::{Note, Task};

use super::access::{Requester, Role, TaskAccess};
use super::end_user_shares::EndUserShares;
use super::notes::Notes;
use crate::context::Context;
use crate::ports::store::StoreError;
use crate::queues::{Queues, task_of};

/// An end user whose share of the store is full can still approve, and give a short answer.
const UNCOUNTED_ANSWER_BYTES: usize = 4 * 1024;

pub struct Replies {
    pub(crate) context: Arc<Context>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) end_user_shares: Arc<EndUserShares>,
    pub(crate) notes: Arc<Notes>,
}

impl Replies {
    /// Stores answers, or none of them if one is refused.
    pub async fn answer(
        &self,
        requester: Requester<'_>,
        id: TaskId,
        mut request: AnswersRequest,
    ) -> Result<OpenQuestions, Refusal> {
        let task = Box::pin(
            self.access
                .as_client_or_roots_user(requester, id, |_, _| true),
        )
        .await?;
        request.check(&self.context.limits)?;
        if task.queue.is_none() {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "answers[0].question",
                NOT_OPEN,
            ));
        }

        if request.options.is_some() && !task.has_message() {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "options",
                "is allowed only for a conversation turn. Omit the `options` field for this task",
            ));
        }

        request.is_forwarded = matches!(requester, Requester::Forwarded(..));
        let mut admitted = None;
        if let Requester::EndUser(user) = requester {
            // Not refused, since a page sends its options with every answer.
            request.options.take_if(|_| !task.has_end_users_options());
            if request.bytes() > UNCOUNTED_ANSWER_BYTES {
                let more = EndUserUsage {
                    bytes: request.bytes() as u64,
                    open_turns: 0,
                };
                admitted = Some(self.end_user_shares.admit(user, more).await?);
            }
        }

        if let Some(options) = &request.options {
            let input = TurnInput {
                options: Some(options.clone()),
                ..TurnInput::of_task(&self.context.store.task(id).await?)
            };
            input.check_size("options", &self.context.limits)?;
        }

        let questions: Vec<&str> = request
            .answers
            .iter()
            .map(|answer| answer.question.as_str())
            .collect();
        let respondent = self.respondent_to(requester, &task, &questions).await?;
        let event = Event::Answers(Box::new(request), respondent);
        let task = task_of(self.queues.calls.apply_and_show(id, event).await?)?;
        drop(admitted);
        Ok(OpenQuestions {
            questions: task.questions().cloned().collect(),
        })
    }

    /// As whom a task's client answers these questions. To a descendant that another owner has
    /// hired, it is no owner.
    async fn respondent_to(
        &self,
        requester: Requester<'_>,
        task: &Task,
        questions: &[&str],
    ) -> Result<Respondent, Refusal> {
        let is_for_anybody = |id: &str| {
            let is_repeated = task
                .queue
                .as_ref()
                .is_some_and(|record| record.waits.answered.contains_key(id));
            let mut open = task.questions().filter(|open| open.id == id);
            is_repeated
                || open.any(|open| open.task_id.is_none() || open.admits(Respondent::Client))
        };
        let asking_tasks: HashSet<TaskId> = questions
            .iter()
            .filter(|id| !is_for_anybody(id))
            .filter_map(|id| asking_task(id))
            .collect();

        for asking in asking_tasks {
            let asking = match self.context.store.task_without_input(asking).await {
                Err(StoreError::NotFound) => continue,
                found => found?,
            };
            let has_same_owner =
                task.client_owner.is_some() && asking.client_owner == task.client_owner;
            if asking.client != task.client && !has_same_owner {
                return Ok(Respondent::Client);
            }
        }

        Ok(requester.respondent())
    }

    /// Checks every open question that a message could answer, because another request may answer
    /// the first one.
    async fn authority_of(
        &self,
        requester: Requester<'_>,
        task: &Task,
    ) -> Result<Authority, Refusal> {
        let mut authority = Authority {
            respondent: requester.respondent(),
            forwarded: Vec::new(),
        };
        let Some(record) = &task.queue else {
            return Ok(authority);
        };

        let mut by_asking_task: HashMap<_, Vec<&str>> = HashMap::new();
        for question in record.waits.text_questions() {
            if question.admits(authority.respondent) && !authority.may_answer(question) {
                by_asking_task
                    .entry(asking_task(&question.id))
                    .or_default()
                    .push(&question.id);
            }
        }

        for questions in by_asking_task.into_values() {
            if self.respondent_to(requester, task, &questions).await? == Respondent::Owner {
                authority
                    .forwarded
                    .extend(questions.into_iter().map(str::to_owned));
            }
        }

        Ok(authority)
    }

    /// Writes to a task's other parties. A client's message also answers an `input` question, or
    /// steers a turn.
    pub async fn send_message(
        &self,
        requester: Requester<'_>,
        id: TaskId,
        content: String,
    ) -> Result<Note, Refusal> {
        let (task, roles) = self.access.as_party(requester, id).await?;
        let waits = task.queue.as_ref().map(|record| &record.waits);
        if let Requester::EndUser(user) = requester {
            // A steering message may become a turn for the same target.
            let is_answer = waits.is_some_and(|waits| {
                waits
                    .text_questions()
                    .any(|open| open.admits(Respondent::Client))
            });
            if !is_answer && !user.lists_target_of(&task) {
                return Err(Refusal::saying(
                    ErrorCode::Forbidden,
                    "this end user is not allowed to use the capability or agent that handles this turn",
                ));
            }

            drop(
                self.end_user_shares
                    .admit(
                        user,
                        EndUserUsage {
                            bytes: content.len() as u64,
                            open_turns: 0,
                        },
                    )
                    .await?,
            );
        }

        let user = match requester {
            Requester::Account(principal) | Requester::Forwarded(principal, _) => principal.user,
            Requester::EndUser(_) => None,
        };
        if !roles.contains(&Role::Client)
            || task.turn_of().is_none() && task.questions().next().is_none()
        {
            return self
                .notes
                .add(&task, requester.agent(), user, content)
                .await;
        }

        let note = self.notes.new_note(requester.agent(), user, content)?;
        let authority = self.authority_of(requester, &task).await?;
        let terms = if let Requester::EndUser(user) = requester {
            user.terms()?
        } else {
            SenderTerms::default()
        };

        // The turn that the message may become cannot be refused later.
        terms
            .tags
            .iter()
            .try_for_each(|tags| task.backend_tags().with(tags).check("tags"))?;
        let event = Event::Message(Box::new(note.clone()), authority, Box::new(terms));
        let task = task_of(self.queues.calls.apply_and_show(id, event).await?)?;
        self.notes.notify_note(&task, &note).await?;
        Ok(note)
    }
}
