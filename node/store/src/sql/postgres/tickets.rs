//! Gives each write transaction a unique id, called a ticket, so that a retry can find out whether
//! an unacknowledged COMMIT took effect. A ticket consists of the process's writer id and a
//! sequence number, and is inserted into the table `writes`.
//!
//! PostgreSQL's `pg_xact_status` cannot replace tickets, because it relies on transaction ids.
//! After a crash, an id that was not yet on disk is reused. After a failover, the promoted standby
//! may not know the id. A ticket, by contrast, is part of the write's transaction, so it survives
//! if and only if the write does.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use parking_lot::Mutex;

use crate::sql::pages::saturating_i64;

/// An SQL expression that generates an increasing id from a sequence. After a failover, the
/// promoted standby may issue the sequence's last value a second time. The low bits are therefore
/// random, so that the two ids still differ.
pub const NEXT_ID: &str = "nextval('writers') << 20 | floor(random() * 1048576)::bigint";

/// Returns the lowest writer id that a process with the given `format` can have.
///
/// A writer id identifies a process. Its high bits hold the number of PostgreSQL migrations in the
/// process's release, which is called the format. A migration can therefore reject the writes of
/// all releases before it.
#[must_use]
pub const fn first_writer_id_of_format(format: usize) -> u64 {
    (format as u64) << 54
}

/// Issues the ticket numbers of this process.
#[derive(Debug)]
pub struct TicketIssuer {
    /// The writer id that the database assigned to this process, or 0 if there is none yet.
    writer_id: AtomicI64,
    numbers: Mutex<TicketNumbers>,
}

#[derive(Debug)]
struct TicketNumbers {
    next: i64,
    /// Tickets of writes that may still be retried.
    in_flight: BTreeSet<i64>,
}

impl TicketIssuer {
    #[must_use]
    pub fn new() -> Arc<Self> {
        let numbers = Mutex::new(TicketNumbers {
            next: 1,
            in_flight: BTreeSet::new(),
        });
        Arc::new(Self {
            writer_id: AtomicI64::new(0),
            numbers,
        })
    }

    pub fn set_writer_id(&self, writer: u64) {
        self.writer_id
            .store(saturating_i64(writer), Ordering::Relaxed);
    }

    #[must_use]
    pub fn writer_id(&self) -> u64 {
        self.writer_id.load(Ordering::Relaxed).cast_unsigned()
    }

    /// Returns this process's writer id, and the number of its oldest write that may still be
    /// retried. The process's rows with lower numbers can be deleted from the table `writes`.
    #[must_use]
    pub fn settled_boundary(&self) -> (i64, i64) {
        let numbers = self.numbers.lock();
        (
            self.writer_id.load(Ordering::Relaxed),
            numbers.in_flight.first().copied().unwrap_or(numbers.next),
        )
    }

    #[must_use]
    pub fn next_number(&self) -> u64 {
        self.numbers.lock().next.cast_unsigned()
    }

    pub fn issue(self: &Arc<Self>) -> WriteTicket {
        let mut numbers = self.numbers.lock();
        let number = numbers.next;
        numbers.next += 1;
        numbers.in_flight.insert(number);
        WriteTicket {
            tickets: self.clone(),
            number,
        }
    }
}

/// The ticket of one write. It must stay alive for as long as the write may be retried.
#[derive(Debug)]
pub struct WriteTicket {
    tickets: Arc<TicketIssuer>,
    number: i64,
}

impl WriteTicket {
    #[must_use]
    pub const fn number(&self) -> i64 {
        self.number
    }

    /// Returns the SQL that begins the transaction and inserts the ticket.
    #[must_use]
    pub fn begin_sql(&self) -> String {
        let writer = self.tickets.writer_id.load(Ordering::Relaxed);
        format!(
            "BEGIN; INSERT INTO writes (writer, number) VALUES ({writer}, {})",
            self.number
        )
    }
}

impl Drop for WriteTicket {
    fn drop(&mut self) {
        self.tickets.numbers.lock().in_flight.remove(&self.number);
    }
}
