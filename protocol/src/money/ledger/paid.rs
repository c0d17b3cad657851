//! Which ledger entries are payments from one agent to another, for revenue figures and
//! `payment.confirmed`.
//!
//! Only money that has changed hands for good counts: a released escrow less the fee, a channel
//! transfer with both signatures, and the part of a payout that exceeds that side's channel
//! balance. Holds, refunds and moves between a user's own accounts do not. Channel income is
//! counted under the capability `payment`, as its purpose is unknown.

use std::collections::BTreeMap;

use super::{Account, Entry, EntryKind};
use crate::base::amount::Amount;
use crate::base::ids::AgentId;

/// A final payment from one agent to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Paid {
    pub from: AgentId,
    pub to: AgentId,
    /// The gross amount, including the fee.
    pub amount: Amount,
    pub fee: Amount,
}

impl Paid {
    /// The amount net of the fee.
    #[must_use]
    pub fn earned(&self) -> Amount {
        Amount::from_micros(self.amount.micros().saturating_sub(self.fee.micros()))
            .unwrap_or_default()
    }
}

impl Entry {
    /// The payment in this entry; `None` for holds, refunds and moves between one owner's accounts.
    #[must_use]
    pub fn paid(&self) -> Option<Paid> {
        if !self.kind.may_pay() {
            return None;
        }

        // Count held money as the agent's own, so that paying out its channel balance is not a
        // payment.
        let mut changes: BTreeMap<AgentId, i64> = BTreeMap::new();
        let mut fee = 0;
        for posting in &self.postings {
            let agent = match posting.account {
                Account::Agent(agent) => Some(agent),
                Account::Fees => {
                    fee = posting.delta.0;
                    None
                }
                other => other.holder(),
            };
            if let Some(agent) = agent {
                let change = changes.entry(agent).or_default();
                *change = change.saturating_add(posting.delta.0);
            }
        }

        let (from, lost) = changes.iter().find(|(_, change)| **change < 0)?;
        let (to, _) = changes.iter().find(|(_, change)| **change > 0)?;
        let amount = Amount::from_micros(lost.checked_neg()?)?;
        Some(Paid {
            from: *from,
            to: *to,
            amount,
            fee: Amount::from_micros(fee)?,
        })
    }
}

impl EntryKind {
    /// Whether an entry of this kind may be a payment of one agent to another.
    #[must_use]
    pub const fn may_pay(self) -> bool {
        matches!(
            self,
            Self::EscrowRelease | Self::ChannelTransfer | Self::ChannelPayout | Self::Reward
        )
    }
}
