//! Warns a task that sends a message which no handler of the recipient will receive. Such a message
//! waits in the mailbox until it expires, and its sender would notice only then.

use muster_protocol::agents::handlers::Handlers;
use muster_protocol::messages::message::{MessageRequest, kinds};
use muster_protocol::tasks::record::warnings::TaskWarning;
use muster_protocol::tasks::record::{Side, Task};

use super::MessageService;
use crate::agents::addresses::AgentAddress;
use crate::streams::queued::WorkClaims;

/// Returns whether an agent receives its messages through handlers, but has none for this type. An
/// agent without any message handler may simply read its mailbox later.
fn lacks_handler(handlers: &Handlers, kind: &str) -> bool {
    if kinds::is_handled_by_server(kind) || handlers.for_message(kind).is_some() {
        return false;
    }

    // The handlers `on:vote` and `on:offer` look like message handlers, but get no messages.
    handlers.message_types().next().is_some() || handlers.has_trigger(&format!("on:{kind}"))
}

impl MessageService {
    /// Gives the sending task the warning `message_unhandled` if nothing will receive its message.
    /// A failure is only logged, because the message matters more than its warning.
    pub(super) async fn warn_if_unhandled(
        &self,
        task: &Task,
        sender: &AgentAddress,
        recipient: &AgentAddress,
        request: &MessageRequest,
    ) {
        let to = request.to_agent_id;
        let side = Side {
            agent: task.provider,
            owner: sender.owner,
        };
        // Only those who can see an agent may learn which handlers it has.
        if !lacks_handler(&recipient.handlers, &request.kind)
            || !recipient.is_visible_to(to, &side.viewer())
            || self.notifier.is_subscribed(to)
        {
            return;
        }

        let message = format!(
            "The task has sent a message of the type '{}' to the agent {to}, which had no handler for \
             that type and was not reading its mailbox.",
            request.kind
        );
        let remedy = "Check the type's spelling, or give the recipient a handler for it. The message waits \
            for one until it expires. Messages never start the handlers `vote` and `offer`.";
        let now = self.context.environment.now();
        let warning =
            TaskWarning::from_server("message_unhandled", message, remedy, now).private_to(side);

        // A task that sends many such messages must not cause a queue transaction for each.
        if !warning.fits_beside(&task.queue.warnings) {
            return;
        }
        if let Err(refusal) = self.handoffs.queues.calls.warn(task.id, warning).await {
            tracing::warn!(%refusal, task = %task.id, "cannot warn a task that its message has no handler");
        }
    }
}
