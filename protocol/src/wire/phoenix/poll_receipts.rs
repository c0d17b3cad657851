//! Tracks which responses a long-polling client has received.
//!
//! The server learns what a WebSocket client has read from the pongs that answer its pings. A
//! long-polling client sends no pongs, and its next poll proves nothing by itself, because a proxy
//! or a browser may repeat a poll whose response was lost. The server therefore numbers its
//! responses, and puts the number into the session token that each response carries. A poll with
//! that token shows that the response has arrived.

/// The client has shown a later response, but never an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseLost;

#[derive(Debug, Default)]
pub struct PollReceipts {
    /// The number of the latest response, or 0 if none has been numbered.
    last_sent: u32,
    /// The client has shown that it has every response up to this number.
    last_received: u32,
    /// The payload of the newest ping that has not been answered on the client's behalf.
    unanswered_ping: Option<Vec<u8>>,
}

impl PollReceipts {
    #[must_use]
    pub const fn last_sent(&self) -> u32 {
        self.last_sent
    }

    /// Numbers a response that contains messages.
    pub const fn record_response(&mut self) {
        self.last_sent = self.last_sent.saturating_add(1);
    }

    /// Records a poll that presents the token of the response `number`.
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

    /// Records a ping that follows the messages of all responses so far. A pong also answers all
    /// earlier pings, so only the newest is kept.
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
