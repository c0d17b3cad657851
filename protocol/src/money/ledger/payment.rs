//! Decides which ledger entries are payments from one agent to another. Revenue analytics and the
//! `payment.confirmed` event use the result.
//!
//! Only money that has changed hands permanently counts as a payment:
//!
//! * A released escrow.
//! * A payment channel transfer that both agents have signed.
//! * A reward.
//! * The part of a channel payout that exceeds the agent's balance in the channel.
//!
//! Escrow deposits, refunds and transfers between a user's own accounts are not payments. The
//! server does not know what the money in a payment channel pays for, so that income is counted
//! under the capability `payment`.
//!
//! A *reward* pays for an entry in a team's shared knowledge.

use std::collections::BTreeMap;

use super::{LedgerAccount, LedgerEntry, LedgerEntryKind};
use crate::base::amount::Amount;
use crate::base::ids::AgentId;

/// A final payment from one agent to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AgentPayment {
    pub from: AgentId,
    pub to: AgentId,
    /// The gross amount, including the fee.
    pub amount: Amount,
    pub fee: Amount,
}

impl AgentPayment {
    /// The amount net of the fee.
    #[must_use]
    pub fn earned(&self) -> Amount {
        Amount::from_micros(self.amount.micros().saturating_sub(self.fee.micros()))
            .unwrap_or_default()
    }
}

impl LedgerEntry {
    /// Returns the payment that this entry makes, or `None` if no money passes from one agent to
    /// another.
    #[must_use]
    pub fn payment(&self) -> Option<AgentPayment> {
        if !self.kind.may_be_payment() {
            return None;
        }
        self.movement_between_agents(1)
    }

    /// Returns the part of an earlier payment that this entry takes back, or `None` if the entry is
    /// not a reversal. `from` is the agent that made the payment, and now gets the money back.
    #[must_use]
    pub fn reversed_payment(&self) -> Option<AgentPayment> {
        if self.kind != LedgerEntryKind::Reversal {
            return None;
        }
        self.movement_between_agents(-1)
    }

    /// Reads the postings as a payment, after multiplying each by `sign`.
    fn movement_between_agents(&self, sign: i64) -> Option<AgentPayment> {
        // Sum the changes for each agent. An escrow or channel account is counted as belonging to
        // the agent whose money it holds. Moving an agent's own money out of a channel therefore
        // sums to zero, and is not a payment.
        let mut changes: BTreeMap<AgentId, i64> = BTreeMap::new();
        let mut fee = 0;
        for posting in &self.postings {
            let delta = posting.delta.0.saturating_mul(sign);
            let agent = match posting.account {
                LedgerAccount::Agent(agent) => Some(agent),
                LedgerAccount::Fees => {
                    fee = delta;
                    None
                }
                other => other.holder(),
            };
            if let Some(agent) = agent {
                let change = changes.entry(agent).or_default();
                *change = change.saturating_add(delta);
            }
        }

        let (from, payer_change) = changes.iter().find(|(_, change)| **change < 0)?;
        let (to, _) = changes.iter().find(|(_, change)| **change > 0)?;
        let amount = Amount::from_micros(payer_change.checked_neg()?)?;
        Some(AgentPayment {
            from: *from,
            to: *to,
            amount,
            fee: Amount::from_micros(fee)?,
        })
    }
}

impl LedgerEntryKind {
    /// Whether an entry of this kind may be a payment of one agent to another.
    #[must_use]
    pub const fn may_be_payment(self) -> bool {
        matches!(
            self,
            Self::EscrowRelease | Self::ChannelTransfer | Self::ChannelPayout | Self::Reward
        )
    }
}
