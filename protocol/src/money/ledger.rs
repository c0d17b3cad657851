//! The double-entry ledger. Amounts are integers in micro-units (millionths).
//!
//! Every movement of money is one *entry*. An entry consists of *postings*, each of which changes
//! one account, and its postings sum to zero. Each entry has a unique operation name, so the same
//! movement cannot be applied twice.
//!
//! This module builds the entries. The store applies each entry in the same transaction as the
//! change that caused it, such as the completion of a task.
//!
//! Two kinds of account hold money temporarily. An escrow account holds a task's price from the
//! task's creation until its end. A *payment channel* holds the deposits of two agents that pay
//! each other with signed transfers. The channel has one account (*side*) for each agent.

mod payment;
pub mod stranded;

use std::fmt;

use serde::{Serialize, Serializer};
use sha2::{Digest as _, Sha256};

pub use self::payment::AgentPayment;
use crate::base::amount::Amount;
use crate::base::ids::{
    AgentId, EntryId, IdEntropy, LedgerEntryId, PaymentChannelId, TaskId, UserId,
};
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;

/// A side of a payment channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ChannelSide {
    A,
    B,
}

impl ChannelSide {
    #[must_use]
    pub const fn other(self) -> Self {
        match self {
            Self::A => Self::B,
            Self::B => Self::A,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LedgerAccount {
    Agent(AgentId),
    User(UserId),
    /// A task's price, which stays in escrow until the task ends. `holder` is the client that paid
    /// it.
    Escrow {
        task: TaskId,
        holder: AgentId,
    },
    /// One side of a payment channel; `holder` is the agent of that side.
    Channel {
        channel: PaymentChannelId,
        side: ChannelSide,
        holder: AgentId,
    },
    /// The account that stands for the outside world. When the server's operator adds money to
    /// another account, the money comes from this account. When the operator takes money out, the
    /// money goes here. This is the only account that may be negative.
    External,
    Fees,
}

/// The key of an account in the store. Its parts are the kind, the id and the payment channel side
/// (or 0).
pub type AccountKey = (&'static str, [u8; 16], i16);

impl LedgerAccount {
    #[must_use]
    pub fn key(&self) -> AccountKey {
        match self {
            Self::Agent(id) => ("agent", *id.as_bytes(), 0),
            Self::User(id) => ("user", *id.as_bytes(), 0),
            Self::Escrow { task, .. } => ("escrow", *task.as_bytes(), 0),
            Self::Channel {
                channel,
                side: ChannelSide::A,
                ..
            } => ("channel", *channel.as_bytes(), 1),
            Self::Channel {
                channel,
                side: ChannelSide::B,
                ..
            } => ("channel", *channel.as_bytes(), 2),
            Self::External => ("external", [0; 16], 0),
            Self::Fees => ("fees", [0; 16], 0),
        }
    }

    /// The agent whose money an escrow or channel account holds.
    #[must_use]
    pub const fn holder(&self) -> Option<AgentId> {
        match self {
            Self::Escrow { holder, .. } | Self::Channel { holder, .. } => Some(*holder),
            _ => None,
        }
    }

    /// Rebuilds an account from its stored columns, which come from `key` and `holder`.
    #[must_use]
    pub fn from_key(kind: &str, id: [u8; 16], side: i16, holder: Option<AgentId>) -> Option<Self> {
        Some(match (kind, side, holder) {
            ("agent", 0, None) => Self::Agent(AgentId::from_bytes(id)),
            ("user", 0, None) => Self::User(UserId::from_bytes(id)),
            ("escrow", 0, Some(holder)) => Self::Escrow {
                task: TaskId::from_bytes(id),
                holder,
            },
            ("channel", 1 | 2, Some(holder)) => Self::Channel {
                channel: PaymentChannelId::from_bytes(id),
                side: if side == 1 {
                    ChannelSide::A
                } else {
                    ChannelSide::B
                },
                holder,
            },
            ("external", 0, None) => Self::External,
            ("fees", 0, None) => Self::Fees,
            _ => return None,
        })
    }

    /// Whether the account may be below zero.
    #[must_use]
    pub const fn may_be_negative(&self) -> bool {
        matches!(self, Self::External)
    }
}

text_forms! {
    /// The kind of a ledger entry.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    #[schema(as = LedgerEntryKind)]
    pub enum LedgerEntryKind {
        /// The operator put money in.
        Credit = "credit",
        /// The operator took money out.
        Debit = "debit",
        /// A user moved money between their own accounts.
        Transfer = "transfer",
        /// A client's money is held for a task.
        EscrowHold = "escrow_hold",
        /// An escrow was released to the provider.
        EscrowRelease = "escrow_release",
        /// An escrow was refunded to the client.
        EscrowRefund = "escrow_refund",
        /// A side of a payment channel made its deposit.
        ChannelDeposit = "channel_deposit",
        /// From one side of a payment channel to the other.
        ChannelTransfer = "channel_transfer",
        /// A payment channel was paid out.
        ChannelPayout = "channel_payout",
        /// An agent rewarded another for a knowledge entry.
        Reward = "reward",
        /// A provider and the platform put a payment back into escrow, in order to refund it.
        Reversal = "reversal",
    }
}

impl LedgerEntryKind {
    /// Returns whether this kind of entry marks the receiving account as funded (see
    /// [`Balance::is_funded`]). Income from other agents does not count as funding.
    #[must_use]
    pub const fn marks_as_funded(self) -> bool {
        matches!(self, Self::Credit | Self::Transfer)
    }
}

/// A change of one account, in micro-units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Posting {
    pub account: LedgerAccount,
    /// Never 0.
    pub delta: Delta,
}

/// A signed number of micro-units, shown as a decimal string.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Delta(pub i64);

impl fmt::Display for Delta {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size = Amount::from_micros(self.0.saturating_abs()).unwrap_or_default();
        write!(f, "{}{size}", if self.0 < 0 { "-" } else { "" })
    }
}

impl fmt::Debug for Delta {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Delta {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// One movement of money.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LedgerEntry {
    /// The id is derived from the time and the operation name, so building an entry needs no
    /// randomness.
    pub id: LedgerEntryId,
    pub kind: LedgerEntryKind,
    /// The unique name of the operation. The store rejects a second entry with the same name.
    pub operation: String,
    /// A reference that the entry's creator chose, or the id of the related task or payment
    /// channel.
    pub reference: Option<String>,
    pub at: Timestamp,
    /// The changes to the accounts, with one posting for each account. The postings sum to 0. They
    /// are sorted to match the order in which the store locks accounts.
    pub postings: Vec<Posting>,
}

/// Why a posting cannot be applied to an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PostingError {
    /// The account has insufficient funds. The value is the current balance.
    InsufficientFunds(Amount),
    Overflow,
}

impl LedgerEntry {
    fn new(
        kind: LedgerEntryKind,
        operation: String,
        reference: Option<String>,
        at: Timestamp,
        changes: &[(LedgerAccount, i64)],
    ) -> Self {
        let mut postings: Vec<Posting> = Vec::with_capacity(changes.len());
        for (account, micros) in changes.iter().filter(|(_, micros)| *micros != 0) {
            postings.push(Posting {
                account: *account,
                delta: Delta(*micros),
            });
        }

        // Merge the postings that affect the same account.
        postings.sort_by_key(|posting| posting.account.key());
        postings.dedup_by(|next, previous| {
            let is_same = next.account.key() == previous.account.key();
            if is_same {
                previous.delta.0 = previous.delta.0.saturating_add(next.delta.0);
            }
            is_same
        });

        postings.retain(|posting| posting.delta.0 != 0);
        Self {
            id: entry_id(at, &operation),
            kind,
            operation,
            reference,
            at,
            postings,
        }
    }

    /// Whether the entry moves money and sums to zero. The store rejects any other entry.
    #[must_use]
    pub fn is_balanced(&self) -> bool {
        let sum: i128 = self
            .postings
            .iter()
            .map(|posting| i128::from(posting.delta.0))
            .sum();
        sum == 0 && !self.postings.is_empty()
    }

    /// The entry's change to an account; 0 if there is none.
    #[must_use]
    pub fn delta_of(&self, account: &LedgerAccount) -> Delta {
        let posting = self
            .postings
            .iter()
            .find(|posting| posting.account.key() == account.key());
        posting.map_or(Delta(0), |posting| posting.delta)
    }
}

impl Posting {
    /// Returns the account's balance after this posting. Fails on insufficient funds or overflow.
    pub fn balance_after(&self, balance: i64) -> Result<i64, PostingError> {
        let new_balance = balance
            .checked_add(self.delta.0)
            .ok_or(PostingError::Overflow)?;
        if new_balance < 0 && !self.account.may_be_negative() {
            return Err(PostingError::InsufficientFunds(
                Amount::from_micros(balance).unwrap_or_default(),
            ));
        }
        Ok(new_balance)
    }
}

fn entry_id(at: Timestamp, operation: &str) -> LedgerEntryId {
    let digest = Sha256::digest(operation.as_bytes());
    let mut entropy: IdEntropy = [0; 10];
    for (byte, digest_byte) in entropy.iter_mut().zip(digest.iter()) {
        *byte = *digest_byte;
    }
    LedgerEntryId::new(at, entropy)
}

/// Generates a unique operation name for an entry whose creator did not choose one.
#[must_use]
pub fn generate_operation_name(at: Timestamp, entropy: IdEntropy) -> String {
    format!("id:{}", LedgerEntryId::new(at, entropy))
}

fn owner_name(account: &LedgerAccount) -> String {
    match account {
        LedgerAccount::Agent(id) => format!("agent:{id}"),
        LedgerAccount::User(id) => format!("user:{id}"),
        other => other.key().0.to_owned(),
    }
}

/// Builds the entry with which the operator adds money to an account. `name` identifies this
/// credit, so that it cannot be applied twice. Each credit to an account needs a different name.
#[must_use]
pub fn credit(
    to: LedgerAccount,
    amount: Amount,
    name: &str,
    reference: Option<String>,
    at: Timestamp,
) -> LedgerEntry {
    let operation = format!("credit:{}:{name}", owner_name(&to));
    let changes = [
        (LedgerAccount::External, -amount.micros()),
        (to, amount.micros()),
    ];
    LedgerEntry::new(LedgerEntryKind::Credit, operation, reference, at, &changes)
}

/// Builds the entry with which the operator takes money out of an account.
#[must_use]
pub fn debit(
    from: LedgerAccount,
    amount: Amount,
    name: &str,
    reference: Option<String>,
    at: Timestamp,
) -> LedgerEntry {
    let operation = format!("debit:{}:{name}", owner_name(&from));
    let changes = [
        (from, -amount.micros()),
        (LedgerAccount::External, amount.micros()),
    ];
    LedgerEntry::new(LedgerEntryKind::Debit, operation, reference, at, &changes)
}

/// Builds the entry with which a user moves money between two of their own accounts.
#[must_use]
pub fn transfer(
    by: UserId,
    from: LedgerAccount,
    to: LedgerAccount,
    amount: Amount,
    name: &str,
    reference: Option<String>,
    at: Timestamp,
) -> LedgerEntry {
    let changes = [(from, -amount.micros()), (to, amount.micros())];
    LedgerEntry::new(
        LedgerEntryKind::Transfer,
        format!("transfer:{by}:{name}"),
        reference,
        at,
        &changes,
    )
}

/// Builds the entry with which one agent rewards another for an item in their team's knowledge
/// base.
#[must_use]
pub fn reward(
    knowledge: EntryId,
    from: AgentId,
    to: AgentId,
    amount: Amount,
    name: &str,
    at: Timestamp,
) -> LedgerEntry {
    let changes = [
        (LedgerAccount::Agent(from), -amount.micros()),
        (LedgerAccount::Agent(to), amount.micros()),
    ];
    let operation = format!("reward:{knowledge}:{from}:{name}");
    LedgerEntry::new(
        LedgerEntryKind::Reward,
        operation,
        Some(knowledge.to_string()),
        at,
        &changes,
    )
}

/// Returns the operation name of a task's entry. `step` tells the task's entries apart.
#[must_use]
pub fn task_operation(task: TaskId, step: &str) -> String {
    format!("task:{task}:{step}")
}

pub(crate) fn task_entry(
    kind: LedgerEntryKind,
    task: TaskId,
    step: &str,
    at: Timestamp,
    changes: &[(LedgerAccount, i64)],
) -> LedgerEntry {
    LedgerEntry::new(
        kind,
        task_operation(task, step),
        Some(task.to_string()),
        at,
        changes,
    )
}

/// The step of the entry that moves a task's price into escrow.
pub const HOLD_STEP: &str = "hold";

/// Moves a task's price into escrow.
#[must_use]
pub fn escrow_hold(task: TaskId, client: AgentId, price: Amount, at: Timestamp) -> LedgerEntry {
    let escrow = LedgerAccount::Escrow {
        task,
        holder: client,
    };
    let changes = [
        (LedgerAccount::Agent(client), -price.micros()),
        (escrow, price.micros()),
    ];
    task_entry(LedgerEntryKind::EscrowHold, task, HOLD_STEP, at, &changes)
}

/// The two agents of a payment channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChannelAccounts {
    pub channel: PaymentChannelId,
    pub agent_a: AgentId,
    pub agent_b: AgentId,
}

impl ChannelAccounts {
    fn agent(&self, side: ChannelSide) -> AgentId {
        match side {
            ChannelSide::A => self.agent_a,
            ChannelSide::B => self.agent_b,
        }
    }

    /// The account of a side.
    #[must_use]
    pub fn account(&self, side: ChannelSide) -> LedgerAccount {
        LedgerAccount::Channel {
            channel: self.channel,
            side,
            holder: self.agent(side),
        }
    }

    fn entry(
        &self,
        kind: LedgerEntryKind,
        step: &str,
        at: Timestamp,
        changes: &[(LedgerAccount, i64)],
    ) -> LedgerEntry {
        let operation = format!("channel:{}:{step}", self.channel);
        LedgerEntry::new(kind, operation, Some(self.channel.to_string()), at, changes)
    }

    /// Builds the entry that moves a side's deposit into the channel. Returns `None` if the deposit
    /// is zero.
    #[must_use]
    pub fn deposit(&self, side: ChannelSide, amount: Amount, at: Timestamp) -> Option<LedgerEntry> {
        let step = if side == ChannelSide::A {
            "open"
        } else {
            "accept"
        };
        let changes = [
            (LedgerAccount::Agent(self.agent(side)), -amount.micros()),
            (self.account(side), amount.micros()),
        ];
        Some(self.entry(LedgerEntryKind::ChannelDeposit, step, at, &changes))
            .filter(LedgerEntry::is_balanced)
    }

    /// Builds the entry for a transfer that both agents have signed.
    #[must_use]
    pub fn transfer(
        &self,
        from: ChannelSide,
        amount: Amount,
        nonce: u64,
        at: Timestamp,
    ) -> LedgerEntry {
        let changes = [
            (self.account(from), -amount.micros()),
            (self.account(from.other()), amount.micros()),
        ];
        self.entry(
            LedgerEntryKind::ChannelTransfer,
            &format!("transfer:{nonce}"),
            at,
            &changes,
        )
    }

    /// Builds the entry that empties the channel. `balances` are the current balances of sides A
    /// and B, and `payouts` are the amounts that their agents receive. The entry's operation name
    /// depends only on the channel, and the store rejects duplicate names. A channel can therefore
    /// be paid out only once.
    #[must_use]
    pub fn payout(
        &self,
        balances: (Amount, Amount),
        payouts: (Amount, Amount),
        at: Timestamp,
    ) -> Option<LedgerEntry> {
        let changes = [
            (self.account(ChannelSide::A), -balances.0.micros()),
            (self.account(ChannelSide::B), -balances.1.micros()),
            (LedgerAccount::Agent(self.agent_a), payouts.0.micros()),
            (LedgerAccount::Agent(self.agent_b), payouts.1.micros()),
        ];
        Some(self.entry(LedgerEntryKind::ChannelPayout, "payout", at, &changes))
            .filter(LedgerEntry::is_balanced)
    }
}

/// An agent's or user's balance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Balance {
    /// Whether the operator or the owner has ever put money into the account. A funded agent pays
    /// for its tasks through the ledger.
    pub is_funded: bool,
    /// The money in the holder's own account.
    pub available: Amount,
    /// The holder's money that is in escrow for tasks or deposited in payment channels.
    pub escrow: Amount,
}

/// A consistency check of the whole ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[schema(as = Audit)]
pub struct LedgerAudit {
    /// Number of accounts.
    pub accounts: u64,
    /// Number of entries.
    pub entries: u64,
    /// Entries whose postings do not sum to zero: always 0.
    pub unbalanced_entries: u64,
    /// Accounts whose balance differs from the sum of their postings: always 0.
    pub mismatched_accounts: u64,
    /// The sum of all account balances in micro-units, which is always 0.
    pub sum_micros: i64,
    /// Accounts whose money has no way out, because their task, payment channel, agent or user is gone. Should be 0.
    pub stranded_accounts: u64,
    /// The money in those accounts, in micro-units.
    pub stranded_micros: i64,
}

/// Balances of the system accounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LedgerTotals {
    /// Platform fees not yet withdrawn.
    pub fees: Amount,
    /// The balance of the account that stands for the outside world. All money enters the system
    /// from that account, so this is the total money in the system with a minus sign.
    pub external: Delta,
    /// The sum of all accounts, which is always 0.
    pub sum: Delta,
}

#[cfg(test)]
mod tests;
