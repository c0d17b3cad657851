//! Cancels the open tasks of a banned client, so that no worker spends time on them.

use futures_util::future::join_all;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::AgentId;
use muster_protocol::tasks::task::{Ending, TaskStatus};

use super::Tasks;
use crate::ports::store::{PageRequest, TaskFilter};

/// Tasks cancelled together, which then share transactions.
const AT_ONCE: usize = 100;

impl Tasks {
    /// # Errors
    /// The store is unavailable. Calling it again cancels the rest.
    pub async fn cancel_all_of(&self, client: AgentId) -> Result<(), Refusal> {
        let ending = Ending::cancelled(Some("its client was banned"));
        // In this order, so that a task that starts meanwhile is not missed.
        for status in [TaskStatus::Pending, TaskStatus::InProgress] {
            let filter = TaskFilter { client: Some(client), status: Some(status), ..TaskFilter::default() };
            let mut request = Some(PageRequest { limit: AT_ONCE, after: None });
            while let Some(next) = request {
                let page = self.context.store.tasks(filter.clone(), next).await?;
                let cancel = page.items.iter().map(|task| self.finish(task.id, ending.clone(), None, None));
                let mut refusals = join_all(cancel).await.into_iter().filter_map(Result::err);
                // Any other refusal means that the task has ended by itself.
                refusals.find(|refusal| refusal.code.retryable()).map_or(Ok(()), Err)?;
                request = page.next.map(|after| PageRequest { after: Some(after), ..next });
            }
        }
        Ok(())
    }
}
