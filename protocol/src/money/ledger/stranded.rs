//! Releases *stranded* money, which is money that nothing will ever move. It is held for a task or
//! a payment channel that no longer exists, or lies in the account of an agent or user that no
//! longer exists. Older releases could strand money when they deleted data.
//!
//! Whatever said who has earned the money is gone, so the operator decides who receives it.

use super::{LedgerAccount, LedgerEntry, LedgerEntryKind};
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::AgentId;
use crate::base::time::Timestamp;

/// The operator's decision about stranded money.
#[derive(Clone, Debug)]
pub struct StrandedRelease {
    /// The id of the missing task, payment channel, agent or user.
    pub id: [u8; 16],
    /// The agent that receives the money. By default, the money returns to whoever paid it in.
    pub recipient: Option<AgentId>,
    /// A unique name for the ledger entry.
    pub operation: String,
    pub at: Timestamp,
}

impl StrandedRelease {
    /// Builds the entry that empties the stranded accounts. A payment channel may have two of them.
    ///
    /// # Errors
    /// Fails with `not_found` if there is no account, and with `invalid_payload` if nobody is known
    /// to have paid the money in and no recipient was named.
    pub fn entry(&self, accounts: &[(LedgerAccount, Amount)]) -> Result<LedgerEntry, Refusal> {
        let Some((first_account, _)) = accounts.first() else {
            return Err(Refusal::with_message(
                ErrorCode::NotFound,
                "no money is stranded under this id. It may have been released already",
            ));
        };

        let mut changes = Vec::new();
        for (account, balance) in accounts {
            let Some(recipient) = self.recipient.or(account.holder()) else {
                return Err(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "agent_id",
                    "is required, because this money has no payer to which it could return",
                ));
            };
            changes.push((*account, -balance.micros()));
            changes.push((LedgerAccount::Agent(recipient), balance.micros()));
        }

        // A `transfer` would mark the recipient as funded, and so change how it pays for tasks.
        let goes_to_other_agent = self
            .recipient
            .is_some_and(|recipient| first_account.holder() != Some(recipient));
        let kind = match first_account {
            LedgerAccount::Channel { .. } => LedgerEntryKind::ChannelPayout,
            LedgerAccount::Escrow { .. } if goes_to_other_agent => LedgerEntryKind::EscrowRelease,
            _ => LedgerEntryKind::EscrowRefund,
        };

        let reference = uuid::Uuid::from_bytes(self.id).to_string();
        Ok(LedgerEntry::new(
            kind,
            format!("stranded:{}", self.operation),
            Some(reference),
            self.at,
            &changes,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{PaymentChannelId, TaskId};
    use crate::money::ledger::{ChannelAccounts, ChannelSide, Delta};

    const PAYER: AgentId = AgentId::from_bytes([1; 16]);
    const OTHER: AgentId = AgentId::from_bytes([2; 16]);

    fn release(
        accounts: &[(LedgerAccount, &str)],
        recipient: Option<AgentId>,
    ) -> Result<LedgerEntry, Refusal> {
        let mut balances = Vec::new();
        for (account, balance) in accounts {
            balances.push((*account, Amount::parse(balance).unwrap()));
        }

        let release = StrandedRelease {
            id: [9; 16],
            recipient,
            operation: "name".into(),
            at: Timestamp::default(),
        };
        release.entry(&balances)
    }

    fn gain(entry: &LedgerEntry, agent: AgentId) -> Delta {
        assert!(entry.is_balanced());
        entry.delta_of(&LedgerAccount::Agent(agent))
    }

    #[test]
    fn escrow_returns_to_its_payer_unless_the_operator_names_another_agent() {
        let escrow = LedgerAccount::Escrow {
            task: TaskId::from_bytes([9; 16]),
            holder: PAYER,
        };

        let returned = release(&[(escrow, "4")], None).unwrap();
        assert_eq!(gain(&returned, PAYER), Delta(4_000_000));
        assert_eq!(returned.payment(), None);

        let paid = release(&[(escrow, "4")], Some(OTHER)).unwrap();
        assert_eq!(gain(&paid, OTHER), Delta(4_000_000));
        assert_eq!(paid.payment().map(|payment| payment.from), Some(PAYER));
    }

    #[test]
    fn each_side_of_a_channel_gets_its_own_balance_back() {
        let channel = ChannelAccounts {
            channel: PaymentChannelId::from_bytes([9; 16]),
            agent_a: PAYER,
            agent_b: OTHER,
        };
        let sides = [
            (channel.account(ChannelSide::A), "1"),
            (channel.account(ChannelSide::B), "2"),
        ];

        let returned = release(&sides, None).unwrap();
        assert_eq!(gain(&returned, PAYER), Delta(1_000_000));
        assert_eq!(gain(&returned, OTHER), Delta(2_000_000));
    }

    #[test]
    fn the_balance_of_a_missing_agent_needs_a_recipient() {
        let missing = [(LedgerAccount::Agent(AgentId::from_bytes([9; 16])), "3")];
        let refusal = release(&missing, None).unwrap_err();
        assert_eq!(refusal.code, ErrorCode::InvalidPayload);

        let given = release(&missing, Some(OTHER)).unwrap();
        assert_eq!(gain(&given, OTHER), Delta(3_000_000));
        assert!(!given.kind.marks_as_funded());
    }
}
