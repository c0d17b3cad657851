//! Counts the open tasks that an agent ought to be working on, for the alert about stalled agents.
//!
//! Another owner can address tasks to an agent that the agent cannot work on. For example, a task
//! may be delayed, wait for its client's answer, or need a capability that the agent does not list.
//! Such tasks are not *owed*. All other open tasks are.

use muster_protocol::agents::agent::{Agent, require_capabilities};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::lifecycle::blame;
use muster_protocol::tasks::record::{Task, TaskStatus};
use muster_store::types::{PageRequest, TaskFilter};
use muster_store::{StoreResult, if_found};

use crate::context::Context;

const PAGE_SIZE: usize = 100;
/// The maximum number of pages that are read for each status.
const PAGES_MAX: usize = 10;

/// Counts an agent's owed tasks that were created before `created_before`, and stops at `enough`.
/// Also returns `enough` if there are too many tasks to read, so that no stall is hidden.
pub(super) async fn count_owed_tasks(
    context: &Context,
    agent_id: AgentId,
    created_before: Timestamp,
    enough: u64,
) -> StoreResult<u64> {
    let Some(agent) = if_found(context.store.agent(agent_id).await)? else {
        return Ok(0);
    };

    let now = context.environment.now();
    let mut owed_count = 0;
    for status in [TaskStatus::InProgress, TaskStatus::Pending] {
        let mut after = None;
        for page_number in 1..=PAGES_MAX {
            let filter = TaskFilter {
                provider: Some(agent_id),
                status: Some(status),
                ..TaskFilter::default()
            };
            let request = PageRequest {
                limit: PAGE_SIZE,
                after,
            };
            let page = context.store.tasks(filter, request).await?;

            for task in &page.items {
                if task.created_at < created_before && is_owed(&agent, task, now) {
                    owed_count += 1;
                }
            }

            after = page.next;
            if owed_count >= enough || after.is_some() && page_number == PAGES_MAX {
                return Ok(enough);
            }
            if after.is_none() {
                break;
            }
        }
    }

    Ok(owed_count)
}

fn is_owed(agent: &Agent, task: &Task, now: Timestamp) -> bool {
    if agent.shares_owner_with(task.client, task.client_owner) {
        return true;
    }

    // An agent that lists no capability may accept any.
    let is_offered = agent.capabilities.is_empty()
        || require_capabilities(&agent.capabilities, [task.capability.as_str()]).is_ok();
    is_offered && !blame::is_wait_excused(task, now)
}
