//! Handles the answers and messages that a client sends to an open task.
//!
//! A task's handler can ask questions, and the questions of child tasks are forwarded to their
//! ancestors. Some questions may be answered only by the owner of the task's client, and not by an
//! end user.
//!
//! Terms used here:
//!
//! * A `Respondent` is the role in which a caller answers: `Owner` may answer every question for the
//!   client's side, and `Client` only those that are meant for end users. `Provider` answers the
//!   questions for the worker's side.
//! * `TaskRequester::Forwarded` is an app's backend that passes on an end user's request.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::conversations::end_user_quota::EndUserUsage;
use muster_protocol::conversations::request::TurnInput;
use muster_protocol::files::references::MentionedFiles;
use muster_protocol::tasks::access::answers_as_provider;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::record::payment::RequestHash;
use muster_protocol::tasks::record::questions::{
    AnswerPermissions, AnswersRequest, OpenTaskQuestions, Respondent, asking_task,
};
use muster_protocol::tasks::record::queue_record::SenderSettings;
use muster_protocol::tasks::record::tool_lease::{ToolLease, ToolRun};
use muster_protocol::tasks::record::{Task, TaskMessage};
use muster_store::StoreError;
use muster_store::types::FilesToHold;

use super::access::{TaskAccess, TaskRequester, TaskRole};
use super::end_user_quotas::EndUserQuotas;
use super::files::file_party_for;
use super::notes::TaskNotes;
use crate::context::Context;
use crate::files::holding::hold;
use crate::queues::{Queues, into_task};

/// An answer up to this size does not count against an end user's storage limit, so an end user at
/// the limit can still approve something or give a short answer.
const UNCOUNTED_ANSWER_BYTES: usize = 4 * 1024;

pub struct TaskReplies {
    pub(crate) context: Arc<Context>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) end_user_quotas: Arc<EndUserQuotas>,
    pub(crate) notes: Arc<TaskNotes>,
}

impl TaskReplies {
    /// Stores the answers to a task's questions. If one answer is rejected, none is stored.
    pub async fn answer(
        &self,
        requester: TaskRequester<'_>,
        id: TaskId,
        mut request: AnswersRequest,
    ) -> Result<OpenTaskQuestions, Refusal> {
        if let TaskRequester::Account(principal) = requester {
            for answer in &mut request.answers {
                answer.staff_name = principal.staff_name();
            }
        }

        if let TaskRequester::Account(principal) = requester
            && Box::pin(self.is_provider_answering(principal, id, &request)).await?
        {
            return Box::pin(self.answer_as_provider(requester, id, request)).await;
        }

        let task = Box::pin(
            self.access
                .load_as_client_or_root_end_user(requester, id, |_, _| true),
        )
        .await?;
        request.check(&self.context.limits)?;
        if request.options.is_some() && !task.has_chat_input() {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "options",
                "is allowed only for a conversation turn. Omit the `options` field for this task",
            ));
        }

        request.is_forwarded = matches!(requester, TaskRequester::Forwarded(..));
        let mut quota_guard = None;
        if let TaskRequester::EndUser(user) = requester {
            // Chat pages send their options with every answer, even if the end user may not change
            // the turn's options. In that case, ignore the options instead of rejecting the answer.
            if !task.has_end_users_options() {
                request.options = None;
            }

            if request.bytes() > UNCOUNTED_ANSWER_BYTES {
                let usage = EndUserUsage {
                    bytes: request.bytes() as u64,
                    open_turns: 0,
                };
                quota_guard = Some(self.end_user_quotas.admit(user, usage).await?);
            }
        }

        if let Some(options) = &request.options {
            let input = TurnInput {
                options: Some(options.clone()),
                ..TurnInput::from_task(&self.context.store.task(id).await?)
            };
            input.check_size("options", &self.context.limits)?;
        }

        let questions: Vec<&str> = request
            .answers
            .iter()
            .map(|answer| answer.question.as_str())
            .collect();
        let respondent = self.respondent_for(requester, &task, &questions).await?;
        Box::pin(self.hold_files(requester, id, &request)).await?;
        let event = JobEvent::Answers(Box::new(request), respondent);
        let task = into_task(self.queues.calls.apply_and_sync_stream(id, event).await?)?;
        drop(quota_guard);
        let task = requester.visible_task(task);
        Ok(OpenTaskQuestions {
            questions: task.open_questions().cloned().collect(),
        })
    }

    /// Asks that a device may run the client-side tools of a task, and returns the task's lease. The
    /// caller must have checked that the device belongs to the task's client.
    pub async fn lease_tools(
        &self,
        id: TaskId,
        device: &str,
        run: ToolRun,
    ) -> Result<Option<Box<ToolLease>>, Refusal> {
        let event = JobEvent::LeaseTools(device.to_owned(), run);
        let task = into_task(self.queues.calls.apply(id, event).await?)?;
        Ok(task.queue.waits.tool_lease)
    }

    /// Makes the task that asked each question hold the files that the answer mentions.
    async fn hold_files(
        &self,
        requester: TaskRequester<'_>,
        id: TaskId,
        request: &AnswersRequest,
    ) -> Result<(), Refusal> {
        for answer in &request.answers {
            let documents = [&answer.value, &answer.extra, &request.options];
            let files = MentionedFiles::in_documents(documents.into_iter().flatten());
            if files.is_empty() {
                continue;
            }

            // The question's id names the task that asked it. Trust the id only if this task has
            // such a question.
            let task = self.context.store.task_without_input(id).await?;
            let question = task
                .all_open_questions()
                .find(|open| open.id == answer.question);
            let asker = match question {
                Some(open) if open.task_id.is_some() => asking_task(&open.id).unwrap_or(id),
                Some(_) => id,
                None => continue,
            };

            let files = FilesToHold {
                files,
                author: Some(file_party_for(requester)?.into()),
                is_task_input: true,
            };
            hold(&self.context, vec![*asker.as_bytes()], &files).await?;
        }
        Ok(())
    }

    async fn is_provider_answering(
        &self,
        principal: &Principal,
        id: TaskId,
        request: &AnswersRequest,
    ) -> Result<bool, Refusal> {
        let task = self.context.store.task_without_input(id).await?;
        if task.asked_provider().is_none() {
            return Ok(false);
        }

        let viewer = self.context.viewer_of(principal).await?;
        Ok(answers_as_provider(&viewer, &task, &request.answers))
    }

    /// Stores the answers to questions with `to: "provider"`.
    async fn answer_as_provider(
        &self,
        requester: TaskRequester<'_>,
        id: TaskId,
        mut request: AnswersRequest,
    ) -> Result<OpenTaskQuestions, Refusal> {
        // A turn's options belong to its client.
        request.options = None;
        request.check(&self.context.limits)?;

        Box::pin(self.hold_files(requester, id, &request)).await?;
        let event = JobEvent::Answers(Box::new(request), Respondent::Provider);
        let task = into_task(self.queues.calls.apply(id, event).await?)?;
        let open_questions = task.all_open_questions();
        Ok(OpenTaskQuestions {
            questions: open_questions
                .filter(|open| open.is_for_provider())
                .cloned()
                .collect(),
        })
    }

    /// Returns the role in which the caller answers these questions. The role `Owner` may answer
    /// any question. `Client` may not answer a question that is addressed to the owner.
    ///
    /// A question may have been forwarded from a descendant task that belongs to a different user.
    /// In that case, the caller gets only the role `Client`.
    async fn respondent_for(
        &self,
        requester: TaskRequester<'_>,
        task: &Task,
        questions: &[&str],
    ) -> Result<Respondent, Refusal> {
        // The loop below checks who owns the task that asked each question. Skip a question if it
        // is already answered, was asked by this task itself, or may be answered by any client.
        let skips_owner_check = |id: &str| {
            let is_already_answered = task.queue.waits.answer_fingerprints.contains_key(id);
            let mut open = task.open_questions().filter(|open| open.id == id);
            is_already_answered
                || open
                    .any(|open| open.task_id.is_none() || open.is_answerable_by(Respondent::Client))
        };
        let asking_tasks: HashSet<TaskId> = questions
            .iter()
            .filter(|id| !skips_owner_check(id))
            .filter_map(|id| asking_task(id))
            .collect();

        for asking_task_id in asking_tasks {
            let asking = match self.context.store.task_without_input(asking_task_id).await {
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

    /// Determines which open questions a message from this caller may answer. A message is
    /// rejected if there are several, so all open text questions are checked.
    async fn answer_authority(
        &self,
        requester: TaskRequester<'_>,
        task: &Task,
    ) -> Result<AnswerPermissions, Refusal> {
        let mut authority = AnswerPermissions {
            respondent: requester.respondent(),
            forwarded_question_ids: Vec::new(),
        };

        let mut by_asking_task: HashMap<_, Vec<&str>> = HashMap::new();
        for question in task.queue.waits.text_questions() {
            if question.is_answerable_by(authority.respondent) && !authority.may_answer(question) {
                by_asking_task
                    .entry(asking_task(&question.id))
                    .or_default()
                    .push(&question.id);
            }
        }

        for questions in by_asking_task.into_values() {
            if self.respondent_for(requester, task, &questions).await? == Respondent::Owner {
                authority
                    .forwarded_question_ids
                    .extend(questions.into_iter().map(str::to_owned));
            }
        }

        Ok(authority)
    }

    /// Sends a message to a task's other parties. A message from the task's client also answers an
    /// open text question. If no such question is open and the task is a conversation turn, the
    /// client's message becomes a steering message (a correction for the running handler).
    pub async fn send_message(
        &self,
        requester: TaskRequester<'_>,
        id: TaskId,
        content: String,
    ) -> Result<TaskMessage, Refusal> {
        self.send_message_with_key(requester, id, content, None)
            .await
    }

    /// Like [`Self::send_message`]. If a request with the same key has stored the message and was
    /// then interrupted, this only finishes the delivery.
    pub async fn send_message_with_key(
        &self,
        requester: TaskRequester<'_>,
        id: TaskId,
        content: String,
        key: Option<RequestHash>,
    ) -> Result<TaskMessage, Refusal> {
        let (task, roles) = self.access.load_with_roles(requester, id).await?;
        if let Some(key) = &key
            && let Some(note) = self.notes.find_by_key(id, key, &content).await?
        {
            Box::pin(self.notes.deliver(&task, &note)).await?;
            return Ok(note);
        }

        if let TaskRequester::EndUser(user) = requester {
            // A message that does not answer a question is a correction (steering message) for the
            // running handler. If the handler never reads it, the message starts a new turn with
            // the same capability or agent. The end user must therefore be allowed to use that
            // capability or agent.
            let is_answer = task
                .queue
                .waits
                .text_questions()
                .any(|open| open.is_answerable_by(Respondent::Client));
            if !is_answer && !user.may_use_target_of(&task) {
                return Err(Refusal::with_message(
                    ErrorCode::Forbidden,
                    "this end user is not allowed to use the capability or agent that handles this turn",
                ));
            }

            let usage = EndUserUsage {
                bytes: content.len() as u64,
                open_turns: 0,
            };
            drop(self.end_user_quotas.admit(user, usage).await?);
        }

        let user = match requester {
            TaskRequester::Account(principal) | TaskRequester::Forwarded(principal, _) => {
                principal.user
            }
            TaskRequester::EndUser(_) => None,
        };
        let note = self.notes.new_note(requester.agent(), user, content, key)?;
        let may_answer_or_steer =
            task.conversation_if_turn().is_some() || task.open_questions().next().is_some();
        if !roles.contains(&TaskRole::Client) || !may_answer_or_steer {
            return self.notes.store_and_deliver(&task, note).await;
        }

        let authority = self.answer_authority(requester, &task).await?;
        let sender_options = if let TaskRequester::EndUser(user) = requester {
            user.sender_settings()?
        } else {
            SenderSettings::default()
        };

        // Validate the tags now, while the sender can still get an error. The message may become a
        // new turn later, after this request has ended.
        if let Some(tags) = &sender_options.tags {
            task.backend_tags().with(tags).check("tags")?;
        }

        let event = JobEvent::Message(Box::new(note.clone()), authority, Box::new(sender_options));
        let task = into_task(self.queues.calls.apply_and_sync_stream(id, event).await?)?;
        self.notes.publish_note(&task, &note).await?;
        Ok(note)
    }
}
