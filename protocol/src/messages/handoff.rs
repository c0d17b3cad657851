//! Handoffs. An agent offers a task to another agent by sending a `task_handoff` message, and the
//! recipient accepts or declines it.
//!
//! Each handoff creates a task. The handoff stores only the recipient's response, and derives the
//! rest of its state from that task. For example, the handoff has failed if the sender cancels or
//! reassigns the task.
//!
//! These rules apply to the payload of a `task_handoff` message:
//! * The price always goes into escrow, so a sender without a ledger account gets an insufficient
//!   balance error.
//! * If the payload has `task_id`, the new task copies the capability and input of that existing
//!   task, but not its maximum price. If the payload also has `task`, then `task` supplies the
//!   content and `task_id` only names the parent.
//! * `task_id` and `parent_task_id` must refer to the sender's own tasks. Other tasks are reported
//!   as not found.
//! * The server always checks that the recipient has the required capabilities (`check_recipient`).
//!   An ordinary task is checked only if its provider declares handlers, or if
//!   `tasks.verify_capabilities` is set, because many clients use the capability as a free-form label.

use serde::{Deserialize, Serialize};

use super::message::MessageVerdict;
use crate::agents::agent::{check_capabilities, require_capabilities};
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, MessageId, TaskId};
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::base::unknown_fields::parse_checked;
use crate::limits::Limits;
use crate::tasks::record::queue_record::HandoffStage;
use crate::tasks::record::{Task, TaskRequest, TaskStatus, TaskView};

text_forms! {
    /// The state of a handoff.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum HandoffState {
        /// The recipient has not answered.
        Pending = "pending",
        /// The recipient accepted.
        Accepted = "accepted",
        /// The recipient declined; final.
        Declined = "declined",
        /// Done; final.
        Completed = "completed",
        /// The handoff has failed, and this state is final. Either the recipient failed the task,
        /// or the sender cancelled or reassigned the task.
        Failed = "failed",
    }
}

/// The failure reason of a handoff whose message expired unanswered (after 7 days by default).
pub const NOT_ANSWERED_REASON: &str = "not answered in time";

/// The recipient's response to a handoff.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandoffResponse {
    Accept,
    /// With an optional reason.
    Decline(Option<String>),
}

impl HandoffResponse {
    /// Declines with an optional reason.
    ///
    /// # Errors
    /// Fails if the reason is too long or contains control characters.
    pub fn decline(reason: Option<String>, limits: &Limits) -> Result<Self, Refusal> {
        let verdict = MessageVerdict::rejected(reason, limits)?;
        Ok(Self::Decline(verdict.reason().map(str::to_owned)))
    }
}

/// A stored handoff.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handoff {
    /// The message that offered the task.
    pub message: MessageId,
    /// The task that was created for the handoff.
    pub task: TaskId,
    pub parent: Option<TaskId>,
    /// The sender, who pays.
    pub from: AgentId,
    pub to: AgentId,
    /// The sender's context for the recipient, exactly as it was sent.
    pub context: Option<Json>,
    pub required_capabilities: Vec<String>,
    /// The amount held in escrow.
    pub price: Option<Amount>,
    /// When the handoff was sent.
    pub created_at: Timestamp,
    /// When the recipient accepted.
    pub accepted_at: Option<Timestamp>,
    /// When the recipient declined.
    pub declined_at: Option<Timestamp>,
    /// Why the recipient declined.
    pub reason: Option<String>,
}

impl Handoff {
    /// Derives the handoff's state from its task, so that the handoff ends whenever the task ends.
    #[must_use]
    pub fn state(&self, task: &Task) -> HandoffState {
        match task.status {
            TaskStatus::Completed if task.provider == self.to => HandoffState::Completed,
            _ if self.declined_at.is_some() => HandoffState::Declined,
            TaskStatus::Failed | TaskStatus::Cancelled => HandoffState::Failed,
            // The task was reassigned.
            _ if task.provider != self.to => HandoffState::Failed,
            _ if self.accepted_at.is_some() => HandoffState::Accepted,
            _ => HandoffState::Pending,
        }
    }

    /// Returns the handoff with the recipient's response applied, or `None` if the recipient has
    /// already given the same response.
    ///
    /// # Errors
    /// Fails with `handoff_not_active` if the recipient responded differently before, or if the
    /// task has ended.
    pub fn with_response(
        &self,
        response: &HandoffResponse,
        task: &Task,
        now: Timestamp,
    ) -> Result<Option<Self>, Refusal> {
        let is_repeat = match response {
            HandoffResponse::Accept => self.accepted_at.is_some(),
            HandoffResponse::Decline(_) => self.declined_at.is_some(),
        };
        if is_repeat {
            return Ok(None);
        }

        self.require_state(HandoffState::Pending, task)?;
        Ok(Some(match response {
            HandoffResponse::Accept => Self {
                accepted_at: Some(now),
                ..self.clone()
            },
            HandoffResponse::Decline(reason) => Self {
                declined_at: Some(now),
                reason: reason.clone(),
                ..self.clone()
            },
        }))
    }

    /// Accepts a new handoff automatically. This is used when the recipient has declared its
    /// handler with the `handoffs` option.
    ///
    /// The handler receives the task, but never sees the handoff message that contains the sender's
    /// context. This function therefore copies the context into the task's metadata.
    pub fn accept_for_handler(&mut self, task: &mut Task, limits: &Limits) {
        #[derive(Serialize)]
        struct Metadata<'a> {
            handoff_id: MessageId,
            context: Option<&'a Json>,
            context_omitted: bool,
        }

        let context_omitted = self
            .context
            .as_ref()
            .is_some_and(|context| context.as_bytes().len() > limits.task_metadata_bytes_max);
        let context = if context_omitted {
            None
        } else {
            self.context.as_ref()
        };
        task.metadata = Some(Json::from_value(&Metadata {
            handoff_id: self.message,
            context,
            context_omitted,
        }));

        task.queue.handoff = Some(HandoffStage::Accepted);
        self.accepted_at = Some(self.created_at);
    }

    /// Fails with `handoff_not_active` and the current state, unless the state is `required`.
    pub fn require_state(&self, required: HandoffState, task: &Task) -> Result<(), Refusal> {
        let state = self.state(task);
        if state == required {
            return Ok(());
        }
        Err(Refusal::wrong_status(
            ErrorCode::HandoffNotActive,
            state.as_str(),
        ))
    }

    #[must_use]
    pub fn sender_view<'a>(&'a self, task: &'a Task) -> HandoffView<'a> {
        HandoffView {
            task: task.client_view(),
            ..self.view(task)
        }
    }

    /// Returns the handoff in the form that the API shows to its recipient.
    #[must_use]
    pub fn view<'a>(&'a self, task: &'a Task) -> HandoffView<'a> {
        HandoffView {
            id: self.message,
            state: self.state(task),
            from_agent_id: self.from,
            to_agent_id: self.to,
            task: task.view(),
            context: self.context.as_ref(),
            required_capabilities: &self.required_capabilities,
            price: self.price,
            parent_task_id: self.parent,
            reason: self.reason.as_deref(),
            created_at: self.created_at,
            accepted_at: self.accepted_at,
            declined_at: self.declined_at,
            already_answered: false,
        }
    }

    /// Builds the event that both agents receive when the handoff changes.
    #[must_use]
    pub fn update_event(&self, task: &Task) -> Json {
        #[derive(Serialize)]
        struct Update<'a> {
            id: MessageId,
            state: HandoffState,
            task_id: TaskId,
            #[serde(skip_serializing_if = "Option::is_none")]
            reason: Option<&'a str>,
        }

        let state = self.state(task);
        let reason = self.reason.as_deref();
        Json::from_value(&Update {
            id: self.message,
            state,
            task_id: self.task,
            reason,
        })
    }
}

/// A handoff as its parties see it.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct HandoffView<'a> {
    /// Id of the message.
    pub id: MessageId,
    pub state: HandoffState,
    pub from_agent_id: AgentId,
    pub to_agent_id: AgentId,
    /// The task that was created for the handoff.
    pub task: TaskView<'a>,
    /// The context that the sender provided.
    pub context: Option<&'a Json>,
    pub required_capabilities: &'a [String],
    pub price: Option<Amount>,
    /// The parent task.
    pub parent_task_id: Option<TaskId>,
    /// Why it was declined.
    pub reason: Option<&'a str>,
    pub created_at: Timestamp,
    pub accepted_at: Option<Timestamp>,
    pub declined_at: Option<Timestamp>,
    /// True if the handoff had already been accepted or declined before this request.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub already_answered: bool,
}

/// The payload of a message of type `task_handoff`.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct HandoffRequest {
    /// One of the sender's tasks. Supplies capability and input if `task` is absent.
    pub task_id: Option<TaskId>,
    pub task: Option<HandoffTask>,
    /// Free-form context for the recipient.
    pub context: Option<Json>,
    required_capabilities: Option<Vec<String>>,
    /// The sender's payment, which stays in escrow until the task ends.
    pub price: Option<Amount>,
    /// A task that the sender is working on. The new task becomes its child.
    pub parent_task_id: Option<TaskId>,
}

/// The task to create for the recipient.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct HandoffTask {
    pub capability: String,
    pub input: Option<Json>,
    pub max_price: Option<Amount>,
}

/// Prefixes the error's field with `payload.`, to match the sender's request.
fn prefix_field_with_payload(refusal: Refusal) -> Refusal {
    let Some(field) = refusal.field.clone() else {
        return refusal;
    };
    refusal.for_field(format!("payload.{field}"))
}

impl HandoffRequest {
    /// Parses the payload of a message that [`crate::messages::message::kinds`] has already
    /// validated.
    pub fn parse(payload: &Json, limits: &Limits) -> Result<Self, Refusal> {
        let request: Self = parse_checked(payload.as_str()).map_err(prefix_field_with_payload)?;
        if request.task.is_none() && request.task_id.is_none() {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "payload",
                "must have either a `task_id` field or a `task` field",
            ));
        }

        check_capabilities(request.required_capabilities(), limits)
            .map_err(|refusal| refusal.for_field("payload.required_capabilities"))?;
        Ok(request)
    }

    #[must_use]
    pub fn required_capabilities(&self) -> &[String] {
        self.required_capabilities.as_deref().unwrap_or_default()
    }

    #[must_use]
    pub fn parent(&self) -> Option<TaskId> {
        self.parent_task_id.or(self.task_id)
    }

    /// Returns the ids of the tasks that the payload refers to, each with the name of its field.
    pub fn referenced_tasks(&self) -> impl Iterator<Item = (&'static str, TaskId)> {
        let references = [
            ("payload.task_id", self.task_id),
            ("payload.parent_task_id", self.parent_task_id),
        ];
        references
            .into_iter()
            .filter_map(|(field, id)| Some((field, id?)))
    }

    /// Checks that the recipient has the capabilities that the handoff needs.
    ///
    /// The recipient must have every capability in `required_capabilities`. If the request has a
    /// `task` field, the recipient must also have that task's capability. This second check is
    /// skipped for a recipient that lists no capabilities at all. If the request copies an existing
    /// task with `task_id`, that task's capability is not checked.
    ///
    /// # Errors
    /// Fails with `capability_mismatch`, which lists the missing capabilities.
    pub fn check_recipient(&self, capabilities: &[String]) -> Result<(), Refusal> {
        let required = self.required_capabilities().iter().map(String::as_str);
        let task_capability = self.task.as_ref().map(|task| task.capability.as_str());
        // Skip a blank capability here. A later check rejects a blank capability as invalid, which
        // is a clearer error than a capability mismatch.
        let task_capability = task_capability.filter(|task_capability| {
            !capabilities.is_empty() && !task_capability.trim().is_empty()
        });
        require_capabilities(capabilities, required.chain(task_capability))
    }

    /// Builds the new task from the `task` field, or else by copying the task that `task_id` refers
    /// to. The copy leaves out the maximum price, so that the recipient does not learn that price.
    pub fn new_task(
        &self,
        recipient: AgentId,
        referenced_task: Option<&Task>,
        limits: &Limits,
    ) -> Result<TaskRequest, Refusal> {
        let content = match (&self.task, referenced_task) {
            (Some(task), _) => task.clone(),
            (None, Some(referenced_task)) => HandoffTask {
                capability: referenced_task.capability.clone(),
                input: Some(referenced_task.input.clone()),
                max_price: None,
            },
            (None, None) => {
                return Err(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "payload",
                    "must have either a `task_id` field or a `task` field",
                ));
            }
        };

        let request = TaskRequest {
            provider_agent_id: Some(recipient),
            capability: content.capability,
            input: content.input,
            max_price: content.max_price,
            price: self.price,
            ..TaskRequest::default()
        };

        let prefix_field = |refusal: Refusal| match refusal.field.clone() {
            Some(field) => refusal.for_field(format!("payload.task.{field}")),
            None => refusal,
        };
        request.check(limits).map_err(prefix_field)?;
        Ok(request)
    }

    /// Builds the pending handoff.
    #[must_use]
    pub fn into_handoff(
        self,
        message: MessageId,
        task: TaskId,
        from: AgentId,
        to: AgentId,
        now: Timestamp,
    ) -> Handoff {
        Handoff {
            message,
            task,
            parent: self.parent(),
            from,
            to,
            required_capabilities: self.required_capabilities.unwrap_or_default(),
            context: self.context,
            price: self.price,
            created_at: now,
            accepted_at: None,
            declined_at: None,
            reason: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::tasks::fixture::TaskBuilder;

    fn at(ms: i64) -> Timestamp {
        Timestamp::from_unix_ms(ms)
    }

    fn agent(n: u8) -> AgentId {
        AgentId::new(at(1), [n; 10])
    }

    fn task(status: TaskStatus, provider: AgentId) -> Task {
        Task {
            status,
            input: serde_json::from_str(r#"{ "a" : 1.0 }"#).unwrap(),
            max_price: Amount::parse("1").ok(),
            ..TaskBuilder::new(TaskId::new(at(1), [7; 10]), agent(1))
                .created_at(at(1))
                .for_provider(provider)
        }
    }

    fn read(payload: &str) -> Result<HandoffRequest, Refusal> {
        HandoffRequest::parse(&serde_json::from_str(payload).unwrap(), &Limits::default())
    }

    fn handoff() -> Handoff {
        let request =
            read(r#"{"task":{"capability":"code"},"price":"2","context":{ "x" : 1e2 }}"#).unwrap();
        let task = TaskId::new(at(1), [7; 10]);
        request.into_handoff(
            MessageId::new(at(1), [1; 10]),
            task,
            agent(1),
            agent(2),
            at(1),
        )
    }

    /// A handoff's state follows its task's, and whether the handoff was accepted.
    #[test]
    fn a_handoff_is_where_its_task_is() {
        use HandoffState::{Accepted, Completed, Declined, Failed, Pending};
        let open = handoff();
        let accepted = Handoff {
            accepted_at: Some(at(2)),
            ..open.clone()
        };

        let declined = Handoff {
            declined_at: Some(at(2)),
            ..open.clone()
        };

        for (status, states) in [
            (TaskStatus::Pending, [Pending, Accepted, Declined]),
            (TaskStatus::InProgress, [Pending, Accepted, Declined]),
            (TaskStatus::Completed, [Completed, Completed, Completed]),
            (TaskStatus::Failed, [Failed, Failed, Declined]),
            (TaskStatus::Cancelled, [Failed, Failed, Declined]),
        ] {
            let of = |handoff: &Handoff| handoff.state(&task(status, agent(2)));
            assert_eq!(
                [of(&open), of(&accepted), of(&declined)],
                states,
                "{status:?}"
            );
            let elsewhere =
                [&open, &accepted].map(|handoff| handoff.state(&task(status, agent(3))));
            assert_eq!(elsewhere, [Failed, Failed], "given to another: {status:?}");
        }
    }

    /// An answer is given once; to say the same again changes nothing.
    #[test]
    fn an_answer_is_given_once() {
        let pending = task(TaskStatus::Pending, agent(2));
        let no = HandoffResponse::decline(Some("busy".into()), &Limits::default()).unwrap();
        let accepted = handoff()
            .with_response(&HandoffResponse::Accept, &pending, at(5))
            .unwrap()
            .unwrap();
        assert_eq!(
            (accepted.accepted_at, accepted.declined_at),
            (Some(at(5)), None)
        );

        assert_eq!(
            accepted.with_response(&HandoffResponse::Accept, &pending, at(6)),
            Ok(None)
        );
        let refusal = accepted.with_response(&no, &pending, at(6)).unwrap_err();
        assert_eq!(
            (refusal.code, refusal.status),
            (ErrorCode::HandoffNotActive, Some("accepted"))
        );

        let declined = handoff()
            .with_response(&no, &pending, at(5))
            .unwrap()
            .unwrap();
        assert_eq!(
            (declined.declined_at, declined.reason.as_deref()),
            (Some(at(5)), Some("busy"))
        );
        assert_eq!(
            declined.with_response(&HandoffResponse::Decline(None), &pending, at(6)),
            Ok(None)
        );

        assert_eq!(
            declined
                .with_response(&HandoffResponse::Accept, &pending, at(6))
                .unwrap_err()
                .status,
            Some("declined")
        );

        let over = task(TaskStatus::Cancelled, agent(2));
        assert_eq!(
            handoff()
                .with_response(&HandoffResponse::Accept, &over, at(6))
                .unwrap_err()
                .status,
            Some("failed")
        );

        assert_eq!(
            accepted.with_response(&HandoffResponse::Accept, &over, at(6)),
            Ok(None),
            "it was said before"
        );
        let long = Some("x".repeat(Limits::default().message_reason_chars_max + 1));
        assert!(HandoffResponse::decline(long, &Limits::default()).is_err());
    }

    /// The context is what was written, byte for byte; the rest is read and checked.
    #[test]
    fn requests_are_read() {
        let id = TaskId::new(at(1), [7; 10]);
        let context = r#"{ "z":1.50,  "a":[1e400,"\u00e9"],"z":2 }"#;
        let request = read(&format!(
            r#"{{"task_id":"{id}","context":{context},"required_capabilities":["a","b","c"],"price":0.5}}"#
        ))
        .unwrap();
        assert_eq!(request.parent(), Some(id));
        assert_eq!(
            request.referenced_tasks().collect::<Vec<_>>(),
            [("payload.task_id", id)]
        );
        let refusal = request.check_recipient(&["b".into()]).unwrap_err();
        assert_eq!(
            refusal.response().as_str(),
            r#"{"reason":"capability_mismatch","missing":["a","c"]}"#
        );
        assert_eq!(
            request.check_recipient(&["C".into(), "b".into(), "A".into()]),
            Ok(())
        );
        let named = task(TaskStatus::InProgress, agent(1));
        let new = request
            .new_task(agent(2), Some(&named), &Limits::default())
            .unwrap();
        assert_eq!(
            (new.capability.as_str(), new.input, new.max_price),
            ("code", Some(named.input), None)
        );
        assert_eq!(
            (new.price, new.provider_agent_id),
            (Amount::parse("0.5").ok(), Some(agent(2)))
        );
        let kept = request.into_handoff(
            MessageId::new(at(1), [1; 10]),
            id,
            agent(1),
            agent(2),
            at(1),
        );
        assert_eq!(kept.context.unwrap().as_str(), context);

        let other = TaskId::new(at(1), [8; 10]);
        let both = read(&format!(
            r#"{{"task_id":"{id}","task":{{"capability":"write","max_price":"9"}},"parent_task_id":"{other}"}}"#
        ))
        .unwrap();
        assert_eq!(
            (both.parent(), both.referenced_tasks().count()),
            (Some(other), 2)
        );
        let refusal = both.check_recipient(&["code".into()]).unwrap_err();
        assert_eq!(
            refusal.response().as_str(),
            r#"{"reason":"capability_mismatch","missing":["write"]}"#
        );
        assert_eq!(both.check_recipient(&["Write".into()]), Ok(()));
        let new = both
            .new_task(
                agent(2),
                Some(&task(TaskStatus::Pending, agent(1))),
                &Limits::default(),
            )
            .unwrap();
        assert_eq!(
            (new.capability.as_str(), new.input, new.max_price),
            ("write", None, Amount::parse("9").ok())
        );

        for (payload, field) in [
            (r#"{"task_id":null,"task":null}"#, "payload"),
            (r#"{"task":{}}"#, "payload.task.capability"),
            (
                r#"{"task":{"capability":"a"},"required_capabilities":["a","a"]}"#,
                "payload.required_capabilities",
            ),
            (
                r#"{"task":{"capability":"a"},"price":"1","price":"2"}"#,
                "payload",
            ),
        ] {
            let refusal = read(payload).unwrap_err();
            assert!(
                refusal
                    .field
                    .as_deref()
                    .is_none_or(|said| said.starts_with(field)),
                "{payload}: {refusal:?}"
            );
        }
        let blank = read(r#"{"task":{"capability":" "}}"#).unwrap();
        let refusal = blank
            .new_task(agent(2), None, &Limits::default())
            .unwrap_err();
        assert_eq!(refusal.field.as_deref(), Some("payload.task.capability"));
    }

    /// As in a hiring, an agent without capabilities takes any task; but it must list those that the sender requires.
    #[test]
    fn who_lists_nothing_may_be_asked_for_anything() {
        let request = read(r#"{"task":{"capability":"write"}}"#).unwrap();
        assert_eq!(request.check_recipient(&[]), Ok(()));
        assert!(request.check_recipient(&["code".into()]).is_err());
        let strict =
            read(r#"{"task":{"capability":"write"},"required_capabilities":["code"]}"#).unwrap();
        let refusal = strict.check_recipient(&[]).unwrap_err();
        assert_eq!(
            refusal.response().as_str(),
            r#"{"reason":"capability_mismatch","missing":["code"]}"#
        );
    }
}
