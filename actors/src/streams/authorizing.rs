//! Checks who may read a task's stream. A reader of a task may also read the streams of the task's
//! descendants. Another owner's child is the exception, unless its parent's stream *announces* the
//! child in a `task` part.

use muster_protocol::agents::account::Principal;
use muster_protocol::agents::audience::Viewer;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::join_rules::ReaderIdentity;
use muster_protocol::tasks::access as policy;
use muster_protocol::tasks::record::TaskParties;

use super::StreamService;

impl StreamService {
    /// Checks that a principal may read a task's stream, and returns the identity to read it with.
    /// Fails with `not_found` if the task does not exist or the principal may not read it.
    pub async fn authorize(
        &self,
        reader: &Principal,
        task: TaskId,
    ) -> Result<ReaderIdentity, Refusal> {
        let identity = ReaderIdentity::from(reader);
        let parties = self.parties(task).await?.ok_or(ErrorCode::NotFound)?;
        if identity.may_read_stream(&parties) {
            return Ok(identity);
        }
        if parties.parent.is_none() {
            return Err(ErrorCode::NotFound.into());
        }

        let viewer = self.registry.context.viewer_of(reader).await?;
        let is_readable = |ancestor: &TaskParties| identity.may_read_stream(ancestor);
        Box::pin(self.authorize_below(task, &viewer, &is_readable)).await
    }

    /// Checks that the viewer may follow the tree down to `task`, from the nearest task whose stream
    /// `is_readable`.
    pub(crate) async fn authorize_below(
        &self,
        task: TaskId,
        viewer: &Viewer,
        is_readable: &(dyn Fn(&TaskParties) -> bool + Sync),
    ) -> Result<ReaderIdentity, Refusal> {
        let mut child_id = task;
        let mut child = self.parties(task).await?.ok_or(ErrorCode::NotFound)?;
        let is_outsider = !child.client_side().trusts(viewer);
        let mut needed_announcements = Vec::new();
        while !is_readable(&child) {
            let parent_id = child.parent.ok_or(ErrorCode::NotFound)?;
            let parent = self.parties(parent_id).await?.ok_or(ErrorCode::NotFound)?;
            if !policy::may_follow_unannounced(viewer, &child) {
                needed_announcements.push((parent_id, child_id));
            }
            child_id = parent_id;
            child = parent;
        }

        // The search goes from the top down, so it reads only streams that the viewer may read.
        for (parent_id, child_id) in needed_announcements.into_iter().rev() {
            if !self.has_announced(parent_id, child_id).await? {
                return Err(ErrorCode::NotFound.into());
            }
        }

        // Later reads check the identity only against this task, in which the viewer has no part.
        Ok(if is_outsider {
            ReaderIdentity::OUTSIDER
        } else {
            ReaderIdentity::GRANTED
        })
    }

    /// Searches the parent's stream as its readers get it, which may be ahead of the store. The search
    /// costs no more than reading that stream, which the viewer may do anyway.
    async fn has_announced(&self, parent: TaskId, child: TaskId) -> Result<bool, Refusal> {
        let bytes_max = self.registry.context.limits.stream_read_bytes_max;
        let mut page = self.read(parent, Some(0), bytes_max).await?;

        // Later chunks are ignored, so that a busy stream cannot keep the search going.
        let end_seq = page.last_seq;
        loop {
            if page
                .chunks
                .iter()
                .any(|(_, body)| policy::announces(body, child))
            {
                return Ok(true);
            }
            let after = match page.chunks.last() {
                Some((seq, _)) if *seq < end_seq => *seq,
                _ => return Ok(false),
            };
            page = self.read(parent, Some(after), bytes_max).await?;
        }
    }
}
