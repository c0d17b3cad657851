//! The requests that wait in `acquire` for room in one allowance.

use std::collections::{HashMap, HashSet};

use serde::{Deserialize, Serialize};

use crate::base::ids::TaskId;
use crate::base::time::Timestamp;

/// A request keeps its place for this long after it should have asked again.
const TICKET_GRACE_MS: i64 = 10_000;
const TICKETS_MAX: usize = 1_000;

/// Requests in the order in which they are served: each one's ticket, its amount, and until when it
/// keeps its place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line(Vec<(u32, i64, i64)>);

/// For each ticket, short hashes of its task and its party. It is stored apart from [`Line`], whose
/// form older nodes read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketOwners(Vec<(u32, u32, u32)>);

/// A request that has to wait.
#[derive(Clone, Copy)]
pub struct Ticket {
    pub number: u32,
    pub task: TaskId,
    /// Set under a `fair` rule. The parties then take turns.
    pub party: Option<[u8; 16]>,
}

/// Both kinds of id end in random bytes.
fn short(id: &[u8; 16]) -> u32 {
    u128::from_be_bytes(*id) as u32
}

impl Line {
    /// Where a request is in line, or would be if it joined now.
    fn place_of(&self, owners: &TicketOwners, ticket: Ticket) -> usize {
        let line = &self.0;
        if let Some(place) = line
            .iter()
            .position(|(number, ..)| *number == ticket.number)
        {
            return place;
        }

        let Some(own) = ticket.party.as_ref().map(short) else {
            return line.len();
        };

        let party_by_ticket: HashMap<u32, u32> = owners
            .0
            .iter()
            .map(|(number, _, party)| (*number, *party))
            .collect();
        let parties = || {
            line.iter()
                .map(|(number, ..)| party_by_ticket.get(number).copied().unwrap_or(0))
        };

        // The party's nth request goes before the first request that is another party's (n + 1)th.
        let own_count = parties().filter(|party| *party == own).count();
        let mut counts: HashMap<u32, usize> = HashMap::new();
        let is_in_later_round = |party| {
            let count = counts.entry(party).or_default();
            *count += 1;
            *count > own_count + 1 && counts.get(&own).copied().unwrap_or(0) == own_count
        };
        parties().position(is_in_later_round).unwrap_or(line.len())
    }

    /// The amounts that go before a request.
    pub(super) fn ahead_of(&self, owners: &TicketOwners, ticket: Ticket, now: Timestamp) -> i64 {
        let waiting = self.0[..self.place_of(owners, ticket)]
            .iter()
            .filter(|(.., until_ms)| *until_ms > now.unix_ms());
        waiting.fold(0, |total, (_, amount, _)| total.saturating_add(*amount))
    }

    /// A request beyond [`TICKETS_MAX`] stays behind all that have a place.
    pub fn join(
        &mut self,
        owners: &mut TicketOwners,
        ticket: Ticket,
        amount: i64,
        due: Timestamp,
        now: Timestamp,
    ) {
        let entry = (ticket.number, amount, due.unix_ms() + TICKET_GRACE_MS);
        if let Some(own) = self
            .0
            .iter_mut()
            .find(|(number, ..)| *number == ticket.number)
        {
            *own = entry;
            return;
        }

        self.leave(owners, ticket, now);
        if amount > 0 {
            let place = self.place_of(owners, ticket);
            self.0.insert(place, entry);
            self.0.truncate(TICKETS_MAX);
            owners.0.push((
                ticket.number,
                short(ticket.task.as_bytes()),
                ticket.party.as_ref().map_or(0, short),
            ));
            self.keep_tickets(owners, |_| true, now);
        }
    }

    pub fn leave(&mut self, owners: &mut TicketOwners, ticket: Ticket, now: Timestamp) {
        self.keep_tickets(owners, |number| number != ticket.number, now);
    }

    /// Frees the places of a task that has ended, so that others need not wait for amounts that
    /// nobody will use.
    pub fn release_tickets(&mut self, owners: &mut TicketOwners, task: TaskId, now: Timestamp) {
        let own = owners
            .0
            .iter()
            .filter(|(_, other, _)| *other == short(task.as_bytes()));
        let own: Vec<u32> = own.map(|(number, ..)| *number).collect();
        if !own.is_empty() {
            self.keep_tickets(owners, |number| !own.contains(&number), now);
        }
    }

    fn keep_tickets(
        &mut self,
        owners: &mut TicketOwners,
        is_kept: impl Fn(u32) -> bool,
        now: Timestamp,
    ) {
        self.0
            .retain(|(number, _, until_ms)| is_kept(*number) && *until_ms > now.unix_ms());
        let waiting: HashSet<u32> = self.0.iter().map(|(number, ..)| *number).collect();
        owners.0.retain(|(number, ..)| waiting.contains(number));
    }

    pub(super) fn ends_at(&self, now: Timestamp) -> Option<Timestamp> {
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
    fn line_of(parties: &[Option<u8>]) -> (Line, TicketOwners) {
        let mut line = Line::default();
        let mut owners = TicketOwners::default();
        for (number, party) in (1..).zip(parties) {
            let ticket = Ticket {
                number,
                task: TaskId::new(now(), [number as u8; 10]),
                party: party.map(|party| [party; 16]),
            };
            line.join(&mut owners, ticket, 1, now(), now());
        }

        (line, owners)
    }

    fn numbers(line: &Line) -> Vec<u32> {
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
        line.release_tickets(&mut owners, TaskId::new(now(), [2; 10]), now());
        assert_eq!(numbers(&line), [1, 3]);
        assert_eq!(owners.0.len(), 2);
    }
}
