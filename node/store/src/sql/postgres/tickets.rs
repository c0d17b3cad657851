//! Gives each write transaction a unique id, called a ticket, so that a retry can find out whether
//! an unacknowledged COMMIT took effect. A ticket consists of the process's writer id and a
//! sequence number, and is inserted into the table `writes`.
//!
//! `pg_xact_status` cannot answer that question. A transaction id that was not yet on disk is
//! reused after a crash, and a promoted standby may not know the id. A ticket is a row in the same
//! transaction, so it survives a failover exactly if the write does.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use parking_lot::Mutex;

use crate::sql::pages::whole;

/// An SQL expression that generates an increasing id. The low bits are random, because a promoted
/// standby may have missed the sequence's last value and would issue it again.
pub const NEXT_ID: &str = "nextval('writers') << 20 | floor(random() * 1048576)::bigint";

/// Returns the lowest writer id of a process whose newest supported store format is `format`. The
/// format is encoded in the high bits of the id. Releases before format 38 left those bits zero.
#[must_use]
pub const fn first_writer_of(format: usize) -> u64 {
    (format as u64) << 54
}

/// Issues the ticket numbers of this process.
#[derive(Debug)]
pub struct Tickets {
    /// The writer id that the database assigned to this process, or 0 if there is none yet.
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

    pub fn begin_life(&self, writer: u64) {
        self.writer.store(whole(writer), Ordering::Relaxed);
    }

    /// Returns the writer id, and the lowest ticket number that may still be retried. Rows with
    /// lower numbers can be deleted.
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

/// The ticket of one write. It must stay alive for as long as the write may be retried.
#[derive(Debug)]
pub struct Ticket {
    tickets: Arc<Tickets>,
    number: i64,
}

impl Ticket {
    /// Returns the SQL that begins the transaction and inserts the ticket.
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
