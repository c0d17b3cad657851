//! A set of subscribers, with fast iteration for fan-out and constant-time lookup by outlet.

use std::collections::HashMap;

use super::OutletId;

/// Something that belongs to one outlet.
pub trait OfOutlet {
    fn outlet_id(&self) -> OutletId;
}

/// Up to this size lookup is linear; a larger roster has an index.
const UNINDEXED_MAX: usize = 16;

/// An unordered set with one member per outlet. Insert, lookup and removal are O(1).
#[derive(Debug)]
pub struct Roster<T> {
    members: Vec<T>,
    /// Index into `members`. Omitted for small rosters, which are the vast majority.
    places: Option<Box<Places>>,
}

type Places = HashMap<OutletId, usize>;

impl<T> Default for Roster<T> {
    fn default() -> Self {
        Self {
            members: Vec::new(),
            places: None,
        }
    }
}

impl<T: OfOutlet> Roster<T> {
    pub fn insert(&mut self, member: T) {
        if let Some(places) = &mut self.places {
            places.insert(member.outlet_id(), self.members.len());
        }
        if self.members.is_empty() {
            // Most rosters only ever have one member.
            self.members.reserve_exact(1);
        }

        self.members.push(member);
        if self.places.is_none() && self.members.len() > UNINDEXED_MAX {
            let places = (0..)
                .zip(&self.members)
                .map(|(at, member)| (member.outlet_id(), at));
            self.places = Some(Box::new(places.collect()));
        }
    }

    pub fn remove(&mut self, outlet: OutletId) -> Option<T> {
        let at = self.place(outlet)?;
        Some(self.remove_at(at))
    }

    pub fn get_mut(&mut self, outlet: OutletId) -> Option<&mut T> {
        let at = self.place(outlet)?;
        self.members.get_mut(at)
    }

    pub fn iter(&self) -> std::slice::Iter<'_, T> {
        self.members.iter()
    }

    pub fn iter_mut(&mut self) -> std::slice::IterMut<'_, T> {
        self.members.iter_mut()
    }

    pub fn retain_mut(&mut self, mut keeps: impl FnMut(&mut T) -> bool) {
        let mut at = 0;
        while let Some(member) = self.members.get_mut(at) {
            if keeps(member) {
                at += 1;
            } else {
                drop(self.remove_at(at));
            }
        }
    }

    /// Removes and returns all members.
    pub fn take(&mut self) -> Vec<T> {
        self.places = None;
        std::mem::take(&mut self.members)
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.members.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    fn place(&self, outlet: OutletId) -> Option<usize> {
        match &self.places {
            None => self
                .members
                .iter()
                .position(|member| member.outlet_id() == outlet),
            Some(places) => places.get(&outlet).copied(),
        }
    }

    fn remove_at(&mut self, at: usize) -> T {
        let removed = self.members.swap_remove(at);
        if let Some(places) = &mut self.places {
            places.remove(&removed.outlet_id());
            if let Some(moved) = self.members.get(at) {
                places.insert(moved.outlet_id(), at);
            }
            if places.is_empty() {
                self.places = None;
            }
        }

        if self.members.is_empty() {
            // Free the allocation.
            *self = Self::default();
        }
        removed
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    impl OfOutlet for (OutletId, u32) {
        fn outlet_id(&self) -> OutletId {
            self.0
        }
    }

    proptest! {
        #[test]
        fn as_a_map_would(steps in prop::collection::vec((0..4_u8, 0..64_u64), 0..400)) {
            let mut roster = Roster::default();
            let mut model = HashMap::new();
            for (number, (step, outlet)) in (0..).zip(steps) {
                match step {
                    0 | 1 if !model.contains_key(&outlet) => {
                        roster.insert((outlet, number));
                        model.insert(outlet, number);
                    }
                    2 => {
                        let removed = roster.remove(outlet).map(|(_, number)| number);
                        prop_assert_eq!(removed, model.remove(&outlet));
                    }
                    3 if outlet < 8 => {
                        roster.retain_mut(|(of, _)| *of % 8 != outlet);
                        model.retain(|of, _| *of % 8 != outlet);
                    }
                    _ => {
                        let found = roster.get_mut(outlet).map(|(_, number)| *number);
                        prop_assert_eq!(found, model.get(&outlet).copied());
                    }
                }
                let all: HashMap<OutletId, u32> = roster.iter().copied().collect();
                prop_assert_eq!(&all, &model);
                prop_assert_eq!(roster.len(), model.len());
            }
        }
    }
}
