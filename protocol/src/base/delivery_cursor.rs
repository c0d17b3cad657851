//! One reader's position in a stored sequence of items, such as a channel's messages or a task's
//! chunks. The items have consecutive sequence numbers (seqs), starting from 1.
//!
//! A reader that keeps up is sent each item *live*, as the item is published. A reader falls behind
//! if a publication is lost or its connection is full, and then catches up from the store. In both
//! cases, the cursor decides what to send next, so the reader gets each item once and in order.
//!
//! The cursor records what was *sent*. Sending does not prove that the reader has an item. So a
//! position may be saved for a later connection only after the reader has confirmed that the item
//! arrived.

/// The seqs that are greater than `after`, and at most `up_to`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SeqRange {
    pub after: u64,
    pub up_to: u64,
}

/// What to do with an item that has just been published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LiveDelivery {
    /// The reader was already sent this item.
    Skip,
    /// The item is the next one. Send it, and call [`DeliveryCursor::record_sent`] on success.
    Send,
    /// Earlier items are unsent, so the reader must catch up from the store.
    CatchUp,
}

/// How a page that was read from the store relates to the cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageFit {
    /// The page continues at the cursor, and lacks nothing. It ends at this seq.
    Complete(u64),
    /// The store no longer has some of the items up to this seq. Sending the page skips them.
    Incomplete(u64),
    /// The cursor has moved during the read, so the page must not be sent.
    Outdated,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryCursor {
    /// The last seq that was sent or skipped.
    last_sent: u64,
    /// The newest seq that is known to exist. It is never less than `last_sent`.
    last_known: u64,
}

impl DeliveryCursor {
    /// Creates the cursor of a reader that has yet to be sent the items in `unsent`.
    #[must_use]
    pub fn new(unsent: SeqRange) -> Self {
        Self {
            last_sent: unsent.after,
            last_known: unsent.up_to.max(unsent.after),
        }
    }

    #[must_use]
    pub const fn last_sent(&self) -> u64 {
        self.last_sent
    }

    /// Returns the range to read from the store, or `None` if the reader has caught up.
    #[must_use]
    pub fn unsent(&self) -> Option<SeqRange> {
        (self.last_sent < self.last_known).then_some(SeqRange {
            after: self.last_sent,
            up_to: self.last_known,
        })
    }

    /// Records that the store has the items up to `seq`.
    pub fn record_stored(&mut self, seq: u64) {
        self.last_known = self.last_known.max(seq);
    }

    /// Records that the items up to `seq` were sent or skipped.
    pub fn record_sent(&mut self, seq: u64) {
        self.record_stored(seq);
        self.last_sent = self.last_sent.max(seq);
    }

    /// Records a published item, and decides what to do with it.
    pub fn on_published(&mut self, seq: u64) -> LiveDelivery {
        self.record_stored(seq);
        if seq <= self.last_sent {
            LiveDelivery::Skip
        } else if seq - 1 == self.last_sent {
            LiveDelivery::Send
        } else {
            LiveDelivery::CatchUp
        }
    }

    /// Checks the result of reading `range` from the store. `seqs` are those of the page's items,
    /// in order. A page may end before the range does, but it is empty only if the store has no
    /// item of the range.
    #[must_use]
    pub fn check_page(&self, range: SeqRange, seqs: &[u64]) -> PageFit {
        if range.after != self.last_sent {
            return PageFit::Outdated;
        }

        let last_seq = seqs.last().copied().unwrap_or(range.up_to);
        if range.after + seqs.len() as u64 == last_seq {
            PageFit::Complete(last_seq)
        } else {
            PageFit::Incomplete(last_seq)
        }
    }

    /// Makes the reader receive the items after `seq`, even if some of them were already sent.
    pub fn rewind(&mut self, seq: u64) {
        self.last_sent = self.last_sent.min(seq);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Copy, Debug)]
    enum Step {
        /// Stores an item, without announcing it.
        Store,
        /// Announces the item that is this far before the newest. Announcements can therefore be
        /// lost, repeated and reordered.
        Announce {
            age: u64,
            is_full: bool,
        },
        BeginRead {
            page_size: usize,
        },
        FinishRead,
        Rewind {
            distance: u64,
        },
        ExpireOldest,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            6 => Just(Step::Store),
            6 => (0..3_u64, any::<bool>()).prop_map(|(age, is_full)| Step::Announce { age, is_full }),
            3 => (1..4_usize).prop_map(|page_size| Step::BeginRead { page_size }),
            3 => Just(Step::FinishRead),
            1 => (0..5_u64).prop_map(|distance| Step::Rewind { distance }),
            1 => Just(Step::ExpireOldest),
        ];
        prop::collection::vec(step, 0..120)
    }

    /// A store, a cursor and a reader.
    #[derive(Default)]
    struct Simulation {
        newest: u64,
        last_expired: u64,
        cursor: DeliveryCursor,
        running_read: Option<(SeqRange, Vec<u64>)>,
        /// The last seq that the reader has received, or was told is gone.
        reader_position: u64,
    }

    impl Simulation {
        fn apply(&mut self, step: Step) {
            match step {
                Step::Store => self.newest += 1,
                Step::ExpireOldest => self.last_expired = self.newest.min(self.last_expired + 1),
                Step::Announce { age, is_full } => {
                    let seq = self.newest.saturating_sub(age);
                    if self.cursor.on_published(seq) == LiveDelivery::Send && !is_full {
                        self.receive(seq);
                        self.cursor.record_sent(seq);
                    }
                }
                Step::BeginRead { page_size } => {
                    self.running_read = self.cursor.unsent().map(|range| {
                        let first = range.after.max(self.last_expired) + 1;
                        (range, (first..=range.up_to).take(page_size).collect())
                    });
                }
                Step::FinishRead => self.finish_read(),
                Step::Rewind { distance } => {
                    self.reader_position = self.reader_position.saturating_sub(distance);
                    self.cursor.rewind(self.reader_position);
                }
            }
        }

        fn finish_read(&mut self) {
            let Some((range, seqs)) = self.running_read.take() else {
                return;
            };

            let last_seq = match self.cursor.check_page(range, &seqs) {
                PageFit::Outdated => return,
                PageFit::Complete(last_seq) => last_seq,
                PageFit::Incomplete(last_seq) => {
                    let last_skipped = seqs.first().map_or(last_seq, |first| first - 1);
                    assert!(last_skipped > self.reader_position, "nothing is missing");
                    assert!(
                        last_skipped <= self.last_expired,
                        "a stored item is skipped"
                    );
                    self.reader_position = last_skipped;
                    last_seq
                }
            };

            for seq in seqs {
                self.receive(seq);
            }
            self.cursor.record_sent(last_seq);
        }

        fn receive(&mut self, seq: u64) {
            assert_eq!(seq, self.reader_position + 1);
            self.reader_position = seq;
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        #[test]
        fn a_reader_gets_each_item_once_and_in_order_or_learns_that_it_expired(steps in steps()) {
            let mut simulation = Simulation::default();
            for step in steps {
                simulation.apply(step);
                prop_assert_eq!(simulation.cursor.last_sent(), simulation.reader_position);
            }

            simulation.apply(Step::Announce { age: 0, is_full: true });
            for _ in 0..simulation.newest {
                simulation.apply(Step::BeginRead { page_size: 1 });
                simulation.apply(Step::FinishRead);
            }
            prop_assert_eq!(simulation.reader_position, simulation.newest);
            prop_assert_eq!(simulation.cursor.unsent(), None);
        }
    }

    #[test]
    fn an_empty_page_does_not_skip_what_was_published_during_the_read() {
        let range = SeqRange { after: 2, up_to: 4 };
        let mut cursor = DeliveryCursor::new(range);
        assert_eq!(cursor.on_published(5), LiveDelivery::CatchUp);
        assert_eq!(cursor.check_page(range, &[]), PageFit::Incomplete(4));
    }
}
