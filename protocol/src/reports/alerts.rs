//! The rules that decide when to raise an alert, as pure functions. An alert is reported when its
//! condition begins, worsens or clears. A condition must improve by a margin before it clears, so
//! that a value near a threshold does not raise and clear the alert repeatedly.
//!
//! Several rules look at recent activity. Their `window` parameter holds activity counters
//! (`Figures`), summed over the last few minutes.

use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use super::analytics::Figures;
use super::backlog::{BacklogQueue, HeldGroup};
use crate::base::ids::{AgentId, UserId};
use crate::base::text_forms::text_forms;

text_forms! {
    /// The severity of an alert. The variants are in ascending order.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    pub enum AlertSeverity {
        /// A condition has cleared.
        Info = "info",
        Warning = "warning",
        /// Something does not work.
        Error = "error",
        /// The system itself does not work.
        Critical = "critical",
    }
}

/// Thresholds of the rules, under `[alerts]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AlertSettings {
    /// How often the node checks the alert conditions.
    pub every_ms: u64,
    /// The percentage of failed tasks at which the node raises an alert with the severity `error`.
    /// The percentage is calculated from the tasks that completed or failed in the last 15 minutes.
    pub failure_error_percent: u64,
    /// The percentage of failed tasks at which the node raises an alert with the severity
    /// `warning`.
    pub failure_warning_percent: u64,
    /// How many tasks must have completed or failed in the last 15 minutes before the node can
    /// raise an alert about the failure rate.
    pub failure_tasks_min: u64,
    /// The node warns that an agent has stalled only if the agent has at least this many open
    /// tasks. See also `alerts.stalled_minutes`.
    pub stalled_open_min: u64,
    /// How many minutes an agent can go without completing a task before it counts as stalled.
    pub stalled_minutes: u64,
    /// How long tasks can wait without a worker before the node raises an alert. The same delay
    /// applies to hosted agents that have no host.
    pub no_worker_ms: u64,
    /// The node raises an alert if a handler sends a message that follows at least this many
    /// messages, each of which a handler sent in reply to the one before. A message that follows more
    /// than ten times as many is rejected.
    pub message_chain_depth: u32,
    /// The maximum number of active alerts. Further alerts are not raised, and the node logs a warning instead.
    /// Alerts about the node itself, such as `disk_full`, are always raised.
    pub conditions_max: usize,
    /// How many agents the node examines each time that it checks the alert conditions. If there
    /// are more agents, the next check continues where the previous check stopped.
    pub agents_per_round: usize,
}

impl Default for AlertSettings {
    fn default() -> Self {
        Self {
            every_ms: 10_000,
            failure_error_percent: 50,
            failure_warning_percent: 25,
            failure_tasks_min: 5,
            stalled_open_min: 10,
            stalled_minutes: 10,
            no_worker_ms: 60_000,
            message_chain_depth: 100,
            conditions_max: 10_000,
            agents_per_round: 100,
        }
    }
}

/// Time over which failures and dead letters are counted, in minutes.
pub const WINDOW_MINUTES: i64 = 15;
/// Below this much free disk space, the alert is critical. The next large task, or SQLite's next
/// checkpoint of its write-ahead log, could then fail.
pub const FREE_BYTES_MIN: u64 = 8 << 20;
pub const FREE_BYTES_LOW: u64 = 256 << 20;

text_forms! {
    /// What an alert is about.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
    #[serde(rename_all = "snake_case")]
    pub enum AlertKind {
        /// Many of an agent's tasks fail.
        FailureRate = "failure_rate",
        /// An agent has open tasks and completes none.
        Stalled = "stalled",
        /// An agent went offline with tasks in progress.
        OfflineWithTasks = "offline_with_tasks",
        /// Messages to an agent became dead letters.
        DeadLetters = "dead_letters",
        /// One of an agent's schedules has lost a run, or has a run that is long overdue.
        FailingSchedules = "failing_schedules",
        /// One of an agent's cleanups or undos has failed, and has not been retried.
        CleanupFailed = "cleanup_failed",
        /// One of an owner's rules counts nothing, although tasks use a tag or meter with a similar name.
        MisspeltRule = "misspelt_rule",
        /// An agent's handlers continue a very long chain of messages.
        MessageChain = "message_chain",
        /// A node is dropping metrics because its analytics store is lagging or unavailable.
        FiguresDropped = "figures_dropped",
        /// Tasks wait in a queue, and no worker takes them.
        NoWorker = "no_worker",
        /// Tasks are held, because running them could repeat, skip or mismatch an effect.
        HeldTasks = "held_tasks",
        /// Hosted agents wait for a host.
        NoHost = "no_host",
        /// Tasks have been pending, or without their provider, for `limits.provider_absent_ms`.
        StuckTasks = "stuck_tasks",
        /// An owner's data is near its quota, or has reached it.
        Quota = "quota",
        /// The embedded store's volume is almost full.
        DiskFull = "disk_full",
        /// A store operation has failed recently.
        StoreFailing = "store_failing",
        /// A node has found damaged rows in the store.
        StoreDamaged = "store_damaged",
        /// The database has lost commits that it had confirmed.
        CommitsLost = "commits_lost",
        /// The database has failed over, and no node can tell whether commits were lost.
        CommitsPossiblyLost = "commits_possibly_lost",
        /// The money of a payment channel or a task is frozen by a dispute.
        PaymentDispute = "payment_dispute",
        /// Money belongs to a task, a payment channel or an account that no longer exists.
        StrandedMoney = "stranded_money",
        /// A webhook's events have been waiting for a long time.
        WebhookBehind = "webhook_behind",
        /// A webhook has lost events recently, or was disabled.
        WebhookEventsLost = "webhook_events_lost",
        /// A webhook still delivers, although the credential that created it has expired.
        WebhookMakerExpired = "webhook_maker_expired",
        /// A durable group of a realtime app has lost messages recently.
        GroupMessagesLost = "group_messages_lost",
    }
}

impl AlertKind {
    /// A human-readable description.
    #[must_use]
    pub const fn message(self) -> &'static str {
        match self {
            Self::FailureRate => "Many of the agent's tasks failed within the last 15 minutes.",
            Self::Stalled => "The agent has open tasks and has completed none for a while.",
            Self::OfflineWithTasks => "The agent went offline with tasks in progress.",
            Self::DeadLetters => "Messages to the agent could not be delivered.",
            Self::FailingSchedules => {
                "Runs of the agent's schedules were refused, missed, skipped or delayed. To see why, list the schedules with the status `failing`."
            }
            Self::CleanupFailed => {
                "A cleanup or an undo has failed, so a step may still be in effect. List the agent's failed tasks, and retry the cleanup."
            }
            Self::MisspeltRule => {
                "A rule has counted nothing, although recent tasks use a tag or meter with a similar name. To see which, run `muster rules`."
            }
            Self::MessageChain => {
                "The agent's handlers are continuing a very long chain of messages. Check that they do not reply in a loop."
            }
            Self::FiguresDropped => {
                "The analytics store is unavailable or slow, so some analytics data is being lost."
            }
            Self::NoWorker => "Tasks are waiting in the queue, but no worker is claiming them.",
            Self::HeldTasks => "Tasks are held.",
            Self::NoHost => "Hosted agents are waiting to run, but no host is available.",
            Self::StuckTasks => {
                "Some tasks have been pending for too long, or their provider has been offline for too long."
            }
            Self::Quota => {
                "The owner's stored data is near or at its quota. Once the quota is reached, new work is rejected."
            }
            Self::DiskFull => {
                "The store's disk is almost full. Once it is full, all writes are rejected."
            }
            Self::StoreFailing => {
                "A store operation failed within the last minute. See the node's log for the cause."
            }
            Self::StoreDamaged => {
                "The store has damaged rows. To list them, run `muster doctor` or see the node's log."
            }
            Self::CommitsLost => {
                "The database has lost acknowledged writes in a failover. Repeat recent revocations and erasures."
            }
            Self::CommitsPossiblyLost => {
                "The database has failed over, and may have lost acknowledged writes unless its standby was synchronous."
            }
            Self::StrandedMoney => {
                "The ledger has money whose task, payment channel or account is gone. To list it, run `muster money stranded`."
            }
            Self::WebhookBehind => {
                "A webhook's receiver is failing or too slow, so events have waited for over ten minutes."
            }
            Self::WebhookEventsLost => {
                "A webhook has lost events. Its field `lost_events` says how many, and from which period."
            }
            Self::WebhookMakerExpired => {
                "A webhook still delivers, although the credential in its `made_by` has expired. Delete it, or create it again with a valid credential."
            }
            Self::GroupMessagesLost => {
                "A durable group has lost messages, because it has no members or its members keep failing."
            }
            Self::PaymentDispute => {
                "The money of a payment channel or a task of the agent is frozen by a dispute."
            }
        }
    }
}

/// Returns the severity of the alert for an agent's failure rate, or `None` if no alert is needed.
/// `reported` is the severity of the alert that is already active, if any.
#[must_use]
pub fn failure_rate(
    window: &Figures,
    settings: &AlertSettings,
    reported: Option<AlertSeverity>,
) -> Option<AlertSeverity> {
    let ended = window.tasks_completed.saturating_add(window.tasks_failed);
    let reaches = |percent: u64| {
        window.tasks_failed > 0
            && window.tasks_failed.saturating_mul(100) >= ended.saturating_mul(percent)
    };

    // An active alert stays active until the failure rate falls below 80% of the threshold, or
    // until no recent task has failed. Otherwise, a rate near the threshold would raise and clear
    // the alert repeatedly.
    let is_still_high = |percent: u64| reaches(percent.saturating_mul(4) / 5);
    let has_enough_tasks = ended >= settings.failure_tasks_min.max(1);
    let error = settings.failure_error_percent;
    let warning = settings.failure_warning_percent;
    if has_enough_tasks && reaches(error)
        || reported == Some(AlertSeverity::Error) && is_still_high(error)
    {
        Some(AlertSeverity::Error)
    } else if has_enough_tasks && reaches(warning) || reported.is_some() && is_still_high(warning) {
        Some(AlertSeverity::Warning)
    } else {
        None
    }
}

/// Decides whether an agent has stalled, which means that it has open tasks but completes none.
/// `open` is the number of the agent's open tasks. `completed` is the number of tasks that the
/// agent completed within [`AlertSettings::stalled_minutes`].
#[must_use]
pub fn stalled(
    open: u64,
    completed: u64,
    settings: &AlertSettings,
    reported: bool,
) -> Option<AlertSeverity> {
    let open_min = if reported {
        settings.stalled_open_min.saturating_mul(4) / 5
    } else {
        settings.stalled_open_min
    };
    (completed == 0 && open >= open_min.max(1)).then_some(AlertSeverity::Warning)
}

/// Returns `Error` if any message in the window expired unread or became a dead letter, which means
/// that it ran out of retries.
#[must_use]
pub fn dead_letters(window: &Figures) -> Option<AlertSeverity> {
    (window.messages_dead > 0).then_some(AlertSeverity::Error)
}

/// Returns the severity of an owner's storage use. The warning begins at 90% of the quota, and
/// clears below 80%.
#[must_use]
pub fn quota(stored_bytes: u64, quota_bytes: u64, is_active: bool) -> Option<AlertSeverity> {
    let tenths = if is_active { 8 } else { 9 };
    if stored_bytes >= quota_bytes {
        Some(AlertSeverity::Error)
    } else {
        (stored_bytes >= quota_bytes / 10 * tenths).then_some(AlertSeverity::Warning)
    }
}

/// Returns the severity of the alert for low free space on the embedded store's volume, or `None`
/// if no alert is needed.
#[must_use]
pub fn disk(free_bytes: u64, is_active: bool) -> Option<AlertSeverity> {
    let low = if is_active {
        FREE_BYTES_LOW / 4 * 5
    } else {
        FREE_BYTES_LOW
    };
    if free_bytes < FREE_BYTES_MIN {
        Some(AlertSeverity::Critical)
    } else {
        (free_bytes < low).then_some(AlertSeverity::Warning)
    }
}

/// Tracks how long conditions have been continuously true, for alerts that are raised only after a
/// delay.
pub struct SustainedConditions<K> {
    since_ms: HashMap<K, u64>,
}

impl<K> Default for SustainedConditions<K> {
    fn default() -> Self {
        Self {
            since_ms: HashMap::new(),
        }
    }
}

impl<K: Clone + Eq + Hash> SustainedConditions<K> {
    /// Records the conditions that are true now, and returns those that have been true for at least
    /// `for_ms`.
    pub fn update(&mut self, current: Vec<K>, now_ms: u64, for_ms: u64) -> Vec<K> {
        let previous = std::mem::take(&mut self.since_ms);
        let mut sustained = Vec::new();
        for key in current {
            let since_ms = previous.get(&key).copied().unwrap_or(now_ms);
            if now_ms.saturating_sub(since_ms) >= for_ms {
                sustained.push(key.clone());
            }
            self.since_ms.insert(key, since_ms);
        }
        sustained
    }
}

/// A change of a condition, to be reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlertChange {
    /// The condition has begun, or has become worse.
    Raised(AlertSeverity),
    Cleared,
}

/// Whom or what an alert concerns.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AlertSubject {
    /// The node that raises the alert.
    Node,
    Agent(AgentId),
    /// A user. `None` stands for all clients that have no owner.
    Owner(Option<UserId>),
    Queue(BacklogQueue),
    Held(HeldGroup),
}

impl AlertSubject {
    #[must_use]
    pub const fn agent(&self) -> Option<AgentId> {
        if let Self::Agent(agent) = self {
            Some(*agent)
        } else {
            None
        }
    }

    #[must_use]
    pub const fn queue(&self) -> Option<&BacklogQueue> {
        if let Self::Queue(queue) | Self::Held(HeldGroup { queue, .. }) = self {
            Some(queue)
        } else {
            None
        }
    }

    /// Returns the user whose quota or queue the alert concerns.
    #[must_use]
    pub const fn user(&self) -> Option<UserId> {
        match self {
            Self::Owner(owner) | Self::Queue(BacklogQueue { owner, .. }) => *owner,
            Self::Held(group) => group.queue.owner,
            Self::Node | Self::Agent(_) => None,
        }
    }

    #[must_use]
    pub fn message(&self, kind: AlertKind) -> String {
        match self {
            Self::Held(group) => group.alert_message(),
            _ => kind.message().to_owned(),
        }
    }
}

pub type AlertCondition = (AlertSubject, AlertKind);

/// The alerts that were raised and have not cleared.
#[derive(Debug, Default)]
pub struct ActiveAlerts {
    severities: HashMap<AlertCondition, AlertSeverity>,
}

impl ActiveAlerts {
    #[must_use]
    pub fn all(&self) -> Vec<(AlertCondition, AlertSeverity)> {
        self.severities
            .iter()
            .map(|(condition, severity)| (condition.clone(), *severity))
            .collect()
    }

    /// The reported severity of an active condition.
    #[must_use]
    pub fn reported_severity(&self, condition: &AlertCondition) -> Option<AlertSeverity> {
        self.severities.get(condition).copied()
    }

    /// Returns the subjects that have an active alert of this kind.
    #[must_use]
    pub fn subjects(&self, kind: AlertKind) -> Vec<AlertSubject> {
        self.severities
            .keys()
            .filter(|(_, active_kind)| *active_kind == kind)
            .map(|(subject, _)| subject.clone())
            .collect()
    }

    /// Agents with an active alert of this kind.
    #[must_use]
    pub fn agents(&self, kind: AlertKind) -> Vec<AgentId> {
        self.subjects(kind)
            .iter()
            .filter_map(AlertSubject::agent)
            .collect()
    }

    /// Records a condition's current severity, and returns the change to report. If an active alert
    /// becomes less severe, that is not reported.
    ///
    /// At most `conditions_max` alerts can be active. Alerts about the node itself are raised even
    /// beyond that limit, because there are only a few of them.
    pub fn record(
        &mut self,
        condition: AlertCondition,
        current_severity: Option<AlertSeverity>,
        conditions_max: usize,
    ) -> Option<AlertChange> {
        match (self.severities.get(&condition).copied(), current_severity) {
            (None, None) => None,
            (Some(_), None) => {
                self.severities.remove(&condition);
                Some(AlertChange::Cleared)
            }
            (None, Some(_))
                if self.severities.len() >= conditions_max && condition.0 != AlertSubject::Node =>
            {
                None
            }
            (before, Some(severity)) => {
                self.severities.insert(condition, severity);
                before
                    .is_none_or(|before| severity > before)
                    .then_some(AlertChange::Raised(severity))
            }
        }
    }

    /// Drops the alerts of these kinds, when another node takes over reporting them.
    pub fn forget(&mut self, kinds: &[AlertKind]) {
        self.severities.retain(|(_, kind), _| !kinds.contains(kind));
    }
}

/// Returns the next page of up to `max_count` agents. Advances the cursor `after`, and resets it
/// after the last page.
pub fn next_agent_page(
    agents: &BTreeSet<AgentId>,
    after: &mut Option<AgentId>,
    max_count: usize,
) -> Vec<AgentId> {
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    let page: Vec<AgentId> = agents
        .range((from, Bound::Unbounded))
        .take(max_count.max(1))
        .copied()
        .collect();
    *after = page
        .last()
        .copied()
        .filter(|last| agents.last() > Some(last));
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No agent is skipped for good, however many there are and whichever come and go meanwhile.
    #[test]
    fn parts_go_on_where_the_last_one_ended() {
        let agent = |n: u8| AgentId::from_bytes([n; 16]);
        let all: BTreeSet<AgentId> = (1..=5).map(agent).collect();
        let mut after = None;
        let mut part = |all: &BTreeSet<AgentId>| next_agent_page(all, &mut after, 2);
        assert_eq!(part(&all), [agent(1), agent(2)]);
        assert_eq!(part(&all), [agent(3), agent(4)]);
        assert_eq!(part(&all), [agent(5)]);
        assert_eq!(part(&all), [agent(1), agent(2)]);

        let rest: BTreeSet<AgentId> = [3, 4].map(agent).into();
        assert_eq!(part(&rest), [agent(3), agent(4)], "to the end exactly");
        assert_eq!(part(&all), [agent(1), agent(2)]);
        assert_eq!(part(&BTreeSet::new()), []);
        assert_eq!(
            next_agent_page(&all, &mut None, 0),
            [agent(1)],
            "one at least"
        );
    }

    fn figures(completed: u64, failed: u64) -> Figures {
        Figures {
            tasks_completed: completed,
            tasks_failed: failed,
            ..Figures::default()
        }
    }

    #[test]
    fn failures_are_told_by_their_share_of_enough_tasks() {
        let settings = AlertSettings::default();
        for (completed, failed, severity) in [
            (0, 4, None),
            (0, 5, Some(AlertSeverity::Error)),
            (5, 5, Some(AlertSeverity::Error)),
            (6, 5, Some(AlertSeverity::Warning)),
            (9, 3, Some(AlertSeverity::Warning)),
            (10, 3, None),
            (100, 0, None),
            (0, 0, None),
        ] {
            assert_eq!(
                failure_rate(&figures(completed, failed), &settings, None),
                severity,
                "{completed}/{failed}"
            );
        }
    }

    #[test]
    fn what_was_told_is_over_only_when_it_is_better_by_a_margin() {
        let settings = AlertSettings::default();
        let now =
            |completed, failed, told| failure_rate(&figures(completed, failed), &settings, told);
        assert_eq!(
            now(6, 5, Some(AlertSeverity::Error)),
            Some(AlertSeverity::Error),
            "45 % of 50 %"
        );

        assert_eq!(
            now(7, 3, Some(AlertSeverity::Error)),
            Some(AlertSeverity::Warning),
            "30 %"
        );
        assert_eq!(
            now(10, 3, Some(AlertSeverity::Warning)),
            Some(AlertSeverity::Warning),
            "23 % of 25 %"
        );

        assert_eq!(now(17, 3, Some(AlertSeverity::Warning)), None, "15 %");
        assert_eq!(
            now(0, 0, Some(AlertSeverity::Error)),
            None,
            "nothing ended for 15 minutes"
        );

        assert_eq!(stalled(8, 0, &settings, true), Some(AlertSeverity::Warning));
        assert_eq!(stalled(8, 0, &settings, false), None);
        assert_eq!(
            stalled(10, 0, &settings, false),
            Some(AlertSeverity::Warning)
        );
        assert_eq!(stalled(10, 1, &settings, true), None);
    }

    #[test]
    fn a_condition_is_told_once_until_it_is_worse_or_over() {
        let condition = (
            AlertSubject::Agent(AgentId::from_bytes([1; 16])),
            AlertKind::FailureRate,
        );
        let mut book = ActiveAlerts::default();
        let mut note = |now| book.record(condition.clone(), now, 1);
        assert_eq!(note(None), None);
        assert_eq!(
            note(Some(AlertSeverity::Warning)),
            Some(AlertChange::Raised(AlertSeverity::Warning))
        );

        assert_eq!(note(Some(AlertSeverity::Warning)), None);
        assert_eq!(
            note(Some(AlertSeverity::Error)),
            Some(AlertChange::Raised(AlertSeverity::Error))
        );
        assert_eq!(
            note(Some(AlertSeverity::Warning)),
            None,
            "milder is not news"
        );
        assert_eq!(note(None), Some(AlertChange::Cleared));
        assert_eq!(note(None), None);
        assert_eq!(
            note(Some(AlertSeverity::Error)),
            Some(AlertChange::Raised(AlertSeverity::Error))
        );

        assert_eq!(
            book.record(
                (AlertSubject::Owner(None), AlertKind::Quota),
                Some(AlertSeverity::Error),
                1
            ),
            None,
            "no room"
        );

        assert!(
            book.record(
                (AlertSubject::Node, AlertKind::DiskFull),
                Some(AlertSeverity::Critical),
                1
            )
            .is_some()
        );
        assert_eq!(book.agents(AlertKind::FailureRate).len(), 1);
        book.forget(&[AlertKind::FailureRate]);
        assert_eq!(book.reported_severity(&condition), None);
    }

    #[test]
    fn a_quota_and_a_disk_warn_before_they_are_full_and_clear_by_a_margin() {
        let warning = Some(AlertSeverity::Warning);
        let error = Some(AlertSeverity::Error);
        assert_eq!(
            [899, 900, 999, 1_000].map(|bytes| quota(bytes, 1_000, false)),
            [None, warning, warning, error]
        );

        assert_eq!(
            [799, 800].map(|bytes| quota(bytes, 1_000, true)),
            [None, warning]
        );
        assert_eq!(
            [256, 255, 0].map(|mib| disk(mib << 20, false)),
            [None, warning, Some(AlertSeverity::Critical)]
        );
        assert_eq!([320, 319].map(|mib| disk(mib << 20, true)), [None, warning]);
    }

    #[test]
    fn a_condition_lasts_only_if_it_holds_in_every_round() {
        let mut lasting = SustainedConditions::default();
        assert!(lasting.update(vec!['a', 'b'], 0, 60).is_empty());
        assert!(lasting.update(vec!['a'], 30, 60).is_empty());
        assert_eq!(lasting.update(vec!['a', 'b'], 60, 60), ['a']);
        assert_eq!(lasting.update(vec!['b'], 120, 60), ['b']);
    }
}
