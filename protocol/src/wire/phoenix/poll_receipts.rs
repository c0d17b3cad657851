//! Tracks which responses a long-polling client has received.
//!
//! The server learns what a WebSocket client has read from the pongs that answer its pings. A
//! long-polling client sends no pongs. Its next poll does not prove that the previous response
//! arrived either, because a proxy or a browser may repeat a poll whose response was lost.
//!
//! The server therefore numbers its responses, and puts the number into the session token that each
//! response carries. A poll with that token *confirms* that the response has arrived. Once all
//! responses are confirmed, the server answers its own ping on the client's behalf.

/// The client has confirmed a response without confirming the one before it, so that earlier
/// response was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseLost;

#[derive(Debug, Default)]
pub struct PollReceipts {
    /// The number of the latest response, or 0 if none has been numbered.
    last_sent: u32,
    /// The client has confirmed every response up to this number.
    last_received: u32,
    /// The payload of the newest ping that has not been answered on the client's behalf.
    unanswered_ping: Option<Vec<u8>>,
}

impl PollReceipts {
    #[must_use]
    pub const fn last_sent(&self) -> u32 {
        self.last_sent
    }

    /// Assigns the next number to a response that contains messages.
    pub const fn record_response(&mut self) {
        self.last_sent = self.last_sent.saturating_add(1);
    }

    /// Records a poll whose token confirms the response with this number.
    ///
    /// # Errors
    /// Fails if the client has missed an earlier response.
    pub fn record_poll(&mut self, number: u32) -> Result<(), ResponseLost> {
        if number.saturating_sub(self.last_received) > 1 {
            return Err(ResponseLost);
        }
        self.last_received = self.last_received.max(number);
        Ok(())
    }

    /// Records a ping that was queued after all the messages that have been sent so far. Only the
    /// newest ping is kept, because its pong also answers all earlier pings.
    pub fn record_ping(&mut self, payload: Vec<u8>) {
        self.unanswered_ping = Some(payload);
    }

    /// Returns the payload of the pong that the client would have sent by now, if any.
    pub fn take_pong(&mut self) -> Option<Vec<u8>> {
        if self.last_received < self.last_sent {
            return None;
        }
        self.unanswered_ping.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ping_is_answered_once_the_client_has_shown_the_response_before_it() {
        let mut receipts = PollReceipts::default();
        receipts.record_response();
        receipts.record_ping(vec![7]);

        assert_eq!(receipts.record_poll(0), Ok(()));
        assert_eq!(receipts.take_pong(), None, "the poll was only repeated");

        assert_eq!(receipts.record_poll(1), Ok(()));
        assert_eq!(receipts.take_pong(), Some(vec![7]));
        assert_eq!(receipts.take_pong(), None);
    }

    #[test]
    fn a_later_response_does_not_confirm_a_lost_one() {
        let mut receipts = PollReceipts::default();
        receipts.record_response();
        receipts.record_ping(vec![7]);
        receipts.record_response();

        assert_eq!(receipts.record_poll(2), Err(ResponseLost));
        assert_eq!(receipts.take_pong(), None);
    }
}
