//! Lists and checks the targets to which the client of a protocol endpoint may send tasks. A target
//! is a capability or a specific agent.

use muster_protocol::agents::agent::check_capabilities;
use muster_protocol::agents::capability::normalized;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::request::TurnRequest;
use muster_protocol::doors::target::Target;
use muster_protocol::tasks::record::TaskRequest;
use muster_protocol::tasks::record::terms::QueueRecord;

use super::Conversations;
use crate::ports::store::CapabilitySearch;
use crate::tasks::access::Sender;

const LISTED_MAX: usize = 1_000;

impl Sender<'_> {
    /// Builds the request for a task to this target. Fails with `forbidden` if the sender may not
    /// use the target.
    pub fn task_for(self, target: &Target) -> Result<TaskRequest, Refusal> {
        let request = target.address(TurnRequest::default());
        let Self::EndUser(user) = self else {
            return Ok(request.task());
        };
        let task = user.task(&request)?;
        user.check_target(&task).map(|()| task)
    }

    /// Returns the query for the capabilities that are available to the sender, or `None` if no
    /// worker could take the sender's queued tasks.
    pub(super) fn search(self) -> Option<CapabilitySearch> {
        let task_request = match self {
            Self::Agent(_) => TaskRequest::default(),
            Self::EndUser(user) => user.task(&TurnRequest::default()).ok()?,
        };
        let client = self.agent();
        let record =
            QueueRecord::requested(&task_request, client.owner, Timestamp::default()).ok()??;
        Some(CapabilitySearch {
            client: client.id,
            audience: record.terms.audience,
            only: None,
            limit: LISTED_MAX,
        })
    }
}

impl Conversations {
    /// Fails with `not_found` unless a registered agent could run a task for the target. Without
    /// this check, a task with a misspelt target would wait for days.
    pub async fn require_target(&self, sender: Sender<'_>, target: &Target) -> Result<(), Refusal> {
        sender.task_for(target)?;
        let capability = match target {
            Target::Agent(agent) => {
                return self
                    .admission
                    .provider(sender.agent(), *agent)
                    .await
                    .map(drop);
            }
            Target::Capability(capability) => capability,
        };

        let is_valid =
            check_capabilities(std::slice::from_ref(capability), &self.context.limits).is_ok();
        if is_valid && let Some(search) = sender.search() {
            let search = CapabilitySearch {
                only: Some(normalized(capability)),
                limit: 1,
                ..search
            };
            if !self.store().served_capabilities(search).await?.is_empty() {
                return Ok(());
            }
        }

        let message = "none of your other agents has this capability. Check the spelling, or start a worker \
            that handles the capability";
        Err(Refusal::saying(ErrorCode::NotFound, message))
    }

    /// Lists the capabilities that agents offer to the sender. For an end user, also lists the
    /// agents that the app's settings allow.
    pub async fn targets(&self, sender: Sender<'_>) -> Result<Vec<String>, Refusal> {
        let mut targets = match sender.search() {
            Some(search) => self.store().served_capabilities(search).await?,
            None => Vec::new(),
        };
        if let Sender::EndUser(user) = sender {
            targets.extend(
                user.settings
                    .targets
                    .iter()
                    .filter(|target| matches!(Target::of(target), Target::Agent(_)))
                    .cloned(),
            );
        }

        targets.retain(|target| sender.task_for(&Target::of(target)).is_ok());
        Ok(targets)
    }
}
