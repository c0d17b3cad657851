//! Lists and checks the targets to which the client of a protocol endpoint may send tasks. A target
//! is a capability or a specific agent.

use muster_protocol::agents::agent::check_capabilities;
use muster_protocol::agents::capability::normalized;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::request::TurnRequest;
use muster_protocol::protocol_endpoints::target::TaskTarget;
use muster_protocol::tasks::record::TaskRequest;
use muster_protocol::tasks::record::queue_record::QueueRecord;
use muster_store::types::CapabilitySearch;

use super::Conversations;
use crate::tasks::access::TurnSender;

const TARGETS_MAX: usize = 1_000;

impl TurnSender<'_> {
    /// Builds the request for a task to this target. Fails with `forbidden` if the sender may not
    /// use the target.
    pub fn task_request_for(self, target: &TaskTarget) -> Result<TaskRequest, Refusal> {
        let request = target.apply_to(TurnRequest::default());
        let Self::EndUser(user) = self else {
            return Ok(request.task());
        };
        let task = user.task_request(&request)?;
        user.check_target(&task).map(|()| task)
    }

    /// Builds a store query that finds the capabilities to which this sender can send tasks.
    /// Returns `None` if no worker could run a task from this sender.
    pub(super) fn capability_search(self) -> Option<CapabilitySearch> {
        let task_request = match self {
            Self::Agent(_) => TaskRequest::default(),
            Self::EndUser(user) => user.task_request(&TurnRequest::default()).ok()?,
        };
        let client = self.agent();
        let record =
            QueueRecord::from_request(&task_request, client.owner, Timestamp::default()).ok()?;
        Some(CapabilitySearch {
            client: client.id,
            audience: record.options.audience,
            only_capability: None,
            limit: TARGETS_MAX,
        })
    }
}

impl Conversations {
    /// Fails with `not_found` unless a registered agent could run a task for the target. Without
    /// this check, a task with a misspelt target would wait for days.
    pub async fn require_target(
        &self,
        sender: TurnSender<'_>,
        target: &TaskTarget,
    ) -> Result<(), Refusal> {
        sender.task_request_for(target)?;
        let capability = match target {
            TaskTarget::Agent(agent) => {
                return self
                    .admission
                    .load_provider(sender.agent(), *agent)
                    .await
                    .map(drop);
            }
            TaskTarget::Capability(capability) => capability,
        };

        let is_valid =
            check_capabilities(std::slice::from_ref(capability), &self.context.limits).is_ok();
        if is_valid && let Some(search) = sender.capability_search() {
            let search = CapabilitySearch {
                only_capability: Some(normalized(capability)),
                limit: 1,
                ..search
            };
            if !self.store().served_capabilities(search).await?.is_empty() {
                return Ok(());
            }
        }

        let message = "none of your agents has this capability. Check the spelling, or start a worker \
            that handles the capability";
        Err(Refusal::with_message(ErrorCode::NotFound, message))
    }

    /// Lists the capabilities to which the sender can send tasks. For an end user, also lists the
    /// agents that the app's settings allow as targets.
    pub async fn targets(&self, sender: TurnSender<'_>) -> Result<Vec<String>, Refusal> {
        let mut targets = match sender.capability_search() {
            Some(search) => self.store().served_capabilities(search).await?,
            None => Vec::new(),
        };
        if let TurnSender::EndUser(user) = sender {
            targets.extend(
                user.settings
                    .targets
                    .iter()
                    .filter(|target| matches!(TaskTarget::parse(target), TaskTarget::Agent(_)))
                    .cloned(),
            );
        }

        targets.retain(|target| sender.task_request_for(&TaskTarget::parse(target)).is_ok());
        Ok(targets)
    }
}
