//! Evaluates the alert rules every few seconds, and notifies subscribers when a condition begins,
//! worsens or clears.
//!
//! Alerts that are derived from stored data would be the same on all nodes, so only the node that
//! runs the cluster's singleton jobs sends them. When another node takes over that role, it
//! announces the active alerts again. In addition, every node reports on its own health, and on the
//! agents that have disconnected from it.
//!
//! The alerts about queues and quotas come from `actors/src/admin/backlog.rs`, which can query the
//! workers of all nodes.
//!
//! Each round examines a limited number of agents, and the next round continues after them. Every
//! agent is therefore examined eventually, and a large fleet does not make a round longer.
//!
//! Terms used here:
//!
//! * *Singleton jobs* are the periodic jobs that only one node of the cluster runs.
//! * A *dead letter* is a message that ran out of retries without being acknowledged.
//! * An agent is *stalled* if it has many open tasks and has completed none recently.
//! * A *payment channel* holds two agents' deposits for small payments. Either agent can *dispute*
//!   its balances.

mod deliveries;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, OnceLock, Weak};

use muster_protocol::base::database_history::CommitLoss;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, MessageId, PaymentChannelId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::reports::alerts::{
    self, ActiveAlerts, AlertChange, AlertKind, AlertSettings, AlertSeverity, AlertSubject,
    SustainedConditions, WINDOW_MINUTES,
};
use muster_protocol::reports::analytics::{AnalyticsInterval, Figures};
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::wire::topic::{AnalyticsScope, Topic, event};
use muster_store::StoreResult;
use muster_store::types::{PageRequest, TaskFilter};
use parking_lot::Mutex;
use serde_json::json;

use super::alert_subscription::{AlertSubscription, ClusterAlerts};
use super::analytics::Analytics;
use super::disputes::OpenDisputes;
use super::owed_tasks::count_owed_tasks;
use crate::context::Context;
use crate::egress::SubscriberHandle;
use crate::presence::Presence;
use crate::presence::online::OnlineTracker;

pub struct Alerts {
    context: Arc<Context>,
    analytics: Arc<Analytics>,
    presence: Arc<Presence>,
    online: Arc<OnlineTracker>,
    pub(crate) settings: AlertSettings,
    state: Mutex<AlertState>,
    /// The admin service sets this when the node starts.
    pub(crate) cluster_alerts: OnceLock<Weak<dyn ClusterAlerts>>,
}

/// The content of an `alert` event.
pub(crate) struct AlertEvent<'a> {
    pub id: MessageId,
    pub at: Timestamp,
    pub severity: &'a str,
    pub kind: &'a str,
    pub message: &'a str,
    pub agent: Option<AgentId>,
    /// Set for an alert about a queue.
    pub capability: Option<&'a str>,
    pub version: Option<u32>,
    pub channel_ids: Option<Vec<PaymentChannelId>>,
    pub task_ids: Option<Vec<TaskId>>,
}

impl AlertEvent<'_> {
    pub fn payload(&self) -> Json {
        let mut alert = json!({
            "id": self.id,
            "severity": self.severity,
            "type": self.kind,
            "message": self.message,
            "agent_id": self.agent,
            "at": self.at,
        });

        if let Some(capability) = self.capability {
            alert["capability"] = json!(capability);
            alert["version"] = json!(self.version);
        }
        if let Some(channels) = &self.channel_ids {
            alert["channel_ids"] = json!(channels);
        }
        if let Some(tasks) = &self.task_ids {
            alert["task_ids"] = json!(tasks);
        }
        Json::from_value(&alert)
    }
}

#[derive(Default)]
struct AlertState {
    active: ActiveAlerts,
    /// The id and the time of the latest event of each active alert.
    announcements: HashMap<alerts::AlertCondition, (MessageId, Timestamp)>,
    /// The number of dropped analytics entries at the last check.
    dropped: u64,
    /// The number of store failures at the last check.
    store_failures: u64,
    /// The time until which the alert about the latest store failure stays active.
    failing_until_ms: u64,
    without_host: SustainedConditions<AlertSubject>,
    /// Each agent's open disputes at the last check.
    disputes: HashMap<AgentId, OpenDisputes>,
    /// The agents that went offline and have not yet been checked for unfinished tasks. The set
    /// holds at most `conditions_max` agents.
    unchecked_offline_agents: BTreeSet<AgentId>,
    /// When the `MessageChain` alert of each agent ends, unless the agent continues its chain.
    message_chain_ends: HashMap<AgentId, Timestamp>,
    /// The cursor of the scan of agents with an `OfflineWithTasks` alert.
    offline_cursor: Option<AgentId>,
    /// The cursor of the scan of agents with recent activity.
    activity_cursor: Option<AgentId>,
    /// The cursor of the scan of agents with open tasks.
    open_tasks_cursor: Option<AgentId>,
    /// The earliest time of the next search for stranded money.
    stranded_search_due_ms: u64,
    /// The earliest time of the next search for failing schedules.
    schedule_search_due_ms: u64,
    /// The earliest time of the next log line about an alert that exceeds `conditions_max`.
    overflow_log_due_ms: u64,
}

/// The maximum number of agents whose analytics are read in one round.
const AGENTS_MAX: usize = 10_000;
/// How long a failure of the store keeps its alert active.
const STORE_ALERT_DURATION_MS: u64 = 60_000;
/// The search for stranded money reads every account that has money, and the search for failing
/// schedules reads every schedule. The pause after a search is at least this many times as long as
/// the search.
const SEARCH_PAUSE_FACTOR: u64 = 20;
/// The pause between log lines about alerts that exceed `conditions_max`.
const OVERFLOW_LOG_PAUSE_MS: u64 = 600_000;
const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 86_400_000;
/// How long a failed cleanup raises an alert. Nothing shows whether somebody has done its work by hand.
const FAILED_CLEANUP_ALERT_MS: i64 = 7 * DAY_MS;
/// Alerts derived from the stores, which are the same on all nodes.
const CLUSTER_WIDE_KINDS: &[AlertKind] = &[
    AlertKind::FailureRate,
    AlertKind::Stalled,
    AlertKind::DeadLetters,
    AlertKind::FailingSchedules,
    AlertKind::CleanupFailed,
    AlertKind::PaymentDispute,
    AlertKind::StrandedMoney,
    AlertKind::WebhookBehind,
    AlertKind::WebhookEventsLost,
    AlertKind::WebhookMakerExpired,
    AlertKind::GroupMessagesLost,
];

impl Alerts {
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        analytics: Arc<Analytics>,
        presence: Arc<Presence>,
        online: Arc<OnlineTracker>,
        settings: AlertSettings,
    ) -> Self {
        Self {
            context: context.clone(),
            analytics,
            presence,
            online,
            settings,
            state: Mutex::default(),
            cluster_alerts: OnceLock::new(),
        }
    }

    /// The alerts that this node has raised and not cleared.
    #[must_use]
    pub fn active(&self) -> Vec<(alerts::AlertCondition, AlertSeverity)> {
        self.state.lock().active.all()
    }

    /// Returns the id and the time of an active alert's latest event.
    pub(crate) fn announcement(
        &self,
        subject: &AlertSubject,
        kind: AlertKind,
    ) -> Option<(MessageId, Timestamp)> {
        let state = self.state.lock();
        state.announcements.get(&(subject.clone(), kind)).copied()
    }

    /// Sends a client the active alerts of its topic, and subscribes the client to the changes.
    /// An `earlier` subscription is continued, so that the client misses no change.
    ///
    /// # Errors
    /// Fails if the active alerts cannot be read or sent. The client is then not subscribed.
    pub(crate) async fn subscribe(
        &self,
        scope: AnalyticsScope,
        subscriber: &Arc<SubscriberHandle>,
        earlier: Option<AlertSubscription>,
    ) -> Result<AlertSubscription, Refusal> {
        let cluster_alerts = self.cluster_alerts.get().and_then(Weak::upgrade);
        let cluster_alerts = cluster_alerts.ok_or(ErrorCode::Draining)?;

        let subscription = match earlier {
            Some(earlier) if earlier.is_complete() => return Ok(earlier),
            Some(earlier) => earlier,
            None => AlertSubscription::listen(&self.context, subscriber).await,
        };
        subscription
            .send_active_alerts(&self.context, &*cluster_alerts, scope)
            .await
    }

    /// The evaluation interval.
    #[must_use]
    pub fn every_ms(&self) -> u64 {
        self.settings.every_ms.max(100)
    }

    pub(crate) fn no_worker_ms(&self) -> u64 {
        self.settings.no_worker_ms
    }

    pub(crate) fn is_active(&self, subject: AlertSubject, kind: AlertKind) -> bool {
        self.state
            .lock()
            .active
            .reported_severity(&(subject, kind))
            .is_some()
    }

    /// Drops the alerts of these kinds without telling subscribers. Call this when another node has
    /// taken over reporting them.
    pub(crate) fn forget(&self, kinds: &[AlertKind]) {
        let mut state = self.state.lock();
        state.active.forget(kinds);
        state
            .announcements
            .retain(|(_, kind), _| !kinds.contains(kind));
    }

    /// Replaces all active alerts of one kind. Each subject in `current` gets an alert, and the
    /// alerts of all other subjects are cleared.
    pub(crate) fn replace(&self, kind: AlertKind, current: &HashMap<AlertSubject, AlertSeverity>) {
        let active = self.state.lock().active.subjects(kind);
        for subject in active
            .iter()
            .filter(|subject| !current.contains_key(*subject))
        {
            self.update_system_alert(subject, kind, None);
        }
        for (subject, severity) in current {
            self.update_system_alert(subject, kind, Some(*severity));
        }
    }

    /// Updates the disk alert from the free space on the embedded store's volume.
    pub fn record_free_bytes(&self, free_bytes: u64) {
        let severity = alerts::disk(
            free_bytes,
            self.is_active(AlertSubject::Node, AlertKind::DiskFull),
        );
        self.update_system_alert(&AlertSubject::Node, AlertKind::DiskFull, severity);
    }

    /// Updates the damage alert from the number of damaged rows that this node has found. The alert
    /// lasts until the node stops.
    pub fn record_damaged_rows(&self, rows: u64) {
        self.update_system_alert(
            &AlertSubject::Node,
            AlertKind::StoreDamaged,
            (rows > 0).then_some(AlertSeverity::Error),
        );
    }

    /// Updates the alerts about commits that the database has lost recently.
    pub fn record_commit_loss(&self, loss: CommitLoss) {
        let certain = (loss == CommitLoss::Certain).then_some(AlertSeverity::Critical);
        let possible = (loss == CommitLoss::Possible).then_some(AlertSeverity::Warning);
        self.update_system_alert(&AlertSubject::Node, AlertKind::CommitsLost, certain);
        self.update_system_alert(
            &AlertSubject::Node,
            AlertKind::CommitsPossiblyLost,
            possible,
        );
    }

    /// Checks this node's own counters. The check does not use the store, so it also works while
    /// the store is failing.
    pub fn check_node(&self) {
        let metrics = &self.context.metrics;
        let now_ms = self.context.environment.monotonic_ms();
        let dropped = self.analytics.dropped();
        let store_failures = metrics.store_failures.get();
        // The metric counts the instances of hosted agents (long-lived objects such as chat rooms)
        // that are waiting for a host. A host is a process that runs their code.
        let waiting = if metrics.instances_waiting.get() > 0 {
            vec![AlertSubject::Node]
        } else {
            Vec::new()
        };

        let mut state = self.state.lock();
        let is_dropping = dropped > std::mem::replace(&mut state.dropped, dropped);
        if store_failures > std::mem::replace(&mut state.store_failures, store_failures) {
            state.failing_until_ms = now_ms + STORE_ALERT_DURATION_MS;
        }

        let is_failing = now_ms < state.failing_until_ms;
        let has_no_host = !state
            .without_host
            .update(waiting, now_ms, self.settings.no_worker_ms)
            .is_empty();
        drop(state);

        for (kind, is_active, severity) in [
            (
                AlertKind::FiguresDropped,
                is_dropping,
                AlertSeverity::Critical,
            ),
            (AlertKind::StoreFailing, is_failing, AlertSeverity::Critical),
            (AlertKind::NoHost, has_no_host, AlertSeverity::Error),
        ] {
            self.update_system_alert(&AlertSubject::Node, kind, is_active.then_some(severity));
        }
    }

    /// Runs one round of the checks of agents.
    ///
    /// # Errors
    /// Fails if a store cannot be read. The remaining checks then run in the next round.
    pub async fn check_agents(&self) -> StoreResult<()> {
        self.check_message_chains().await;

        let offline_agents = {
            let mut state = self.state.lock();
            let alerted_agents = state
                .active
                .agents(AlertKind::OfflineWithTasks)
                .into_iter()
                .collect();
            alerts::next_agent_page(
                &alerted_agents,
                &mut state.offline_cursor,
                self.settings.agents_per_round,
            )
        };

        for agent in offline_agents {
            if self.online.contains(agent) || self.count_in_progress(agent).await? == 0 {
                self.update_agent_alert(agent, AlertKind::OfflineWithTasks, None)
                    .await;
            }
        }

        self.check_offline_agents().await?;

        if self.presence.runs_singleton_jobs() {
            let now = self.context.environment.now();
            self.context.store.total_lost_deliveries(now).await?;
            self.check_deliveries().await?;
            self.check_disputes().await?;
            self.check_stranded_money().await?;
            self.check_schedules().await?;
            self.check_cleanups().await?;
            self.check_recent_activity().await
        } else {
            self.forget(CLUSTER_WIDE_KINDS);
            Ok(())
        }
    }

    /// Raises a dispute alert for both agents of each disputed payment channel or task, and clears
    /// the alert for agents that have no dispute left.
    async fn check_disputes(&self) -> StoreResult<()> {
        let disputes = OpenDisputes::read_by_agent(&self.context.store, AGENTS_MAX).await?;
        let previous_disputes =
            std::mem::replace(&mut self.state.lock().disputes, disputes.clone());
        let active = self.state.lock().active.agents(AlertKind::PaymentDispute);
        for agent in active {
            if !disputes.contains_key(&agent) {
                self.update_agent_alert(agent, AlertKind::PaymentDispute, None)
                    .await;
            }
        }

        for (agent, current) in disputes {
            // If the agent has a new dispute, forget its active alert so that the alert is raised
            // again. Otherwise the earlier dispute would hide the new one.
            if previous_disputes
                .get(&agent)
                .is_some_and(|previous| current.has_new_since(previous))
            {
                let condition = (AlertSubject::Agent(agent), AlertKind::PaymentDispute);
                self.state
                    .lock()
                    .active
                    .record(condition, None, self.settings.conditions_max);
            }

            self.update_agent_alert(agent, AlertKind::PaymentDispute, Some(AlertSeverity::Error))
                .await;
        }

        Ok(())
    }

    /// Raises an alert for each agent that has a failing schedule, and clears it for the others.
    async fn check_schedules(&self) -> StoreResult<()> {
        let started_ms = self.context.environment.monotonic_ms();
        if started_ms < self.state.lock().schedule_search_due_ms {
            return Ok(());
        }

        let now = self.context.environment.now();
        let store = &self.context.store;
        let clients = store
            .clients_with_failing_schedules(now, AGENTS_MAX)
            .await?;

        let ended_ms = self.context.environment.monotonic_ms();
        let pause_ms = (ended_ms - started_ms) * SEARCH_PAUSE_FACTOR;
        self.state.lock().schedule_search_due_ms = ended_ms + pause_ms;

        self.replace_agent_alerts(AlertKind::FailingSchedules, clients, AlertSeverity::Warning)
            .await;
        Ok(())
    }

    async fn check_cleanups(&self) -> StoreResult<()> {
        let since = self
            .context
            .environment
            .now()
            .plus_ms(-FAILED_CLEANUP_ALERT_MS);
        let store = &self.context.store;
        let clients = store
            .clients_with_failed_cleanups(since, AGENTS_MAX)
            .await?;
        self.replace_agent_alerts(AlertKind::CleanupFailed, clients, AlertSeverity::Error)
            .await;
        Ok(())
    }

    /// Raises an alert of this kind for each of `agents`, and clears it for the others.
    async fn replace_agent_alerts(
        &self,
        kind: AlertKind,
        agents: Vec<AgentId>,
        severity: AlertSeverity,
    ) {
        let agents: HashSet<AgentId> = agents.into_iter().collect();
        let alerted_agents = self.state.lock().active.agents(kind);
        for agent in alerted_agents {
            if !agents.contains(&agent) {
                self.update_agent_alert(agent, kind, None).await;
            }
        }
        for agent in agents {
            self.update_agent_alert(agent, kind, Some(severity)).await;
        }
    }

    async fn check_stranded_money(&self) -> StoreResult<()> {
        let started_ms = self.context.environment.monotonic_ms();
        if started_ms < self.state.lock().stranded_search_due_ms {
            return Ok(());
        }

        let is_stranded = self.context.store.has_stranded_money().await?;
        let ended_ms = self.context.environment.monotonic_ms();
        let pause_ms = (ended_ms - started_ms) * SEARCH_PAUSE_FACTOR;
        self.state.lock().stranded_search_due_ms = ended_ms + pause_ms;

        let severity = is_stranded.then_some(AlertSeverity::Error);
        self.update_system_alert(&AlertSubject::Node, AlertKind::StrandedMoney, severity);
        Ok(())
    }

    /// Returns the disputes to list in an alert. There are none unless the alert is about disputes.
    pub(crate) fn listed_disputes(&self, subject: &AlertSubject, kind: AlertKind) -> OpenDisputes {
        match subject.agent() {
            Some(agent) if kind == AlertKind::PaymentDispute => {
                let state = self.state.lock();
                state.disputes.get(&agent).cloned().unwrap_or_default()
            }
            _ => OpenDisputes::default(),
        }
    }

    /// Returns the tasks to list in an alert, newest first.
    pub(crate) fn listed_tasks(
        &self,
        subject: &AlertSubject,
        kind: AlertKind,
    ) -> Option<Vec<TaskId>> {
        self.listed_disputes(subject, kind).newest_tasks()
    }

    /// Raises an alert for each agent that has continued a very long chain of messages through this
    /// node. The alert clears when the agent has not done so for `WINDOW_MINUTES`.
    async fn check_message_chains(&self) {
        let now = self.context.environment.now();
        let mut senders = self
            .analytics
            .message_chains
            .take_senders(self.settings.message_chain_depth);
        senders.truncate(self.settings.conditions_max);

        let mut quiet_agents = Vec::new();
        {
            let ends = &mut self.state.lock().message_chain_ends;
            for sender in &senders {
                ends.insert(*sender, now.plus_ms(WINDOW_MINUTES * MINUTE_MS));
            }
            quiet_agents.extend(ends.extract_if(|_, ends_at| *ends_at <= now));
        }

        for sender in senders {
            self.update_agent_alert(
                sender,
                AlertKind::MessageChain,
                Some(AlertSeverity::Warning),
            )
            .await;
        }
        for (agent, _) in quiet_agents {
            self.update_agent_alert(agent, AlertKind::MessageChain, None)
                .await;
        }
    }

    /// Checks the failure rates and dead letters of the next page of agents, in id order. After the
    /// last page, the scan starts over.
    async fn check_recent_activity(&self) -> StoreResult<()> {
        let now = self.context.environment.now();
        let analytics_store = self.analytics.store();
        let since =
            |minutes: i64| AnalyticsInterval::Minute.floor(now.plus_ms(-minutes * MINUTE_MS));
        let after = self.state.lock().activity_cursor;
        let window = analytics_store
            .analytics_by_agent(
                AnalyticsInterval::Minute,
                since(WINDOW_MINUTES),
                after,
                AGENTS_MAX,
            )
            .await?;
        let page_end = last_agent_of_full_page(&window);

        let window: HashMap<AgentId, Figures> = window.into_iter().collect();
        // Leave the alerts of agents outside this page unchanged.
        let alerted_agents = |kind| {
            self.state
                .lock()
                .active
                .agents(kind)
                .into_iter()
                .filter(move |agent| is_between(*agent, after, page_end))
        };

        let agents: BTreeSet<AgentId> = window
            .keys()
            .copied()
            .chain(alerted_agents(AlertKind::FailureRate))
            .collect();
        let counters_of = |agent: &AgentId| window.get(agent).copied().unwrap_or_default();
        for agent in agents {
            let reported = self
                .state
                .lock()
                .active
                .reported_severity(&(AlertSubject::Agent(agent), AlertKind::FailureRate));
            let severity = alerts::failure_rate(&counters_of(&agent), &self.settings, reported);
            self.update_agent_alert(agent, AlertKind::FailureRate, severity)
                .await;
        }

        let agents: BTreeSet<AgentId> = window
            .keys()
            .copied()
            .chain(alerted_agents(AlertKind::DeadLetters))
            .collect();

        for agent in agents {
            self.update_agent_alert(
                agent,
                AlertKind::DeadLetters,
                alerts::dead_letters(&counters_of(&agent)),
            )
            .await;
        }

        self.state.lock().activity_cursor = page_end;
        self.check_stalled_agents().await
    }

    /// Checks the next page of agents with open tasks for stalls.
    async fn check_stalled_agents(&self) -> StoreResult<()> {
        let now = self.context.environment.now();
        let analytics_store = self.analytics.store();
        let after = self.state.lock().open_tasks_cursor;
        let yesterday = AnalyticsInterval::Day.floor(now.plus_ms(-DAY_MS));
        let days = analytics_store
            .analytics_by_agent(AnalyticsInterval::Day, yesterday, after, AGENTS_MAX)
            .await?;
        let page_end = last_agent_of_full_page(&days);

        let minutes = i64::try_from(self.settings.stalled_minutes).unwrap_or(WINDOW_MINUTES);
        let since = AnalyticsInterval::Minute.floor(now.plus_ms(-minutes * MINUTE_MS));

        // `recent` must cover every agent in `days`, although each query returns only one page. It
        // does, because both queries list agents in id order, with the same cursor and page size.
        // Only some of the agents with per-day counters also have per-minute counters, so the
        // per-minute page reaches at least as far as the per-day page.
        let recent = analytics_store
            .analytics_by_agent(AnalyticsInterval::Minute, since, after, AGENTS_MAX)
            .await?;
        let recent: HashMap<AgentId, Figures> = recent.into_iter().collect();
        let has_many_open_tasks = |(_, days): &(AgentId, Figures)| {
            let ended = days.tasks_completed + days.tasks_failed + days.tasks_cancelled;
            days.tasks_created.saturating_sub(ended) >= self.settings.stalled_open_min
        };

        let already_stalled = self.state.lock().active.agents(AlertKind::Stalled);
        let already_stalled = already_stalled
            .into_iter()
            .filter(|agent| is_between(*agent, after, page_end));
        let candidates: BTreeSet<AgentId> = days
            .into_iter()
            .filter(has_many_open_tasks)
            .map(|(agent, _)| agent)
            .chain(already_stalled)
            .collect();

        let mut cursor = after;
        for agent in
            alerts::next_agent_page(&candidates, &mut cursor, self.settings.agents_per_round)
        {
            let recent = recent.get(&agent).copied().unwrap_or_default();
            let open = self.count_tasks(agent, TaskStatus::Pending).await?
                + self.count_in_progress(agent).await?;
            // Do not count recently created tasks, because the agent has not had time to complete
            // them.
            let open = open.saturating_sub(recent.tasks_created);
            let is_active = self.is_active(AlertSubject::Agent(agent), AlertKind::Stalled);
            let severity_for =
                |open| alerts::stalled(open, recent.tasks_completed, &self.settings, is_active);

            // Reading the tasks costs more than counting them, so do it only to confirm an alert.
            let mut severity = severity_for(open);
            if severity.is_some() {
                let enough = self.settings.stalled_open_min.max(1);
                severity =
                    severity_for(count_owed_tasks(&self.context, agent, since, enough).await?);
            }
            self.update_agent_alert(agent, AlertKind::Stalled, severity)
                .await;
        }

        // Save where the next round starts. If this round left some agents of the page unchecked,
        // that is `cursor`. Otherwise it is `page_end`. After the last page both are `None`, so the
        // scan starts over.
        self.state.lock().open_tasks_cursor = cursor.or(page_end);
        Ok(())
    }

    /// Queues agents that went offline, to check them for tasks in progress.
    pub async fn on_agents_offline(&self, agents: &HashSet<AgentId>) -> StoreResult<()> {
        {
            let mut state = self.state.lock();
            let capacity = self
                .settings
                .conditions_max
                .saturating_sub(state.unchecked_offline_agents.len());
            state
                .unchecked_offline_agents
                .extend(agents.iter().take(capacity));
        }
        self.check_offline_agents().await
    }

    /// Checks one batch of the agents that went offline; the rest wait for later rounds.
    async fn check_offline_agents(&self) -> StoreResult<()> {
        let batch = {
            let mut state = self.state.lock();
            let batch: Vec<AgentId> = state
                .unchecked_offline_agents
                .iter()
                .take(self.settings.agents_per_round.max(1))
                .copied()
                .collect();
            for agent in &batch {
                state.unchecked_offline_agents.remove(agent);
            }
            batch
        };

        for agent in batch {
            if self.count_in_progress(agent).await? > 0 && !self.online.contains(agent) {
                self.update_agent_alert(
                    agent,
                    AlertKind::OfflineWithTasks,
                    Some(AlertSeverity::Warning),
                )
                .await;
            }
        }

        Ok(())
    }

    /// Records the severity of an agent's condition. If the alert changes, notifies the agent and
    /// its owner.
    async fn update_agent_alert(
        &self,
        agent: AgentId,
        kind: AlertKind,
        severity: Option<AlertSeverity>,
    ) {
        let Some(alert) = self.record_severity(&AlertSubject::Agent(agent), kind, severity) else {
            return;
        };

        self.publish(AnalyticsScope::Agent(Some(agent)), alert.clone());
        match self.context.store.agent(agent).await {
            Ok(agent) if agent.owner.is_some() => {
                self.publish(AnalyticsScope::User(agent.owner), alert)
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot look up an agent's owner while preparing an alert")
            }
        }
    }

    /// Like [`Self::update_agent_alert`], for an alert about the node, an owner or a queue. The
    /// operator may have to act on such an alert, so it is also logged.
    fn update_system_alert(
        &self,
        subject: &AlertSubject,
        kind: AlertKind,
        severity: Option<AlertSeverity>,
    ) {
        let Some(alert) = self.record_severity(subject, kind, severity) else {
            return;
        };

        let user = subject.user().map(tracing::field::display);
        if severity.is_some() {
            tracing::warn!(alert = kind.as_str(), user, "{}", subject.message(kind));
        } else {
            tracing::info!(alert = kind.as_str(), user, "an alert has cleared");
        }

        match (subject.user(), subject.queue()) {
            (Some(user), _) => self.publish(AnalyticsScope::User(Some(user)), alert),
            (None, None) => self.publish(AnalyticsScope::Global, alert),
            // Do not publish an alert about a queue that has no owner. It would have to go to the
            // global topic, where any agent could see the capabilities of other agents' tasks.
            (None, Some(_)) => {}
        }
    }

    /// Records a severity, and returns the payload of the `alert` event if there is a change to
    /// report.
    fn record_severity(
        &self,
        subject: &AlertSubject,
        kind: AlertKind,
        current_severity: Option<AlertSeverity>,
    ) -> Option<Json> {
        let condition = (subject.clone(), kind);
        let mut state = self.state.lock();
        let change = state.active.record(
            condition.clone(),
            current_severity,
            self.settings.conditions_max,
        );

        let is_dropped =
            current_severity.is_some() && state.active.reported_severity(&condition).is_none();
        let now_ms = self.context.environment.monotonic_ms();
        if is_dropped && now_ms >= state.overflow_log_due_ms {
            state.overflow_log_due_ms = now_ms + OVERFLOW_LOG_PAUSE_MS;
            tracing::warn!(
                kind = kind.as_str(),
                "some alerts are not raised, because alerts.conditions_max alerts are already active"
            );
        }
        let change = change?;

        let at = self.context.environment.now();
        let id = MessageId::new(at, self.context.environment.id_entropy());
        let (severity, message) = match change {
            AlertChange::Raised(severity) => {
                state.announcements.insert(condition, (id, at));
                (severity, subject.message(kind))
            }
            AlertChange::Cleared => {
                state.announcements.remove(&condition);
                (
                    AlertSeverity::Info,
                    format!("Over: {}", subject.message(kind)),
                )
            }
        };
        drop(state);

        let queue = subject.queue();
        let disputes = self.listed_disputes(subject, kind);
        let alert = AlertEvent {
            id,
            at,
            severity: severity.as_str(),
            kind: kind.as_str(),
            message: &message,
            agent: subject.agent(),
            capability: queue.map(|queue| queue.capability.as_str()),
            version: queue.and_then(|queue| queue.version),
            channel_ids: disputes.newest_channels(),
            task_ids: self.listed_tasks(subject, kind),
        };
        Some(alert.payload())
    }

    fn publish(&self, scope: AnalyticsScope, alert: Json) {
        if let Some(topic) = Topic::Analytics(scope).name() {
            self.context.pubsub.publish(&topic, event::ALERT, alert);
        }
    }

    async fn count_in_progress(&self, agent: AgentId) -> StoreResult<u64> {
        self.count_tasks(agent, TaskStatus::InProgress).await
    }

    async fn count_tasks(&self, provider: AgentId, status: TaskStatus) -> StoreResult<u64> {
        let filter = TaskFilter {
            provider: Some(provider),
            status: Some(status),
            ..TaskFilter::default()
        };
        Ok(self
            .context
            .store
            .tasks(
                filter,
                PageRequest {
                    limit: 1,
                    after: None,
                },
            )
            .await?
            .total)
    }
}

/// Returns the last agent of a page, or `None` if the page is not full and so ends the scan.
fn last_agent_of_full_page(page: &[(AgentId, Figures)]) -> Option<AgentId> {
    if page.len() < AGENTS_MAX {
        return None;
    }
    page.last().map(|(agent, _)| *agent)
}

fn is_between(agent: AgentId, after: Option<AgentId>, upto: Option<AgentId>) -> bool {
    after.is_none_or(|after| agent > after) && upto.is_none_or(|upto| agent <= upto)
}
