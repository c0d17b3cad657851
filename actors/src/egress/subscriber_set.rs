//! A set of subscribers, with fast iteration for broadcasts and constant-time lookup by subscriber
//! id.

use std::collections::HashMap;

use super::SubscriberId;

/// A value that belongs to one subscriber.
pub trait HasSubscriberId {
    fn subscriber_id(&self) -> SubscriberId;
}

/// Sets up to this size use a linear search. Larger sets have an index.
const UNINDEXED_MAX: usize = 16;

/// An unordered set with one member for each subscriber id. Insertion, lookup and removal are O(1).
#[derive(Debug)]
pub struct SubscriberSet<T> {
    members: Vec<T>,
    /// The position of each subscriber in `members`. Small sets, which are the vast majority, have
    /// no index.
    positions: Option<Box<SubscriberPositions>>,
}

type SubscriberPositions = HashMap<SubscriberId, usize>;

impl<T> Default for SubscriberSet<T> {
    fn default() -> Self {
        Self {
            members: Vec::new(),
            positions: None,
        }
    }
}

impl<T: HasSubscriberId> SubscriberSet<T> {
    pub fn insert(&mut self, member: T) {
        if let Some(positions) = &mut self.positions {
            positions.insert(member.subscriber_id(), self.members.len());
        }
        if self.members.is_empty() {
            // Most sets never have more than one member.
            self.members.reserve_exact(1);
        }

        self.members.push(member);
        if self.positions.is_none() && self.members.len() > UNINDEXED_MAX {
            let positions = (0..)
                .zip(&self.members)
                .map(|(index, member)| (member.subscriber_id(), index));
            self.positions = Some(Box::new(positions.collect()));
        }
    }

    pub fn remove(&mut self, subscriber_id: SubscriberId) -> Option<T> {
        let index = self.index_of(subscriber_id)?;
        Some(self.remove_at(index))
    }

    pub fn get_mut(&mut self, subscriber_id: SubscriberId) -> Option<&mut T> {
        let index = self.index_of(subscriber_id)?;
        self.members.get_mut(index)
    }

    pub fn iter(&self) -> std::slice::Iter<'_, T> {
        self.members.iter()
    }

    pub fn iter_mut(&mut self) -> std::slice::IterMut<'_, T> {
        self.members.iter_mut()
    }

    pub fn retain_mut(&mut self, mut should_keep: impl FnMut(&mut T) -> bool) {
        let mut index = 0;
        while let Some(member) = self.members.get_mut(index) {
            if should_keep(member) {
                index += 1;
            } else {
                drop(self.remove_at(index));
            }
        }
    }

    /// Removes and returns all members.
    pub fn take(&mut self) -> Vec<T> {
        self.positions = None;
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

    fn index_of(&self, subscriber_id: SubscriberId) -> Option<usize> {
        match &self.positions {
            None => self
                .members
                .iter()
                .position(|member| member.subscriber_id() == subscriber_id),
            Some(positions) => positions.get(&subscriber_id).copied(),
        }
    }

    fn remove_at(&mut self, index: usize) -> T {
        let removed = self.members.swap_remove(index);
        if let Some(positions) = &mut self.positions {
            positions.remove(&removed.subscriber_id());
            if let Some(moved) = self.members.get(index) {
                positions.insert(moved.subscriber_id(), index);
            }
            if positions.is_empty() {
                self.positions = None;
            }
        }

        if self.members.is_empty() {
            // Replacing the set frees its allocation.
            *self = Self::default();
        }
        removed
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    impl HasSubscriberId for (SubscriberId, u32) {
        fn subscriber_id(&self) -> SubscriberId {
            self.0
        }
    }

    proptest! {
        #[test]
        fn as_a_map_would(steps in prop::collection::vec((0..4_u8, 0..64_u64), 0..400)) {
            let mut roster = SubscriberSet::default();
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
                let all: HashMap<SubscriberId, u32> = roster.iter().copied().collect();
                prop_assert_eq!(&all, &model);
                prop_assert_eq!(roster.len(), model.len());
            }
        }
    }
}
