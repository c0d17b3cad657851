//! Tickets number a process's writes, so that a retry can tell whether an unanswered COMMIT took
//! effect.
//!
//! `pg_xact_status` cannot: a transaction id that was not yet on disk is reused after a crash, and
//! a promoted standby may not know it. A ticket is a row in the same transaction, so it fails over
//! with the write. The process's own number has random bits, because an asynchronous standby may
//! have missed the last one issued.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use parking_lot::Mutex;

use crate::sql::pages::whole;

/// A number that rises. It is partly random, because a promoted standby may have missed the
/// sequence's last value.
pub const NEXT_ID: &str = "nextval('writers') << 20 | floor(random() * 1048576)::bigint";

/// A writer's id begins with the newest format that it knows; with zeros before format 38.
#[must_use]
pub const fn first_writer_of(format: usize) -> u64 {
    (format as u64) << 54
}

/// Issues the ticket numbers of this process.
#[derive(Debug)]
pub struct Tickets {
    /// This process's writer id from the database; 0 until assigned.
    writer: AtomicI64,
    numbers: Mutex<Numbers>,
}

#[derive(Debug)]
struct Numbers {
    next: i64,
    /// Tickets of writes that may still be retried.
    open: BTreeSet<i64>,
}

impl Tickets {
    #[must_use]
    pub fn new() -> Arc<Self> {
        let numbers = Mutex::new(Numbers {
            next: 1,
            open: BTreeSet::new(),
        });
        Arc::new(Self {
            writer: AtomicI64::new(0),
            numbers,
        })
    }

    /// Sets the writer id.
    pub fn begin_life(&self, writer: u64) {
        self.writer.store(whole(writer), Ordering::Relaxed);
    }

    /// The writer id, and the number below which all tickets are settled.
    #[must_use]
    pub fn settled(&self) -> (i64, i64) {
        let numbers = self.numbers.lock();
        (
            self.writer.load(Ordering::Relaxed),
            numbers.open.first().copied().unwrap_or(numbers.next),
        )
    }

    pub fn take(self: &Arc<Self>) -> Ticket {
        let mut numbers = self.numbers.lock();
        let number = numbers.next;
        numbers.next += 1;
        numbers.open.insert(number);
        Ticket {
            tickets: self.clone(),
            number,
        }
    }
}

/// A write's ticket, held for as long as the write may be retried.
#[derive(Debug)]
pub struct Ticket {
    tickets: Arc<Tickets>,
    number: i64,
}

impl Ticket {
    /// The SQL that begins the transaction and records the ticket.
    #[must_use]
    pub fn begin(&self) -> String {
        let writer = self.tickets.writer.load(Ordering::Relaxed);
        format!(
            "BEGIN; INSERT INTO writes (writer, number) VALUES ({writer}, {})",
            self.number
        )
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.tickets.numbers.lock().open.remove(&self.number);
    }
}
