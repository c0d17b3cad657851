//! Buffers the frames that an instance's code has sent, so that they are applied in order. When a
//! frame changes the state or the database, the frames after it wait until the store has committed
//! that change. Clients therefore never see anything that a crash could undo. Changes that arrive
//! during a transaction are written together in the next one.

use std::collections::VecDeque;

use crate::hosted::PAGE_BYTES;
use crate::hosted::client::LARGE_STATE_BYTES;
use crate::hosted::frame::{HostRequest, InstanceFrame};
use crate::hosted::storage::{DatabasePages, InstanceChange};

#[derive(Debug, Default)]
pub(super) struct UnappliedFrames {
    /// Each frame with its size in bytes.
    frames: VecDeque<(InstanceFrame, usize)>,
    bytes: usize,
    /// The number of frames whose changes are being written to the store right now. These frames
    /// are at the front of `frames`.
    saving: usize,
    /// How many frames at the front of `frames` have had their changes committed, and can be
    /// applied.
    saved: usize,
    /// The pages received so far of a database change that spans several frames.
    partial_change: DatabasePages,
}

impl UnappliedFrames {
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub fn front(&self) -> Option<&InstanceFrame> {
        self.frames.front().map(|(frame, _)| frame)
    }

    /// Returns whether the first frame needs a store operation before it can be applied.
    pub fn is_waiting_for_store(&self) -> bool {
        let needs_store = matches!(
            self.front(),
            Some(
                InstanceFrame::State { .. }
                    | InstanceFrame::Pages { .. }
                    | InstanceFrame::Request(_, HostRequest::Store(_))
            )
        );
        needs_store && self.saved == 0
    }

    pub fn push(&mut self, mut frame: InstanceFrame, bytes: usize) {
        let mut bytes = bytes + size_of::<InstanceFrame>();
        if let InstanceFrame::Pages { pages, more } = &mut frame {
            self.partial_change.merge(std::mem::take(pages));
            if *more {
                return;
            }
            *pages = std::mem::take(&mut self.partial_change);
            bytes = bytes.max(pages.put.len() * PAGE_BYTES);
        }

        // `from: None` means that the agent's code set this state. Such a state is sent to every
        // client, so an older state that is still buffered may be skipped.
        if matches!(frame, InstanceFrame::State { from: None, .. }) {
            self.drop_superseded_state();
        }

        self.bytes += bytes;
        self.frames.push_back((frame, bytes));
    }

    /// Drops the last frame if it is a large state that is not yet part of a transaction. This is
    /// safe because the caller is about to add a newer state, which goes to all clients.
    fn drop_superseded_state(&mut self) {
        let is_large_state = |(frame, bytes): &mut (InstanceFrame, usize)| {
            matches!(frame, InstanceFrame::State { .. }) && *bytes > LARGE_STATE_BYTES
        };
        if self.frames.len() > self.saving + self.saved
            && let Some((_, bytes)) = self.frames.pop_back_if(is_large_state)
        {
            self.bytes -= bytes;
        }
    }

    pub fn pop(&mut self) -> Option<InstanceFrame> {
        let (frame, bytes) = self.frames.pop_front()?;
        self.bytes -= bytes;
        self.saved = self.saved.saturating_sub(1);
        if self.frames.is_empty() {
            // This frees the buffer, so that an idle instance stays small.
            self.frames = VecDeque::new();
        }
        Some(frame)
    }

    /// Combines the buffered changes of the state and the database, so that one transaction can
    /// write them. Stops at the first frame that is a store command or that ends the run.
    pub fn begin_save(&mut self) -> InstanceChange {
        let mut change = InstanceChange::default();
        for (frame, _) in &mut self.frames {
            match frame {
                InstanceFrame::State { value, .. } => change.state = Some(value.clone()),
                InstanceFrame::Pages { pages, .. } => change
                    .pages
                    .get_or_insert_default()
                    .merge(std::mem::take(pages)),
                InstanceFrame::Request(_, HostRequest::Store(_)) | InstanceFrame::Stopped => break,
                _ => {}
            }
            self.saving += 1;
        }

        change
    }

    pub fn finish_save(&mut self) {
        self.saved = std::mem::take(&mut self.saving);
    }
}
