//! An outlet as a fan-out needs it.
//!
//! Recipients lie side by side in their topic's roster and hold all that a write needs but the sink itself. Following a
//! pointer per reader would be a cache miss each, since the kernel's work for the previous send has emptied the caches.

use std::sync::Arc;

use bytes::Bytes;

use super::fan_out::FormKey;
use super::{Class, OfOutlet, Outcome, Outlet, OutletId, Sink};

pub struct Recipient {
    sink: Arc<Sink>,
    outlet: Arc<Outlet>,
    pub(super) form: Option<FormKey>,
    /// The sink's count of changes when the outlet was last seen open. Until it moves, the outlet is not looked at.
    open_at: Option<u32>,
}

impl Recipient {
    #[must_use]
    pub fn new(outlet: Arc<Outlet>) -> Self {
        Self { sink: outlet.sink().clone(), form: FormKey::of(&outlet), open_at: None, outlet }
    }

    #[must_use]
    pub fn outlet(&self) -> &Arc<Outlet> {
        &self.outlet
    }

    /// Does what [`Outlet::write`] does.
    pub fn write(&mut self, class: Class, frames: &[Bytes]) -> Outcome {
        if let Some(outcome) = self.open_at.and_then(|seen| self.sink.write_unchanged(class, frames, seen)) {
            return outcome;
        }
        // In this order: an end between the two reads moves the count again.
        self.open_at = Some(self.sink.changes()).filter(|_| self.outlet.is_open());
        self.outlet.write(class, frames)
    }
}

impl OfOutlet for Recipient {
    fn outlet_id(&self) -> OutletId {
        self.outlet.id()
    }
}

#[cfg(test)]
mod tests {
    use muster_protocol::base::json::Json;
    use muster_protocol::wire::phoenix::Ref;
    use muster_protocol::wire::websocket::encoder;

    use super::super::outlet::tests::{messages, open_pipe, outlet};
    use super::*;

    #[test]
    fn nothing_precedes_the_reply_or_follows_the_end_of_its_own_join() {
        let (pipe, sink) = open_pipe();
        let (own, other) = (outlet(&sink, 1, "1", None), outlet(&sink, 2, "2", None));
        let mut recipient = Recipient::new(own.clone());
        let mut write = |text: &str| recipient.write(Class::Stream, &[encoder::text(text.as_bytes())]);
        assert_eq!([write("a"), write("b")], [Outcome::Taken; 2]);
        assert!(messages(&pipe).is_empty(), "held while the join is pending");
        own.open(&Ref::from_text("1"), &Json::empty_object());
        assert_eq!(messages(&pipe)[1..], ["a", "b"]);
        assert_eq!([write("c"), write("d")], [Outcome::Taken; 2]);
        other.silence();
        assert_eq!([write("e"), write("f")], [Outcome::Taken; 2]);
        own.silence();
        assert_eq!([write("g"), write("h")], [Outcome::Gone; 2]);
        assert_eq!(messages(&pipe), ["c", "d", "e", "f"]);
    }
}
