//! Adds a turn to a conversation.
//!
//! Terms used here:
//!
//! * `external_client` is the name of the end user on whose behalf a task was submitted.
//! * A running task can start an instruction, as the app's backend can. A `PostChain` tracks a
//!   sequence of turns that tasks have started in this way.
//! * *Backend fields* are the parts of a turn's input that only the backend may see. A *forwarded*
//!   request is an end user's request that the backend passes on.

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::conversations::conversation::{
    Conversation, ConversationOwner, NewTurn, TurnPlacement, TurnSelector, hash_turn_key,
};
use muster_protocol::conversations::end_user::{
    DEFAULT_CAPABILITY, EndUser, inherit_backend_fields,
};
use muster_protocol::conversations::end_user_quota::EndUserUsage;
use muster_protocol::conversations::request::{TurnInput, TurnRequest};
use muster_protocol::conversations::view::{AssembledOutput, TurnView};
use muster_protocol::conversations::warnings::TurnWarning;
use muster_protocol::outsiders::end_user::task_for_end_user;
use muster_protocol::protocol_endpoints::context::restored_context;
use muster_protocol::tasks::lifecycle::event::{JobEvent, Signal};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::app_options::AppOptions;
use muster_protocol::tasks::record::links::TaskLinks;
use muster_protocol::tasks::record::post_chain::PostChain;
use muster_protocol::tasks::record::questions::{Respondent, fingerprint};
use muster_protocol::tasks::record::{Task, TaskRequest};
use muster_store::StoreError;
use muster_store::types::RECORD_BYTES;

use super::Conversations;
use crate::tasks::access::{TaskRequester, TurnSender};
use crate::tasks::end_user_quotas::EndUserQuotaGuard;
use crate::tasks::files::Uploader;

/// The running task that posts a turn, and the chain to which the turn belongs.
struct PostOrigin {
    task: Box<Task>,
    chain: Option<PostChain>,
}

impl Conversations {
    /// Counts a turn or a message against an end user's rate limit.
    pub fn check_end_user_rate(&self, user: &EndUser) -> Result<(), Refusal> {
        let limit = user.settings.turn_rate_limit();
        let now_ms = self.context.environment.monotonic_ms();
        self.end_user_rates
            .take_with_rate(user.identity.credential(), limit.value, now_ms)
            .map_err(|wait_ms| limit.exceeded(wait_ms))
    }

    /// Adds a turn, and returns it with a flag that is `true` if the turn is new. A new turn can
    /// interrupt earlier turns. In that case, this function returns only after the interrupted
    /// turns have ended.
    pub async fn send(
        &self,
        sender: TurnSender<'_>,
        name: &str,
        request: TurnRequest,
    ) -> Result<(TurnView, bool), Refusal> {
        let keyed_request = request.key.is_some().then(|| Box::new(request.clone()));
        let built_turn = Box::pin(self.new_turn(sender, name, request, None)).await;
        match (built_turn, keyed_request) {
            (Ok((turn, _quota_guard)), keyed_request) => {
                let (turn, is_new) = Box::pin(self.submit_turn(sender, turn)).await?;
                if !is_new && let Some(request) = keyed_request {
                    request.check_repeats(&self.context.store.task(turn.id).await?)?;
                }
                Ok((turn, is_new))
            }
            // The provider may have changed its terms since an earlier request with this key.
            (Err(refusal), Some(request))
                if matches!(
                    refusal.code,
                    ErrorCode::InvalidAmount | ErrorCode::CapabilityMismatch
                ) =>
            {
                let earlier = Box::pin(self.earlier_turn(sender, name, &request)).await?;
                let earlier = earlier.ok_or(refusal)?;
                request.check_repeats(&self.context.store.task(earlier.id).await?)?;
                Ok((earlier, false))
            }
            (Err(refusal), _) => Err(refusal),
        }
    }

    /// Returns the turn that an earlier request with the same key and the same message has added.
    async fn earlier_turn(
        &self,
        sender: TurnSender<'_>,
        name: &str,
        request: &TurnRequest,
    ) -> Result<Option<TurnView>, Refusal> {
        let id = ConversationOwner {
            client: sender.agent().id,
            external_client: sender.task_request(request)?.external_client,
        }
        .conversation_id(name)?;
        let selectors = request.key.iter().cloned().map(TurnSelector::Key).collect();
        let Some(earlier) = self.store().find_turn(id, selectors).await? else {
            return Ok(None);
        };

        let (input, _) = request.validate(sender.end_user().is_none(), &self.context.limits)?;
        if earlier.message_fingerprint != input.message.as_ref().map_or(0, fingerprint) {
            return Ok(None);
        }
        self.repeated_turn_view(sender, id, earlier.position.task)
            .await
            .map(Some)
    }

    async fn repeated_turn_view(
        &self,
        sender: TurnSender<'_>,
        id: ConversationId,
        task: TaskId,
    ) -> Result<TurnView, Refusal> {
        let stored = self.stored_turn(id, task, true).await?;
        let view = match sender.end_user() {
            Some(user) => {
                let requester = TaskRequester::EndUser(user);
                self.visible_turn_view(requester, stored, false).await?
            }
            None => self.turn_view(stored, false).await?,
        };

        Ok(TurnView {
            existed: true,
            ..view
        })
    }

    /// Like [`Self::send`], for a turn that a running task adds on behalf of its client. `poster`
    /// is that running task.
    pub async fn post(
        &self,
        client: &Agent,
        name: &str,
        request: TurnRequest,
        poster: TaskId,
        chain: Option<PostChain>,
    ) -> Result<(TurnView, bool), Refusal> {
        let sender = TurnSender::Agent(client);
        let posting_task = Box::pin(self.context.store.task_without_input(poster)).await?;
        let origin = PostOrigin {
            task: Box::new(posting_task),
            chain,
        };
        let (turn, _) = self.new_turn(sender, name, request, Some(origin)).await?;
        let turn = NewTurn {
            poster: Some(poster),
            cannot_be_resent: true,
            ..turn
        };
        Box::pin(self.submit_turn(sender, turn)).await
    }

    async fn submit_turn(
        &self,
        sender: TurnSender<'_>,
        turn: NewTurn,
    ) -> Result<(TurnView, bool), Refusal> {
        let id = turn.conversation.id;
        let queues = &self.queues;
        match self.submissions.submit_turn(turn).await? {
            (TurnPlacement::Repeated(task), _) => {
                Ok((self.repeated_turn_view(sender, id, task).await?, false))
            }
            (
                TurnPlacement::Added {
                    may_have_siblings,
                    superseded,
                },
                task,
            ) => {
                let task = task.ok_or(ErrorCode::Internal)?;

                // The store has marked the interrupted turns as cancelled, but has not ended them.
                // Apply a `Tick` event to each of them, so that they end now.
                let ticks = superseded
                    .into_iter()
                    .map(|task| (task, JobEvent::Tick))
                    .collect();
                queues.calls.apply_all(ticks).await;

                let siblings = if may_have_siblings {
                    self.stored_turn(id, task.id, false).await?.siblings
                } else {
                    vec![task.id]
                };
                let empty_output = AssembledOutput {
                    parts: Json::from_value::<[(); 0]>(&[]),
                    last_seq: 0,
                };

                let end_user_task = sender
                    .end_user()
                    .map(|_| task_for_end_user(Task::clone(&task)));
                Ok((
                    TurnView::from_task(end_user_task.as_ref().unwrap_or(&task), siblings)
                        .with_parts(empty_output),
                    true,
                ))
            }
        }
    }

    /// Creates a task that has the input of a turn, but belongs to no conversation.
    pub async fn send_without_conversation(
        &self,
        sender: TurnSender<'_>,
        request: &TurnRequest,
    ) -> Result<Task, Refusal> {
        let (input, _) = request.validate(sender.end_user().is_none(), &self.context.limits)?;
        let links = TaskLinks {
            has_chat_input: true,
            ..TaskLinks::default()
        };
        let task_request = self.task_request(sender, request).await?;
        let mut task = self
            .build_turn_task(sender, task_request, input, links)
            .await?;

        task.queue.set_options_source(
            sender.end_user().map(|_| Respondent::Client),
            request.is_forwarded,
        );

        let _quota_guard = self.admit_end_user(sender, &task).await?;
        for warning in &request.warnings {
            self.add_warning(&mut task, *warning);
        }
        self.warn_if_context_shortened(&mut task, sender, request);
        self.submitter.submit(task.into()).await
    }

    /// Gives a stored turn a warning, even if the turn has ended.
    pub async fn warn_turn(&self, id: TaskId, warning: TurnWarning) -> Result<(), Refusal> {
        let warning = warning.to_task_warning(self.context.environment.now());
        let event = JobEvent::Signal(Signal::WarnEvenIfEnded(Box::new(warning)));
        self.queues.calls.apply(id, event).await.map(drop)
    }

    /// Warns a new task that its worker gets only the text of the messages that an end user imported.
    fn warn_if_context_shortened(
        &self,
        task: &mut Task,
        sender: TurnSender<'_>,
        request: &TurnRequest,
    ) {
        if sender.end_user().is_some() && request.has_context_beyond_text() {
            self.add_warning(task, TurnWarning::EndUserContextShortened);
        }
    }

    fn add_warning(&self, task: &mut Task, warning: TurnWarning) {
        let warning = warning.to_task_warning(task.created_at);
        self.context.warn_new_task(task, warning);
    }

    /// Builds the task request for a turn. If the request names no capability or agent, the caller
    /// fills that in later.
    async fn task_request(
        &self,
        sender: TurnSender<'_>,
        request: &TurnRequest,
    ) -> Result<TaskRequest, Refusal> {
        let task = sender.task_request(request)?;
        if let Some((user, provider)) = sender.end_user().zip(task.provider_agent_id)
            && !task.capability.is_empty()
        {
            user.check_target(&task)?;
            let provider = self
                .admission
                .load_provider(sender.agent(), provider)
                .await?;
            user.check_capability(&task.capability, &provider.capabilities)?;
        }

        Ok(task)
    }

    async fn admit_end_user(
        &self,
        sender: TurnSender<'_>,
        task: &Task,
    ) -> Result<Option<EndUserQuotaGuard>, Refusal> {
        let TurnSender::EndUser(user) = sender else {
            return Ok(None);
        };

        let bytes = (RECORD_BYTES + task.input_bytes()) as u64;
        let usage = EndUserUsage {
            bytes,
            open_turns: 1,
        };
        self.end_user_quotas.admit(user, usage).await.map(Some)
    }

    async fn build_turn_task(
        &self,
        sender: TurnSender<'_>,
        mut task: TaskRequest,
        mut input: TurnInput,
        links: TaskLinks,
    ) -> Result<Task, Refusal> {
        // The worker receives the message's files inline, so check the message's size while it
        // still contains them. The `context` field is left out here. Its size is checked below,
        // after its files have been moved to file storage.
        let limits = &self.context.limits;
        TurnInput {
            context: None,
            ..input.clone()
        }
        .check_size("message", limits)?;

        if let TurnSender::EndUser(user) = sender {
            user.check_target(&task)?;
            self.check_end_user_rate(user)?;
            for document in [&input.message, &input.options, &input.context]
                .into_iter()
                .flatten()
            {
                self.task_files
                    .check_end_user_can_read_files(&user.owner(), document)
                    .await?;
            }
        }

        if task.capability.is_empty()
            && let Some(provider) = task.provider_agent_id
        {
            let provider = self
                .admission
                .load_provider(sender.agent(), provider)
                .await?;
            let first_capability = provider.capabilities.into_iter().next();
            task.capability = first_capability.unwrap_or_else(|| DEFAULT_CAPABILITY.into());
        }

        let claims = sender.end_user().and_then(|user| user.claims.clone());
        let task = Box::pin(self.factory.build(sender.agent(), task, None, Some(links))).await?;
        let uploader = Uploader::new(sender, task.external_client.clone());
        Box::pin(self.task_files.store_attachments(&uploader, &mut input)).await?;
        if input.context.is_some() {
            input.check_size("message", limits)?;
        }

        Ok(Task {
            claims,
            input: Json::from_value(&input),
            ..task
        })
    }

    async fn new_turn(
        &self,
        sender: TurnSender<'_>,
        name: &str,
        request: TurnRequest,
        origin: Option<PostOrigin>,
    ) -> Result<(NewTurn, Option<EndUserQuotaGuard>), Refusal> {
        let mut task = self.task_request(sender, &request).await?;
        let id = ConversationOwner {
            client: sender.agent().id,
            external_client: task.external_client.clone(),
        }
        .conversation_id(name)?;

        let (mut input, message_id) =
            request.validate(sender.end_user().is_none(), &self.context.limits)?;
        let is_instruction = request.instruction.is_some();

        let earlier = Box::pin(self.earlier_turns(id, request.previous_task_id.flatten())).await?;
        if task.capability.is_empty() && task.provider_agent_id.is_none() {
            earlier.pass_target_to(&mut task, sender.end_user())?;
        }

        // An end user's request already has the app's options.
        let app_options = match sender.end_user() {
            Some(_) => AppOptions::of(&task),
            None => request
                .app_options
                .clone()
                .or_else(|| earlier.app_options()),
        };
        if let Some(options) = &app_options {
            options.pass_on_to(&mut task);
        }

        let is_from_page = sender.end_user().is_some() || request.is_forwarded;
        let replaced = if is_from_page {
            self.replaced_turn(id, &request).await?
        } else {
            None
        };
        // A turn that replaces another one gets that turn's budget, further below.
        let has_budget =
            task.budget.is_some() || replaced.as_ref().and_then(Task::budget).is_some();
        if !has_budget && let Some(budget) = earlier.budget() {
            budget.pass_on_to(&mut task);
        }

        let has_restored_context =
            Box::pin(self.restore_context(&mut input, &request, replaced.as_ref())).await?;
        let has_backend_options = match &replaced {
            Some(replaced) if request.replaced.is_some() => {
                inherit_backend_fields(&mut input, replaced, request.is_forwarded)
            }
            _ => false,
        };

        let mut task = self
            .build_turn_task(sender, task, input.clone(), TaskLinks::default())
            .await?;
        if let Some(replaced) = &replaced {
            task.inherit_limits_from(replaced, sender.end_user().is_some());
            task.tags.check("tags")?;
        }

        if let Some((origin, key)) = origin.as_ref().zip(request.key.as_ref()) {
            task.set_key_seed(origin.task.key_seed_for_sent(id.as_bytes(), key));
        }

        let record = &mut task.queue;
        record.is_instruction = is_instruction;
        record.post_chain = origin.and_then(|origin| origin.chain).map(Box::new);
        record.app_options = app_options;
        // Record who set the turn's options: the backend (`Owner`) or the end user (`Client`).
        if has_backend_options {
            record.set_options_source(Some(Respondent::Owner), false);
        } else {
            record.set_options_source(
                sender.end_user().map(|_| Respondent::Client),
                request.is_forwarded,
            );
        }

        let admitted = match self.admit_end_user(sender, &task).await {
            Ok(admitted) => self.admission.admit(&task).await.map(|()| admitted),
            refused => refused,
        };
        if let Err(refusal) = &admitted {
            // A repeated request stores nothing, so it succeeds even if a quota is full.
            let names = request.key.iter().cloned().map(TurnSelector::Key).collect();
            self.store()
                .find_turn(id, names)
                .await?
                .ok_or_else(|| refusal.clone())?;
        }

        let conversation = Conversation::new(
            id,
            name,
            &task,
            if is_instruction { "" } else { &input.text },
        );

        for warning in &request.warnings {
            self.add_warning(&mut task, *warning);
        }
        if !has_restored_context {
            self.warn_if_context_shortened(&mut task, sender, &request);
        }

        let job = Job::new_task(Arc::new(task));
        let if_busy = request.busy_policy();
        let turn = NewTurn {
            previous: request.previous_task_id,
            has_context: input.context.is_some(),
            message_fingerprint: request
                .key
                .as_ref()
                .and(input.message.as_ref())
                .map_or(0, fingerprint),
            key: request.key.map(|key| hash_turn_key(id, &key)),
            message_id,
            ..NewTurn::new(job, conversation, if_busy)
        };
        Ok((turn, admitted.ok().flatten()))
    }

    /// Keeps the imported history when a chat client regenerates or edits a first turn, but sends
    /// only the end of that history. `loaded` is the replaced turn, if the caller has read it.
    /// Returns whether the input's context was replaced.
    async fn restore_context(
        &self,
        input: &mut TurnInput,
        request: &TurnRequest,
        loaded: Option<&Task>,
    ) -> Result<bool, Refusal> {
        let (Some(replaced_id), Some(None)) = (request.replaced, request.previous_task_id) else {
            return Ok(false);
        };

        let stored = match loaded {
            Some(replaced) => TurnInput::from_task(replaced),
            None => match self.store().task(replaced_id).await {
                Err(StoreError::NotFound) => return Ok(false),
                found => TurnInput::from_task(&found?),
            },
        };
        let Some(context) = restored_context(input.context.as_ref(), stored.context.as_ref())
        else {
            return Ok(false);
        };
        input.context = Some(context);
        Ok(true)
    }

    /// Loads the turn that the request regenerates or edits. A REST request identifies that turn
    /// indirectly, by naming its predecessor in `previous_task_id`. For such a request, this
    /// function loads the turn that follows `previous_task_id`.
    async fn replaced_turn(
        &self,
        id: ConversationId,
        request: &TurnRequest,
    ) -> Result<Option<Task>, Refusal> {
        match (request.replaced, request.previous_task_id) {
            (Some(replaced), _) => Ok(Some(self.store().task(replaced).await?)),
            (None, Some(previous)) => {
                match self.find_turn(id, [TurnSelector::After(previous)]).await? {
                    Some(sibling) => Ok(Some(
                        self.store()
                            .task_without_input(sibling.position.task)
                            .await?,
                    )),
                    None => Ok(None),
                }
            }
            (None, None) => Ok(None),
        }
    }
}
