//! The queue of bytes that are waiting to be written to one connection.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes};

/// The initial capacity of the tail buffer. This is enough for the replies to the messages of a
/// typical socket read, so the buffer rarely has to grow.
const TAIL_BYTES: usize = 1_024;

/// A list of shared frames, followed by a tail buffer into which small frames are encoded directly.
#[derive(Default)]
pub(super) struct OutboundQueue {
    frames: VecDeque<Bytes>,
    tail: Vec<u8>,
    bytes: usize,
    /// The number of bytes from the front of the queue to the end of the last snapshot. A snapshot
    /// is a large write that does not count against the queue's limit.
    snapshot_bytes: usize,
}

impl OutboundQueue {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of bytes that were queued after the last snapshot.
    pub fn backlog(&self) -> usize {
        self.bytes - self.snapshot_bytes
    }

    /// Marks the current end of the queue as the end of a snapshot.
    pub fn end_snapshot(&mut self) {
        self.snapshot_bytes = self.bytes;
    }

    pub fn push(&mut self, frames: Bytes) {
        self.seal_tail();
        self.bytes += frames.len();
        self.frames.push_back(frames);
    }

    /// Puts frames that the kernel did not accept back at the front of the queue.
    pub fn push_front(&mut self, frames: Bytes) {
        self.bytes += frames.len();
        if self.snapshot_bytes > 0 {
            self.snapshot_bytes += frames.len();
        }
        self.frames.push_front(frames);
    }

    /// Appends whatever `encode` appends to its argument.
    pub fn encode(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        if self.tail.capacity() == 0 {
            self.tail.reserve(TAIL_BYTES);
        }
        let before = self.tail.len();
        encode(&mut self.tail);
        self.bytes += self.tail.len() - before;
    }

    /// Moves the contents of the tail buffer to the list of frames.
    fn seal_tail(&mut self) {
        if !self.tail.is_empty() {
            // Shrink the buffer to fit. Spare capacity would use memory that the queue's limit does
            // not count.
            self.frames
                .push_back(std::mem::take(&mut self.tail).into_boxed_slice().into());
        }
    }

    /// Points `slices` at the first buffers in the queue, and returns how many slices it filled.
    pub fn front<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let parts = self
            .frames
            .iter()
            .map(|frames| &**frames)
            .chain(Some(&*self.tail));

        let mut filled = 0;
        for (slice, part) in slices.iter_mut().zip(parts.filter(|part| !part.is_empty())) {
            *slice = IoSlice::new(part);
            filled += 1;
        }
        filled
    }

    /// Removes bytes from the front.
    pub fn advance(&mut self, mut written: usize) {
        self.bytes -= written;
        self.snapshot_bytes = self.snapshot_bytes.saturating_sub(written);
        if self.bytes == 0 {
            self.frames.clear();
            self.tail.clear();
            return;
        }

        self.seal_tail();
        while let Some(front) = self.frames.front_mut() {
            if written < front.len() {
                front.advance(written);
                return;
            }
            written -= front.len();
            self.frames.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn bytes_leave_in_the_order_they_came(steps in prop::collection::vec((0..3_u8, 1..40_usize), 0..200)) {
            let (mut queue, mut model) = (OutboundQueue::default(), Vec::new());
            for (number, (step, bytes)) in (0..=u8::MAX).zip(steps) {
                let part = vec![number; bytes];
                match step {
                    0 => queue.push(part.clone().into()),
                    1 => queue.encode(|out| out.extend_from_slice(&part)),
                    _ => queue.advance(model.drain(..bytes.min(model.len())).count()),
                }
                if step < 2 {
                    model.extend(part);
                }
                let mut slices = [IoSlice::new(&[]); 201];
                let filled = queue.front(&mut slices);
                let front: Vec<u8> = slices[..filled].iter().flat_map(|slice| slice.to_vec()).collect();
                prop_assert_eq!(&front, &model);
                prop_assert_eq!(queue.bytes(), model.len());
            }
        }
    }
}
