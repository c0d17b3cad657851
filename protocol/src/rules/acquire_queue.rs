//! The queue of `acquire` requests that wait for one limit of a rule, such as 10,000 tokens per
//! minute.
//!
//! Before a worker uses an amount, such as tokens, it sends an `acquire` request to reserve that
//! amount. The worker repeats the request until the request succeeds. Each repeat has the same
//! *ticket* number, so the request keeps its position in the queue.
//!
//! Under a `fair` rule, requests are grouped by a tag value, such as the customer. Each group is
//! called a *party*, and the parties are served round-robin.

use std::collections::{HashMap, HashSet};

use serde::{Deserialize, Serialize};

use crate::base::ids::TaskId;
use crate::base::time::Timestamp;

/// A waiting worker is told when to repeat its request. The worker may be this many milliseconds
/// late before the request loses its position in the queue.
const TICKET_GRACE_MS: i64 = 10_000;
const TICKETS_MAX: usize = 1_000;

/// The waiting requests, in the order in which they are served. Each entry is stored as `(ticket
/// number, amount, expiry in Unix milliseconds)`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcquireQueue(Vec<(u32, i64, i64)>);

/// Says who sent each waiting request. Each entry is `(ticket number, hash of the task id, hash of
/// the party)`. A *party* is a group of requests, such as one customer's.
///
/// This data is stored separately from [`AcquireQueue`]. Adding it there would change the stored
/// format of the queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketOwners(Vec<(u32, u32, u32)>);

/// Identifies a waiting request.
#[derive(Clone, Copy)]
pub struct AcquireTicket {
    pub number: u32,
    pub task: TaskId,
    /// The group, such as a customer, to which the request belongs. Groups take turns in the queue.
    /// It is set only if the rule is `fair`.
    pub party: Option<[u8; 16]>,
}

/// Shortens a task id or a party to 32 bits. Both end in random bytes, so truncation is a good
/// hash.
fn short_hash(id: &[u8; 16]) -> u32 {
    u128::from_be_bytes(*id) as u32
}

impl AcquireQueue {
    /// Returns the index that a request has in the queue, or would get if it joined now.
    fn index_of(&self, owners: &TicketOwners, ticket: AcquireTicket) -> usize {
        let entries = &self.0;
        if let Some(index) = entries
            .iter()
            .position(|(number, ..)| *number == ticket.number)
        {
            return index;
        }

        let Some(own_party) = ticket.party.as_ref().map(short_hash) else {
            return entries.len();
        };

        let party_by_ticket: HashMap<u32, u32> = owners
            .0
            .iter()
            .map(|(number, _, party)| (*number, *party))
            .collect();
        let parties = || {
            entries
                .iter()
                .map(|(number, ..)| party_by_ticket.get(number).copied().unwrap_or(0))
        };

        // Parties (groups of requests) take turns, so the queue is ordered in rounds. Round 1 has
        // every party's first request, round 2 has every party's second request, and so on. Put the
        // new request at the end of its round. For example, a party's third request goes just
        // before the start of round 4.
        let own_count = parties().filter(|party| *party == own_party).count();
        let mut counts: HashMap<u32, usize> = HashMap::new();
        let is_in_later_round = |party| {
            let count = counts.entry(party).or_default();
            *count += 1;
            *count > own_count + 1 && counts.get(&own_party).copied().unwrap_or(0) == own_count
        };
        parties()
            .position(is_in_later_round)
            .unwrap_or(entries.len())
    }

    /// Returns the total amount of the unexpired requests that are ahead of this one.
    pub(super) fn amount_ahead_of(
        &self,
        owners: &TicketOwners,
        ticket: AcquireTicket,
        now: Timestamp,
    ) -> i64 {
        let entries_ahead = self.0[..self.index_of(owners, ticket)]
            .iter()
            .filter(|(.., until_ms)| *until_ms > now.unix_ms());
        entries_ahead.fold(0, |total, (_, amount, _)| total.saturating_add(*amount))
    }

    /// Adds a request, or renews it if it is already queued. `retry_at` is when the worker will
    /// repeat the request. The queue stores at most [`TICKETS_MAX`] requests. A request that does
    /// not fit counts as being at the end of the queue.
    pub fn enqueue(
        &mut self,
        owners: &mut TicketOwners,
        ticket: AcquireTicket,
        amount: i64,
        retry_at: Timestamp,
        now: Timestamp,
    ) {
        let entry = (ticket.number, amount, retry_at.unix_ms() + TICKET_GRACE_MS);
        if let Some(existing_entry) = self
            .0
            .iter_mut()
            .find(|(number, ..)| *number == ticket.number)
        {
            *existing_entry = entry;
            return;
        }

        self.remove(owners, ticket, now);
        if amount > 0 {
            let index = self.index_of(owners, ticket);
            self.0.insert(index, entry);
            self.0.truncate(TICKETS_MAX);
            owners.0.push((
                ticket.number,
                short_hash(ticket.task.as_bytes()),
                ticket.party.as_ref().map_or(0, short_hash),
            ));
            self.retain_tickets(owners, |_| true, now);
        }
    }

    pub fn remove(&mut self, owners: &mut TicketOwners, ticket: AcquireTicket, now: Timestamp) {
        self.retain_tickets(owners, |number| number != ticket.number, now);
    }

    /// Removes the requests of a task that has ended, so that other requests do not wait for
    /// amounts that nobody will use.
    pub fn remove_task_tickets(
        &mut self,
        owners: &mut TicketOwners,
        task_id: TaskId,
        now: Timestamp,
    ) {
        let task_hash = short_hash(task_id.as_bytes());
        let task_entries = owners
            .0
            .iter()
            .filter(|(_, owner_hash, _)| *owner_hash == task_hash);
        let ticket_numbers: Vec<u32> = task_entries.map(|(number, ..)| *number).collect();
        if !ticket_numbers.is_empty() {
            self.retain_tickets(owners, |number| !ticket_numbers.contains(&number), now);
        }
    }

    /// Removes the requests that have expired or for which `should_retain` returns false, along
    /// with their owners.
    fn retain_tickets(
        &mut self,
        owners: &mut TicketOwners,
        should_retain: impl Fn(u32) -> bool,
        now: Timestamp,
    ) {
        self.0
            .retain(|(number, _, until_ms)| should_retain(*number) && *until_ms > now.unix_ms());
        let remaining_tickets: HashSet<u32> = self.0.iter().map(|(number, ..)| *number).collect();
        owners
            .0
            .retain(|(number, ..)| remaining_tickets.contains(number));
    }

    /// Returns when the last request expires, or `None` if all have expired.
    pub(super) fn expires_at(&self, now: Timestamp) -> Option<Timestamp> {
        self.0
            .iter()
            .map(|(.., until_ms)| Timestamp::from_unix_ms(*until_ms))
            .max()
            .filter(|at| *at > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Timestamp {
        Timestamp::from_unix_ms(1_000)
    }

    /// A line that these parties have joined in this order. Each request is for 1, and has a task
    /// of its own.
    fn line_of(parties: &[Option<u8>]) -> (AcquireQueue, TicketOwners) {
        let mut line = AcquireQueue::default();
        let mut owners = TicketOwners::default();
        for (number, party) in (1..).zip(parties) {
            let ticket = AcquireTicket {
                number,
                task: TaskId::new(now(), [number as u8; 10]),
                party: party.map(|party| [party; 16]),
            };
            line.enqueue(&mut owners, ticket, 1, now(), now());
        }

        (line, owners)
    }

    fn numbers(line: &AcquireQueue) -> Vec<u32> {
        line.0.iter().map(|(number, ..)| *number).collect()
    }

    #[test]
    fn parties_take_turns_and_other_requests_keep_their_order() {
        assert_eq!(
            numbers(&line_of(&[1, 1, 1, 1, 2, 2, 3].map(Some)).0),
            [1, 5, 7, 2, 6, 3, 4]
        );
        assert_eq!(numbers(&line_of(&[None; 3]).0), [1, 2, 3]);
    }

    #[test]
    fn a_task_that_ends_frees_its_place() {
        let (mut line, mut owners) = line_of(&[None; 3]);
        line.remove_task_tickets(&mut owners, TaskId::new(now(), [2; 10]), now());
        assert_eq!(numbers(&line), [1, 3]);
        assert_eq!(owners.0.len(), 2);
    }
}
