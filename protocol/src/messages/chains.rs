//! Ends an exchange in which handlers keep answering each other.
//!
//! A message that a handler sends continues the *chain* of the message that started the handler.
//! The message's *depth* is the number of messages before it in the chain.

use crate::base::error_code::{ErrorCode, Refusal};

/// A chain ends at this multiple of the depth that raises an alert.
const ALERT_DEPTH_FACTOR: u32 = 10;

#[derive(Clone, Copy, Debug)]
pub struct ChainLimit {
    depth_max: u32,
}

impl ChainLimit {
    #[must_use]
    pub fn from_alert_depth(alert_depth: u32) -> Self {
        Self {
            depth_max: alert_depth.max(1).saturating_mul(ALERT_DEPTH_FACTOR),
        }
    }

    /// Rejects a message whose depth exceeds the limit.
    pub fn check(self, depth: u32) -> Result<(), Refusal> {
        if depth <= self.depth_max {
            return Ok(());
        }

        let message = format!(
            "handlers have already answered each other {} times in a row. Make one of them stop \
             replying, or raise alerts.message_chain_depth",
            self.depth_max
        );
        Err(Refusal::with_message(ErrorCode::ChainTooLong, message))
    }
}
