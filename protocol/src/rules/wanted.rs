//! The allowances and claims that a batch still has to read from the store.

use std::collections::{BTreeMap, BTreeSet};

use super::allowance::{AllowanceId, Bound};
use crate::base::ids::{TaskId, UserId};

/// Why a batch wants an allowance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// To choose among queued jobs. If another transaction has the allowance, those jobs stay in
    /// their lane.
    Choose,
    /// To decide about a job that the batch names.
    Decide,
    /// To change the allowance's question or its line.
    Change,
}

#[derive(Clone, Copy, Debug)]
pub struct WantedAllowance {
    pub id: AllowanceId,
    pub owner: UserId,
    /// `None` if the allowance is only due.
    pub bound: Option<Bound>,
    /// A claim changes nothing in an allowance for a meter. So one that has room is read without a
    /// lock, and claims do not wait for reports of usage.
    pub needs_lock: bool,
    pub is_optional: bool,
}

impl WantedAllowance {
    #[must_use]
    pub fn new(id: AllowanceId, owner: UserId, bound: Option<Bound>, purpose: Purpose) -> Self {
        let needs_lock = purpose == Purpose::Change || !matches!(bound, Some(Bound::Use(_)));
        Self {
            id,
            owner,
            bound,
            needs_lock,
            is_optional: purpose == Purpose::Choose,
        }
    }
}

#[derive(Default)]
pub struct Wanted {
    /// In the order in which all nodes lock them.
    pub allowances: BTreeMap<AllowanceId, WantedAllowance>,
    /// The tasks for which the store has to say which allowances count their claims.
    pub claims: BTreeSet<TaskId>,
}

impl Wanted {
    pub fn add(&mut self, new: WantedAllowance) {
        let wanted = self.allowances.entry(new.id).or_insert(new);
        wanted.bound = new.bound.or(wanted.bound);
        wanted.needs_lock |= new.needs_lock;
        wanted.is_optional &= new.is_optional;
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.allowances.is_empty() && self.claims.is_empty()
    }
}
