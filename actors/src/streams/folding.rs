//! Reads complete streams from the store, for two purposes:
//!
//! * To *fold* a stream, which combines its chunks into complete parts.
//! * To resend text after a restart of the stream. A restart discards only unfinished output, but
//!   simple readers discard everything, and need the surviving text again.
//!
//! `keep_seq` is the seq of the last chunk that survives a restart.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::limit;
use muster_protocol::streams::chunk::{Chunk, ChunkHeader};
use muster_protocol::streams::fold::{CommittedText, PartFolder};
use muster_protocol::streams::part::{PartKind, StreamPart};
use muster_protocol::streams::summary::StreamSummary;
use muster_protocol::tasks::record::Task;
use muster_store::StoreResult;

use super::StreamService;
use super::registry::StreamRegistry;

impl StreamRegistry {
    /// Visits the stored chunks with `after < seq <= upto`, a few in memory at a time.
    pub async fn visit_stored_chunks(
        &self,
        task: TaskId,
        mut after: u64,
        upto: u64,
        mut visit: impl FnMut(&Chunk) + Send,
    ) -> StoreResult<()> {
        while after < upto {
            let chunks = self
                .context
                .store
                .read_chunks(task, after, upto, self.context.limits.stream_read_bytes_max)
                .await?;
            chunks.iter().for_each(&mut visit);
            after = chunks.last().map_or(upto, |last| last.seq);
        }
        Ok(())
    }

    /// Prepares chunks for a reader that does not understand typed parts. When the stream restarts,
    /// such a reader discards all its text, even the text that should survive. This function
    /// therefore inserts the surviving text into the chunk that announces the restart.
    ///
    /// Only one restart is handled at a time. If there is a second restart, `chunks` is truncated
    /// just before it, and the next read continues from there.
    pub async fn insert_surviving_text(
        &self,
        task: TaskId,
        chunks: &mut Vec<(u64, Json)>,
    ) -> StoreResult<()> {
        let mut restarts = chunks
            .iter()
            .enumerate()
            .filter_map(|(index, (_, body))| Some((index, ChunkHeader::parse(body).keep_seq()?)));
        let Some((index, keep_seq)) = restarts.next() else {
            return Ok(());
        };

        let end = restarts.next().map_or(chunks.len(), |(second, _)| second);
        let mut surviving_text = CommittedText::default();
        let mut has_loss = false;
        let add = |chunk: &Chunk| {
            has_loss |= Chunk::is_lost(&chunk.body);
            surviving_text.add(chunk);
        };
        self.visit_stored_chunks(task, 0, keep_seq, add).await?;
        chunks.truncate(end);

        let (seq, body) = &mut chunks[index];
        *body = if has_loss {
            Chunk::lost(*seq).body
        } else {
            surviving_text.prepend_to(body)
        };
        Ok(())
    }
}

fn is_lost_chunk_marker(part: &StreamPart) -> bool {
    part.kind == PartKind::Data
        && part
            .string("name")
            .is_some_and(|name| name == ErrorCode::ChunksLost.reason())
}

impl StreamService {
    /// Folds all stored chunks of a task's stream. The returned flag is false if the result is
    /// incomplete because chunks were deleted before they could be read.
    pub(crate) async fn fold(
        &self,
        task: &Task,
        mut fold: PartFolder,
    ) -> Result<(PartFolder, bool), Refusal> {
        // First wait until the stream contains the entries that the server itself adds, such as the
        // task's questions.
        self.wait_for_server_parts(task).await?;
        let limit = limit!(self.registry.context.limits, turn_output_bytes_max);
        let last_seq = self
            .registry
            .context
            .store
            .stream_head(task.id, 0, 0)
            .await?
            .last_seq;

        let mut summary = StreamSummary::default();
        // The size of a conversation turn's output is limited when it is written. Other tasks must
        // be checked here.
        let is_too_large = |summary: &StreamSummary| {
            task.conversation_if_turn().is_none() && summary.output_bytes > limit.value
        };
        let add = |chunk: &Chunk| {
            summary.add(chunk);
            if !is_too_large(&summary) {
                fold.add(chunk);
            }
        };

        self.registry
            .visit_stored_chunks(task.id, 0, last_seq, add)
            .await?;
        if is_too_large(&summary) {
            return Err(limit.refusal(ErrorCode::StreamTooLarge));
        }

        // Lost chunks are normally an error, with two exceptions. A conversation turn shows the
        // loss as a part, because an error would make the whole conversation unusable. And if the
        // task has not ended, a restart may still discard the lost chunks.
        if task.conversation_if_turn().is_none()
            && task.status.is_final()
            && fold.parts().iter().any(is_lost_chunk_marker)
        {
            return Err(ErrorCode::ChunksLost.into());
        }
        Ok((fold, summary.last_seq == last_seq))
    }
}
