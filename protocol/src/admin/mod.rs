//! Defines the lists that the web console and the admin endpoints offer, with their filters and row
//! types.
//!
//! The operator sees the rows of all users, while a user sees only their own rows.
//!
//! Some lists have special statuses. The status `held` selects the tasks that have a hold, and
//! those that a rule keeps from starting.

pub mod live;
pub mod map;
pub mod payment;
pub mod report;
pub mod schedule;
pub mod stored;
pub mod traffic;
pub mod unclaimable;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use uuid::Uuid;

use self::map::Coverage;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::ids::{AgentId, UserId};
use crate::base::time::Timestamp;
use crate::money::ledger::Delta;
use crate::realtime::app::parse_key_name;
use crate::tasks::selection::CommonTaskFilters;

const TEXT_BYTES_MAX: usize = 512;

/// Identifies a list, and says where its rows come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdminList {
    Stored(StoredList),
    Live(LiveList),
}

/// A list that is read from the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredList {
    Agents,
    Tasks,
    Queues,
    Rules,
    Schedules,
    Failures,
    Messages,
    Teams,
    Negotiations,
    Balances,
    Transactions,
    Payments,
    StrandedMoney,
    PaymentChannels,
    Webhooks,
    Keys,
    Apps,
    AppKeys,
    Instances,
    Storage,
}

/// A list that is collected from the memory of all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LiveList {
    Connections,
    Channels,
    Alerts,
    Nodes,
    Pools,
}

/// A list with its name and the filters that apply to it.
#[derive(Debug, Serialize)]
pub struct ListDefinition {
    #[serde(skip)]
    pub list: AdminList,
    pub name: &'static str,
    pub title: &'static str,
    /// Describes the fields that the search text `q` is compared with.
    pub searches: &'static str,
    pub statuses: &'static [&'static str],
    /// Whether the list can be filtered by agent.
    pub by_agent: bool,
    /// Whether the list can be filtered by capability.
    pub by_capability: bool,
    /// Whether the list accepts the task filters of a [`CommonTaskFilters`], such as tags.
    pub by_selection: bool,
    /// Whether each row goes from one agent to another. Such a list can be filtered by either of
    /// them, and by creation time.
    pub by_direction: bool,
}

impl ListDefinition {
    const fn new(
        list: AdminList,
        name: &'static str,
        title: &'static str,
        searches: &'static str,
    ) -> Self {
        Self {
            list,
            name,
            title,
            searches,
            statuses: &[],
            by_agent: true,
            by_capability: false,
            by_selection: false,
            by_direction: false,
        }
    }

    const fn statuses(self, statuses: &'static [&'static str]) -> Self {
        Self { statuses, ..self }
    }

    const fn by_capability(self) -> Self {
        Self {
            by_capability: true,
            ..self
        }
    }

    const fn by_selection(self) -> Self {
        Self {
            by_selection: true,
            ..self
        }
    }

    const fn by_direction(self) -> Self {
        Self {
            by_direction: true,
            ..self
        }
    }

    const fn without_agents(self) -> Self {
        Self {
            by_agent: false,
            ..self
        }
    }
}

pub const AGENTS: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Agents),
    "agents",
    "Agents",
    "Name, DID or id",
)
.statuses(&[
    "online",
    "offline",
    "active",
    "inactive",
    "draft",
    "suspended",
    "banned",
])
.by_capability();
pub const TASKS: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Tasks),
    "tasks",
    "Tasks",
    "End user, task id or hiring id",
)
.statuses(&[
    "open",
    "waiting",
    "parked",
    "held",
    "stuck",
    "dead_letter",
    "disputed",
    "pending",
    "in_progress",
    "completed",
    "failed",
    "cancelled",
])
.by_capability()
.by_selection()
.by_direction();
pub const FAILURES: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Failures),
    "failures",
    "Failures",
    "End user, task id or hiring id",
)
.by_capability()
.by_selection();
pub const RULES: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Rules),
    "rules",
    "Rules",
    "Name",
)
.without_agents();
pub const SCHEDULES: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Schedules),
    "schedules",
    "Schedules",
    "Name, end user or id",
)
.statuses(&["active", "failing", "paused", "ended"]);
pub const QUEUES: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Queues),
    "queues",
    "Queues",
    "Capability",
);
pub const MESSAGES: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Messages),
    "messages",
    "Messages",
    "Type or id",
)
.statuses(&[
    "waiting",
    "dead_letter",
    "queued",
    "delivered",
    "acknowledged",
    "rejected",
    "failed",
    "expired",
])
.by_direction();
pub const TEAMS: ListDefinition =
    ListDefinition::new(AdminList::Stored(StoredList::Teams), "teams", "Teams", "Id");
pub const NEGOTIATIONS: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Negotiations),
    "negotiations",
    "Negotiations",
    "Negotiation or agreement id",
)
.statuses(&["open", "accepted", "rejected", "expired"]);
pub const BALANCES: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Balances),
    "balances",
    "Balances",
    "Agent or user id",
);
pub const TRANSACTIONS: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Transactions),
    "transactions",
    "Transactions",
    "Reference or id",
);
pub const PAYMENTS: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Payments),
    "payments",
    "Payments",
    "Task, payment channel or entry id",
)
.by_direction();
pub const STRANDED_MONEY: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::StrandedMoney),
    "stranded",
    "Stranded money",
    "Id",
);
pub const PAYMENT_CHANNELS: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::PaymentChannels),
    "payment-channels",
    "Payment channels",
    "Id",
)
.statuses(&[
    "pending",
    "open",
    "disputed",
    "closed",
    "expired",
    "cancelled",
]);
pub const WEBHOOKS: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Webhooks),
    "webhooks",
    "Webhooks",
    "URL or id",
)
.statuses(&["active", "failing", "disabled"]);
pub const KEYS: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Keys),
    "keys",
    "Keys and tokens",
    "Label or id",
);
pub const APPS: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Apps),
    "apps",
    "Apps",
    "App or user id",
)
.without_agents();
pub const APP_KEYS: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::AppKeys),
    "app-keys",
    "App keys",
    "Key or app id",
)
.without_agents();
pub const INSTANCES: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Instances),
    "instances",
    "Instances",
    "Part of class/name",
)
.without_agents();
pub const STORAGE: ListDefinition = ListDefinition::new(
    AdminList::Stored(StoredList::Storage),
    "storage",
    "Storage",
    "User's name or id",
)
.without_agents();
pub const CONNECTIONS: ListDefinition = ListDefinition::new(
    AdminList::Live(LiveList::Connections),
    "connections",
    "Connections",
    "Address, topic, node, peer or id",
);
pub const CHANNELS: ListDefinition = ListDefinition::new(
    AdminList::Live(LiveList::Channels),
    "channels",
    "Channels",
    "Name or app id",
)
.without_agents();
pub const ALERTS: ListDefinition = ListDefinition::new(
    AdminList::Live(LiveList::Alerts),
    "alerts",
    "Alerts",
    "Type",
);
pub const NODES: ListDefinition =
    ListDefinition::new(AdminList::Live(LiveList::Nodes), "nodes", "Nodes", "Name")
        .without_agents();

pub const LISTINGS: [&ListDefinition; 24] = [
    &AGENTS,
    &TASKS,
    &FAILURES,
    &QUEUES,
    &RULES,
    &SCHEDULES,
    &CONNECTIONS,
    &INSTANCES,
    &MESSAGES,
    &TEAMS,
    &NEGOTIATIONS,
    &BALANCES,
    &TRANSACTIONS,
    &PAYMENTS,
    &STRANDED_MONEY,
    &PAYMENT_CHANNELS,
    &WEBHOOKS,
    &ALERTS,
    &KEYS,
    &STORAGE,
    &APPS,
    &APP_KEYS,
    &CHANNELS,
    &NODES,
];

/// The filters as the user entered them, before validation. Blank filters are ignored.
#[derive(Clone, Copy, Debug, Default)]
pub struct RawFilters<'a> {
    pub q: Option<&'a str>,
    pub status: Option<&'a str>,
    pub agent_id: Option<&'a str>,
    pub from_agent_id: Option<&'a str>,
    pub to_agent_id: Option<&'a str>,
    pub capability: Option<&'a str>,
}

/// The validated filters of a list request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListFilter {
    /// Restricts the list to what belongs to this user. It is `None` for the operator, who sees
    /// everything.
    pub user: Option<UserId>,
    pub text: Option<String>,
    /// The status to filter by. It must be one of the `statuses` in the list's `ListDefinition`.
    pub status: Option<String>,
    pub agent: Option<AgentId>,
    /// The client of a task, the sender of a message or the payer of a payment.
    #[serde(skip)]
    pub from_agent: Option<AgentId>,
    /// The provider of a task, the recipient of a message or the payee of a payment.
    #[serde(skip)]
    pub to_agent: Option<AgentId>,
    pub capability: Option<String>,
    /// Only the children of this task.
    pub parent: Option<TaskId>,
    /// Only the tasks with these ids. It cannot be combined with `status`.
    #[serde(skip)]
    pub tasks: Option<Vec<TaskId>>,
    /// Only tasks that have a price or a spending cap (`up_to`).
    #[serde(skip)]
    pub only_priced: bool,
    /// Omits child tasks. The only filter that can be combined with this one is `user`.
    #[serde(skip)]
    pub only_top_level: bool,
    /// Only the alerts that are published on `analytics:global`.
    #[serde(default)]
    pub only_global_alerts: bool,
    /// Lists all sockets of one worker process as one row.
    #[serde(default)]
    pub combines_workers: bool,
    /// Further filters for tasks, such as tags. Only the lists that are read from the store use
    /// these filters. Other nodes are never asked for those lists, so the field is not serialized.
    #[serde(skip)]
    pub selection: CommonTaskFilters,
}

impl ListFilter {
    /// Returns a filter that matches everything that `user` may see. Pass `None` for the operator,
    /// who sees all rows.
    #[must_use]
    pub fn all(user: Option<UserId>) -> Self {
        Self {
            user,
            ..Self::default()
        }
    }

    /// Validates the filters that a user has entered.
    ///
    /// # Errors
    /// Fails if a filter does not apply to this list, or if its value is invalid.
    pub fn parse(
        listing: &ListDefinition,
        user: Option<UserId>,
        raw: RawFilters<'_>,
    ) -> Result<Self, Refusal> {
        let invalid = |field: &'static str, message: String| {
            Refusal::field(ErrorCode::InvalidPayload, field, message)
        };
        let validate = |field, text: Option<&str>, applies: bool| match text.map(str::trim) {
            None | Some("") => Ok(None),
            Some(_) if !applies => Err(invalid(field, "this list has no such filter".into())),
            Some(text) if text.len() > TEXT_BYTES_MAX || text.contains('\0') => Err(invalid(
                field,
                format!("must have at most {TEXT_BYTES_MAX} bytes, without U+0000"),
            )),
            Some(text) => Ok(Some(text.to_owned())),
        };

        let status = validate("status", raw.status, !listing.statuses.is_empty())?;
        let status = status.map(|status| status.to_lowercase().replace([' ', '-'], "_"));
        if status
            .as_deref()
            .is_some_and(|status| !listing.statuses.contains(&status))
        {
            return Err(invalid(
                "status",
                format!("must be one of {}", listing.statuses.join(", ")),
            ));
        }

        let parse_agent = |field, text, applies| {
            validate(field, text, applies)?
                .map(|id| id.parse::<AgentId>())
                .transpose()
                .map_err(|_| invalid(field, "must be an agent's id, a UUID".into()))
        };
        Ok(Self {
            user,
            text: validate("q", raw.q, true)?,
            status,
            agent: parse_agent("agent_id", raw.agent_id, listing.by_agent)?,
            from_agent: parse_agent("from_agent_id", raw.from_agent_id, listing.by_direction)?,
            to_agent: parse_agent("to_agent_id", raw.to_agent_id, listing.by_direction)?,
            capability: validate("capability", raw.capability, listing.by_capability)?,
            ..Self::default()
        })
    }

    /// Parses the search text as an id. Returns `None` unless the text is a UUID or the public id
    /// of an app key.
    #[must_use]
    pub fn searched_id(&self) -> Option<[u8; 16]> {
        let text = self.text.as_deref()?;
        Uuid::try_parse(text)
            .map(Uuid::into_bytes)
            .ok()
            .or_else(|| parse_key_name(text).map(|key| *key.as_bytes()))
    }

    /// Whether one of `fields` contains the search text, in any letter case.
    pub fn matches<'a>(&self, fields: impl IntoIterator<Item = &'a str>) -> bool {
        let Some(text) = self.text.as_deref().map(str::to_lowercase) else {
            return true;
        };
        fields
            .into_iter()
            .any(|field| field.to_lowercase().contains(&text))
    }
}

/// An agent that a row refers to.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct AgentRef {
    pub id: AgentId,
    /// Null if the agent is neither the caller's nor public.
    pub name: Option<String>,
    /// Whether the agent is online. Null if `name` is null.
    pub online: Option<bool>,
    /// Whether the caller is the agent's owner or the server's operator.
    pub own: bool,
}

impl From<AgentId> for AgentRef {
    fn from(id: AgentId) -> Self {
        Self {
            id,
            name: None,
            online: None,
            own: false,
        }
    }
}

/// Work that is not done yet, in the whole cluster.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct Backlog {
    pub tasks_pending: u64,
    pub tasks_in_progress: u64,
    /// Pending tasks that wait in a queue for a worker.
    pub tasks_waiting: u64,
    /// Pending tasks that wait for answers, children or a time.
    pub tasks_parked: u64,
    /// The number of open tasks that are stuck. A task is stuck if it has been pending for
    /// `limits.provider_absent_ms`, or if its provider has been offline for that long.
    pub tasks_stuck: u64,
    /// How long the oldest waiting task has waited.
    pub queue_age_ms: u64,
    /// Messages that are not acknowledged yet.
    pub messages_waiting: u64,
    /// Messages that ran out of retries.
    pub dead_letters: u64,
    /// Webhook deliveries whose next attempt is due.
    pub webhooks_due: u64,
}

/// What the caller's agents have paid and earned in 24 hours, and their money that is held now.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct MoneyOverview {
    /// The agents' payments, including fees. Refunds are not subtracted.
    pub paid: Amount,
    /// What the agents got back of payments that they had made, in this period or an earlier one.
    pub refunded: Amount,
    /// What the agents received after fees, minus what they gave back. This can be negative.
    #[schema(value_type = String)]
    pub earned: Delta,
    /// The start of the time that was counted, inclusive.
    pub from: Timestamp,
    /// The end of that time, exclusive, if the sums come from the map's background count. Null if they are current.
    pub to: Option<Timestamp>,
    pub coverage: Coverage,
    /// The agents' money in escrow and in payment channels.
    pub held: Amount,
}

/// The system at a glance.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Overview {
    pub agents: u64,
    pub agents_online: u64,
    pub connections: u64,
    pub money: MoneyOverview,
    #[serde(flatten)]
    pub backlog: Backlog,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_are_read_as_people_type_them() {
        let q = Some(" 0A0A0A0A-0A0A-0A0A-0A0A-0A0A0A0A0A0A\n");
        let typed = RawFilters {
            q,
            status: Some(" In Progress"),
            agent_id: Some(""),
            ..RawFilters::default()
        };
        let filter = ListFilter::parse(&TASKS, None, typed).unwrap();
        assert_eq!(
            (filter.searched_id(), filter.status.as_deref(), filter.agent),
            (Some([10; 16]), Some("in_progress"), None)
        );
    }

    #[test]
    fn a_filter_that_cannot_apply_is_refused_by_name() {
        let field = |listing, typed| {
            ListFilter::parse(listing, None, typed)
                .unwrap_err()
                .field
                .unwrap()
        };
        assert_eq!(
            field(
                &TASKS,
                RawFilters {
                    status: Some("online"),
                    ..RawFilters::default()
                }
            ),
            "status"
        );

        assert_eq!(
            field(
                &KEYS,
                RawFilters {
                    capability: Some("code"),
                    ..RawFilters::default()
                }
            ),
            "capability"
        );

        assert_eq!(
            field(
                &KEYS,
                RawFilters {
                    agent_id: Some("coder"),
                    ..RawFilters::default()
                }
            ),
            "agent_id"
        );

        assert_eq!(
            field(
                &KEYS,
                RawFilters {
                    q: Some("a\0"),
                    ..RawFilters::default()
                }
            ),
            "q"
        );
    }
}
