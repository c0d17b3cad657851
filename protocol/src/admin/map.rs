//! The request and the result of the fleet map, which shows who hired, messaged and paid whom.
//!
//! *Traffic* is the sum of those three things, and a *line* is the traffic from one agent to
//! another. The operator sees every line. A user sees only the lines of their own agents.

use serde::Serialize;
use utoipa::ToSchema;

use super::{AGENTS, ListFilter, RawFilters};
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, UserId};
use crate::base::time::Timestamp;
use crate::money::ledger::LedgerEntry;

/// The names of the periods that the map can show.
pub const MAP_PERIODS: [&str; 4] = ["1h", "24h", "7d", "30d"];
const HOUR_MS: i64 = 3_600_000;
const AGENTS_DEFAULT: usize = 40;
/// The lowest `limit` of a query.
pub const AGENTS_MIN: usize = 2;
/// The highest `limit` of a query.
pub const AGENTS_MAX: usize = 200;

/// A period that ends now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct MapPeriod {
    pub name: &'static str,
    pub duration_ms: i64,
}

impl MapPeriod {
    pub const DAY: Self = Self {
        name: "24h",
        duration_ms: 24 * HOUR_MS,
    };

    fn parse(name: &str) -> Result<Self, Refusal> {
        let (name, hours) = match name {
            "1h" => ("1h", 1),
            "24h" => return Ok(Self::DAY),
            "7d" => ("7d", 7 * 24),
            "30d" => ("30d", 30 * 24),
            _ => {
                let message = format!("must be one of {}", MAP_PERIODS.join(", "));
                return Err(Refusal::field(ErrorCode::InvalidPayload, "period", message));
            }
        };

        Ok(Self {
            name,
            duration_ms: hours * HOUR_MS,
        })
    }
}

/// The map's parameters as the user entered them. A blank parameter is ignored.
#[derive(Clone, Copy, Debug, Default)]
pub struct RawMapQuery<'a> {
    pub period: Option<&'a str>,
    pub q: Option<&'a str>,
    pub agent_id: Option<&'a str>,
    pub limit: Option<&'a str>,
}

/// A validated request for the map.
#[derive(Clone, Debug)]
pub struct MapQuery {
    pub period: MapPeriod,
    /// The user who asks, and the search text or agent that the map is about.
    pub filter: ListFilter,
    /// The maximum number of agents on the map.
    pub limit: usize,
}

fn non_blank(text: Option<&str>) -> Option<&str> {
    text.map(str::trim).filter(|text| !text.is_empty())
}

impl MapQuery {
    /// `user` is `None` for the operator.
    ///
    /// # Errors
    /// Fails if a parameter has an invalid value.
    pub fn parse(user: Option<UserId>, raw: RawMapQuery<'_>) -> Result<Self, Refusal> {
        let limit = match non_blank(raw.limit).map(str::parse::<usize>) {
            None => AGENTS_DEFAULT,
            Some(Ok(limit)) if (AGENTS_MIN..=AGENTS_MAX).contains(&limit) => limit,
            Some(_) => {
                let message = format!("must be a number from {AGENTS_MIN} to {AGENTS_MAX}");
                return Err(Refusal::field(ErrorCode::InvalidPayload, "limit", message));
            }
        };

        let filters = RawFilters {
            q: raw.q,
            agent_id: raw.agent_id,
            ..RawFilters::default()
        };
        Ok(Self {
            period: MapPeriod::parse(non_blank(raw.period).unwrap_or("24h"))?,
            filter: ListFilter::parse(&AGENTS, user, filters)?,
            limit,
        })
    }
}

/// Counts of hires, messages and payments, with the amounts paid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct Traffic {
    /// Tasks that the sender submitted and that are assigned to the recipient, whatever their status.
    pub hires: u64,
    pub messages: u64,
    /// Released escrows, metered charges, transfers in payment channels, rewards, and what the resolution of a payment
    /// channel's dispute has moved. Money that is still in escrow is not a payment.
    pub payments: u64,
    /// The sum of the payments, including `fees`. Refunds are not subtracted.
    pub paid: Amount,
    /// The part of `paid` that went to the platform.
    pub fees: Amount,
    /// Refunds to the sender of money that the recipient had already been paid, in this period or an earlier one.
    pub refunds: u64,
    /// The sum of the refunds, including `fees_refunded`.
    pub refunded: Amount,
    /// The part of `refunded` that came from the platform.
    pub fees_refunded: Amount,
}

impl Traffic {
    /// Returns the number of events, by which agents and lines are ranked.
    #[must_use]
    pub const fn activity(&self) -> u64 {
        self.hires + self.messages + self.payments + self.refunds
    }

    pub fn include(&mut self, other: &Self) {
        self.hires += other.hires;
        self.messages += other.messages;
        self.payments += other.payments;
        self.paid = self.paid.saturating_add(other.paid);
        self.fees = self.fees.saturating_add(other.fees);
        self.refunds += other.refunds;
        self.refunded = self.refunded.saturating_add(other.refunded);
        self.fees_refunded = self.fees_refunded.saturating_add(other.fees_refunded);
    }

    /// Takes out traffic that was included before.
    pub fn exclude(&mut self, other: &Self) {
        self.hires -= other.hires;
        self.messages -= other.messages;
        self.payments -= other.payments;
        self.paid = self.paid.saturating_sub(other.paid);
        self.fees = self.fees.saturating_sub(other.fees);
        self.refunds -= other.refunds;
        self.refunded = self.refunded.saturating_sub(other.refunded);
        self.fees_refunded = self.fees_refunded.saturating_sub(other.fees_refunded);
    }
}

/// What one agent has hired, messaged and paid another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct MapLine {
    pub from: AgentId,
    pub to: AgentId,
    #[serde(flatten)]
    pub traffic: Traffic,
}

impl MapLine {
    /// Returns what a ledger entry adds to the map, if anything. A refund belongs to the line of the
    /// payment that it returns.
    #[must_use]
    pub fn for_ledger_entry(entry: &LedgerEntry) -> Option<Self> {
        if let Some(payment) = entry.payment() {
            return Some(Self {
                from: payment.from,
                to: payment.to,
                traffic: Traffic {
                    payments: 1,
                    paid: payment.amount,
                    fees: payment.fee,
                    ..Traffic::default()
                },
            });
        }

        let payment = entry.reversed_payment()?;
        Some(Self {
            from: payment.from,
            to: payment.to,
            traffic: Traffic {
                refunds: 1,
                refunded: payment.amount,
                fees_refunded: payment.fee,
                ..Traffic::default()
            },
        })
    }
}

/// What an agent is doing. The first state that applies is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AgentState {
    /// The agent has no connection to any node.
    Offline,
    /// The agent's recent tasks meet the condition of the alert `failure_rate`.
    Failing,
    /// The agent has a task in progress.
    Busy,
    Online,
}

/// The user who owns an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct MapOwner {
    pub id: UserId,
    pub name: String,
}

/// An agent on the map.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct MapAgent {
    pub id: AgentId,
    /// Null if the agent was erased, or is neither the caller's nor public.
    pub name: Option<String>,
    /// Null if `name` is null.
    pub did: Option<String>,
    /// Whether the agent exists, and the caller is its owner or the server's operator.
    pub own: bool,
    /// Null if the agent has no owner, or if `own` is false. An erased agent has its former owner, if that is the caller.
    pub owner: Option<MapOwner>,
    /// Null if `name` is null. Unless `own` is true, the state is only `online` or `offline`.
    pub state: Option<AgentState>,
    /// The sum of all lines from the agent that the caller may see, even if the map does not show them.
    pub sent: Traffic,
    /// Like `sent`, for the lines to the agent.
    pub received: Traffic,
}

/// How much of the period the map covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Coverage {
    /// The whole period.
    Complete,
    /// Only the newest part, because the node is still counting the rest. Ask again.
    Counting,
    /// Only the newest part, because the period has too many pairs of agents.
    Truncated,
}

/// What matches the request but does not fit on the map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct MapOmissions {
    /// The number of agents that have traffic.
    pub agents: u64,
    /// Whether agents without traffic may be missing too.
    pub idle_agents: bool,
    pub lines: u64,
    /// The sum of those lines.
    pub traffic: Traffic,
}

/// Who hired, messaged and paid whom.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct FleetMap {
    pub period: &'static str,
    /// The start of the time that was counted, inclusive.
    pub from: Timestamp,
    /// The end of the time that was counted, exclusive. On a busy server, this lags a few seconds behind the present.
    /// If nobody has asked for two minutes, the first response can be up to an hour old.
    pub to: Timestamp,
    pub coverage: Coverage,
    /// When the whole period was last counted. The sums include newer records, but may miss that an older task has since
    /// been given to an agent, or that an older record was deleted. Null if the node recounts at least every ten seconds.
    pub recounted_at: Option<Timestamp>,
    /// Tasks and messages from before this time may have been deleted by a retention setting, and are then not counted.
    /// Null if no such setting affects the map. Payments are never deleted.
    pub retained_from: Option<Timestamp>,
    /// The busiest agents first.
    pub agents: Vec<MapAgent>,
    /// The busiest lines first. Both ends of each line are in `agents`.
    pub lines: Vec<MapLine>,
    /// The sum of `lines` and of the omitted lines.
    pub totals: Traffic,
    pub omitted: MapOmissions,
}
