//! A bounded queue in front of an actor. The actor takes all pending items at once, so a burst
//! costs one mailbox message and its output can be batched.

use parking_lot::Mutex;
use ractor::{ActorRef, Message};

/// The ractor message that wakes an actor that uses an inbox.
#[derive(Debug)]
pub enum Wake {
    /// The inbox has pending items.
    Work,
    /// A timer has fired.
    Tick,
}

impl Message for Wake {}

/// The reason why a push failed, with the rejected item.
#[derive(Debug, PartialEq, Eq)]
pub enum PushError<T> {
    Full(T),
    /// The actor has ended.
    Closed(T),
}

/// A bounded queue that wakes its actor.
pub struct Inbox<T> {
    state: Mutex<InboxState<T>>,
    items_max: usize,
}

struct InboxState<T> {
    items: Vec<T>,
    actor: Option<ActorRef<Wake>>,
    /// Whether someone is already responsible for processing the pending items. Either the actor
    /// has been woken, or a caller of [`Inbox::claim`] will process the items itself.
    woken: bool,
    closed: bool,
}

impl<T> Inbox<T> {
    #[must_use]
    pub fn new(items_max: usize) -> Self {
        Self {
            state: Mutex::new(InboxState {
                items: Vec::new(),
                actor: None,
                woken: false,
                closed: false,
            }),
            items_max,
        }
    }

    /// Sets the actor to wake. The actor must call this on every start and restart.
    pub fn attach(&self, actor: ActorRef<Wake>) {
        let mut state = self.state.lock();
        state.woken = false;
        state.actor = Some(actor);
        state.wake();
    }

    /// Drops the reference to a stopping actor, which frees its mailbox.
    pub fn detach(&self) {
        self.state.lock().actor = None;
    }

    pub fn push(&self, item: T) -> Result<(), PushError<T>> {
        self.push_within(item, self.items_max, InboxState::wake)
    }

    /// Pushes an item even if the inbox is full. Use this for an item that frees resources, or if
    /// something else already limits the number of items.
    ///
    /// # Errors
    /// Fails only if the inbox is closed.
    pub fn push_always(&self, item: T) -> Result<(), PushError<T>> {
        self.push_within(item, usize::MAX, InboxState::wake)
    }

    /// Like [`Self::push_always`], but does not wake the actor.
    ///
    /// # Errors
    /// Fails only if the inbox is closed.
    pub fn push_quietly(&self, item: T) -> Result<(), PushError<T>> {
        self.push_within(item, usize::MAX, |_| ())
    }

    /// Like [`Self::push`], but calls [`Self::claim`] instead of waking the actor.
    pub fn push_and_claim(&self, item: T) -> Result<bool, PushError<T>> {
        self.push_within(item, self.items_max, InboxState::claim)
    }

    /// Makes the caller responsible for processing the pending items. Returns `false` if there are
    /// no items or another task is already responsible. A caller that gets `true` must call
    /// [`Self::take`] or [`Self::hand_over`].
    pub fn claim(&self) -> bool {
        self.state.lock().claim()
    }

    /// Gives up the responsibility that the caller took with [`Self::claim`]. The actor is woken to
    /// process the items instead.
    pub fn hand_over(&self) {
        let mut state = self.state.lock();
        state.woken = false;
        state.wake();
    }

    fn push_within<R>(
        &self,
        item: T,
        items_max: usize,
        after_push: impl FnOnce(&mut InboxState<T>) -> R,
    ) -> Result<R, PushError<T>> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(PushError::Closed(item));
        }
        if state.items.len() >= items_max {
            return Err(PushError::Full(item));
        }
        state.items.push(item);
        Ok(after_push(&mut state))
    }

    /// Wakes the actor if items are pending and no wake-up is outstanding.
    pub fn wake(&self) {
        self.state.lock().wake();
    }

    /// Wakes the actor even if nothing is pending.
    pub fn wake_anyway(&self) {
        if let Some(actor) = &self.state.lock().actor {
            // Sending fails only if the actor has stopped.
            let _ = actor.send_message(Wake::Work);
        }
    }

    /// Counts the pending items that match `predicate`.
    pub fn count(&self, predicate: impl Fn(&T) -> bool) -> usize {
        self.state
            .lock()
            .items
            .iter()
            .filter(|item| predicate(item))
            .count()
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.state.lock().items.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Takes all pending items.
    #[must_use]
    pub fn take(&self) -> Vec<T> {
        let mut state = self.state.lock();
        state.woken = false;
        std::mem::take(&mut state.items)
    }

    /// Closes the inbox if it has no pending items. Returns whether the inbox is now closed.
    pub fn close_if_empty(&self) -> bool {
        let mut state = self.state.lock();
        state.closed |= state.items.is_empty();
        state.closed
    }

    /// Closes the inbox and returns the pending items.
    pub fn close(&self) -> Vec<T> {
        let mut state = self.state.lock();
        state.closed = true;
        std::mem::take(&mut state.items)
    }
}

impl<T> InboxState<T> {
    fn claim(&mut self) -> bool {
        !self.items.is_empty() && !std::mem::replace(&mut self.woken, true)
    }

    fn wake(&mut self) {
        if !self.woken
            && !self.items.is_empty()
            && let Some(actor) = &self.actor
        {
            // Sending fails if the actor has stopped. That is harmless, because either a restarted
            // actor picks up the items, or the inbox is closed.
            let _ = actor.send_message(Wake::Work);
            self.woken = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounded_and_closed_only_when_empty() {
        let inbox = Inbox::new(2);
        assert_eq!(inbox.push(1), Ok(()));
        assert_eq!(inbox.push(2), Ok(()));
        assert_eq!(inbox.push(3), Err(PushError::Full(3)));
        assert_eq!(inbox.push_always(3), Ok(()));
        assert_eq!(inbox.push_quietly(4), Ok(()));
        assert!(!inbox.close_if_empty());
        assert_eq!(inbox.take(), [1, 2, 3, 4]);
        assert!(inbox.close_if_empty());
        assert_eq!(inbox.push_always(4), Err(PushError::Closed(4)));
    }
}
