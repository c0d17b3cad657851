//! Decides which waits end because their other side is gone.
//!
//! A *departure* is the ban or the erasure of an agent, or the removal of one of its capabilities
//! or handlers. A removal is always a request that names what it removes. A new list of capabilities
//! proves nothing, and neither does the set of connected workers, because the worker with the missing
//! handler may only be restarting.
//!
//! An *order* is a task that is addressed to one agent, its provider. An owner can see why its own
//! agent has stopped, and can give an order to another agent, so orders within one owner stay open.
//! For the same reason, a removed handler ends no negotiation or vote within one owner.

use crate::agents::agent::{Agent, AgentStatus};
use crate::agents::audience::Viewer;
use crate::agents::capability::is_same;
use crate::agents::handlers::{ON_OFFER, ON_OFFER_FOR, ON_VOTE};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::time::Timestamp;
use crate::money::negotiation::Negotiation;
use crate::tasks::agreements::agreed_capability;
use crate::tasks::record::queue_record::QueueAudience;
use crate::tasks::record::{Task, TaskOutcome};

/// The reasons with which the server rejects a negotiation on behalf of a departed agent.
pub const BANNED_REASON: &str = "the other agent was banned";
pub const ERASED_REASON: &str = "the other agent was deleted";
pub const HANDLER_REMOVED_REASON: &str = "the seller has removed its handler";
/// The `reason` in the error of a task that was cancelled because its handler was removed.
pub const HANDLER_REMOVED: &str = "handler_removed";

const RECHECK_MS_MIN: i64 = 5_000;
/// A departure is no longer checked once it is this old, which is far beyond the timeout of any
/// request or transaction.
const RECHECK_AGE_MS_MAX: i64 = 600_000;

/// Returns when to look again for the waits on a departed agent, if at all. A request that was
/// admitted just before the departure can store its order just after a check.
#[must_use]
pub fn next_check(departed_at: Timestamp, now: Timestamp) -> Option<Timestamp> {
    let age_ms = now.ms_since(departed_at);
    (age_ms < RECHECK_AGE_MS_MAX).then(|| now.plus_ms((3 * age_ms).max(RECHECK_MS_MIN)))
}

/// Checks that a client may start an order or a negotiation for this capability. `field` is the
/// request's field that the error names.
///
/// # Errors
/// Fails with `capability_mismatch` if another owner's provider has unregistered the capability.
pub fn require_not_removed(
    provider: &Agent,
    capability: &str,
    client: &Viewer,
    field: &'static str,
) -> Result<(), Refusal> {
    let is_own_client = client
        .agent
        .is_some_and(|id| provider.shares_owner_with(id, client.owner));
    if is_own_client || !provider.has_removed(capability) {
        return Ok(());
    }

    let message = "the agent has removed its handler for this capability. Choose another agent";
    Err(
        Refusal::field(ErrorCode::CapabilityMismatch, field, message)
            .with_detail("missing", &[capability]),
    )
}

/// Returns how to end an open task of `provider`, if it is an order that the provider has left. A
/// task from a shared queue is not an order, because another agent can claim it.
#[must_use]
pub fn order_outcome(provider: &Agent, task: &Task) -> Option<TaskOutcome> {
    let is_order = task.queue.options.policy.has_named_provider;
    if !is_order || provider.shares_owner_with(task.client, task.client_owner) {
        return None;
    }

    if provider.status == AgentStatus::Banned {
        let message = "its provider was banned";
        return Some(TaskOutcome::cancelled_because("provider_banned", message));
    }
    if provider.has_removed(&task.capability) {
        let message = "its provider has removed the handler for this capability";
        return Some(TaskOutcome::cancelled_because(HANDLER_REMOVED, message));
    }
    None
}

/// Returns whether a task stays open when its client is banned. A cleanup does if the other agents of
/// the client's owner may run it, because it releases or reverses what the banned agent has left.
#[must_use]
pub fn outlives_banned_client(task: &Task) -> bool {
    task.cleanup().is_some() && matches!(task.queue.options.audience, QueueAudience::Owner(_))
}

/// Returns how to end an open task that `agent` has submitted, if the task was created for a
/// message, offer or vote whose handler no longer exists.
#[must_use]
pub fn handler_task_outcome(agent: &Agent, task: &Task) -> Option<TaskOutcome> {
    let has_lost_handler =
        task.trigger().is_some() && !agent.handlers.has_trigger(&task.capability);
    has_lost_handler
        .then(|| TaskOutcome::cancelled_because(HANDLER_REMOVED, "its handler was removed"))
}

/// Returns whether `seller` has removed the capability that a negotiation is about, or the handler
/// that was answering it.
#[must_use]
pub fn has_left_negotiation(seller: &Agent, negotiation: &Negotiation) -> bool {
    if negotiation.provider.agent != seller.id {
        return false;
    }

    let capability = agreed_capability(&negotiation.terms);
    let capability = capability.as_deref();
    if capability.is_some_and(|capability| seller.has_removed(capability)) {
        return true;
    }

    // Earlier removals do not count, because an agent can answer offers without a handler, and can
    // sell a capability that it does not list.
    let removed_names: Vec<&str> = seller
        .removed_handlers
        .since(negotiation.created_at)
        .collect();
    if capability.is_none() && seller.capabilities.is_empty() && !removed_names.is_empty() {
        return true;
    }

    let answered_these_offers = |name: &&str| match name.strip_prefix(ON_OFFER_FOR) {
        Some(handled) => capability.is_none_or(|capability| is_same(capability, handled)),
        None => *name == ON_OFFER,
    };
    removed_names.iter().any(answered_these_offers)
        && seller.handlers.for_offer(capability).is_none()
}

/// Returns whether a vote that `opener` has opened should stop waiting for `member`.
#[must_use]
pub fn has_left_vote(member: &Agent, opener: &Agent) -> bool {
    member.status == AgentStatus::Banned
        || member.has_removed(ON_VOTE) && !member.shares_owner_with(opener.id, opener.owner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_departure_is_checked_again_at_growing_intervals_and_then_forgotten() {
        let departed_at = Timestamp::from_unix_ms(0);
        let checks = std::iter::successors(Some(departed_at), |now| next_check(departed_at, *now));
        let seconds: Vec<i64> = checks.map(|at| at.unix_ms() / 1_000).collect();
        assert_eq!(seconds, [0, 5, 20, 80, 320, 1_280]);
    }
}
