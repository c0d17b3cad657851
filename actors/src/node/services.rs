//! Builds the services of a node. Each service is built after the services that it uses.
//!
//! The module of each service explains what the service does. The less obvious names are:
//!
//! * `presence` and `online` track which agents are connected.
//! * `addresses` caches the agent records that are needed to send messages.
//! * `hints` tells all nodes about new work in the queues, and `sweeper` handles their timeouts.
//! * `handoffs` handles the messages that offer a task to another agent.
//! * `stalls` detects the tasks whose agent has been offline for a long time.
//! * `deal_effects` and `deal_waits` start and wake tasks for price negotiations and team votes.
//! * `departures` ends the waits on agents that were banned or have removed a handler.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use muster_protocol::files::signed_urls::FileUrlSigner;
use muster_protocol::messages::chains::ChainLimit;

use super::parts::NodeParts;
use super::task_services::{self, TaskServiceDependencies, TaskServices};
use crate::agents::accounts::AccountService;
use crate::agents::addresses::AddressCache;
use crate::agents::blocks::AgentBlocks;
use crate::agents::changes::AgentUpdater;
use crate::agents::directory::AgentDirectory;
use crate::agents::notifications::AgentNotifications;
use crate::connections::ConnectionRegistry;
use crate::connections::rejoins::RejoinCache;
use crate::context::Context;
use crate::files::Files;
use crate::idempotency::IdempotentRequests;
use crate::maintenance::Maintenance;
use crate::maintenance::cluster_usage::ClusterUsage;
use crate::maintenance::deadlines::Deadlines;
use crate::maintenance::deal_waits::DealWaits;
use crate::maintenance::departures::Departures;
use crate::messages::MessageService;
use crate::messages::mailbox::Mailboxes;
use crate::money::deal_effects::DealEffects;
use crate::money::ledger::Ledger;
use crate::money::negotiations::Negotiations;
use crate::money::payments::Payments;
use crate::presence::Presence;
use crate::presence::online::OnlineTracker;
use crate::queues::{Queues, Sweeper};
use crate::reports::alerts::Alerts;
use crate::reports::analytics::Analytics;
use crate::reports::global_stats::GlobalStats;
use crate::runtime::rate_limits::RateLimitBuckets;
use crate::runtime::supervisor::DynamicSupervisor;
use crate::services::Core;
use crate::services::endings::{EXEMPTIONS_PER_TASK, WASTED_LOOKUPS_PER_CREDENTIAL};
use crate::streams::StreamService;
use crate::tasks::channel::TaskChannels;
use crate::tasks::notifications::TaskNotifications;
use crate::tasks::stalls::StallDetector;
use crate::teams::Teams;
use crate::webhooks::Webhooks;

#[allow(clippy::too_many_lines, reason = "a line or two for each service")]
pub(super) fn build(parts: NodeParts) -> Core {
    let NodeParts {
        environment,
        store,
        cluster,
        reports,
        ..
    } = parts;
    let context = Context::new(
        store,
        cluster,
        environment,
        parts.limits,
        parts.metrics,
        parts.shards,
    );

    let Context {
        cluster,
        environment,
        limits,
        metrics,
        ..
    } = &*context;
    let presence = Presence::new(
        environment.clone(),
        metrics.clone(),
        cluster.clone(),
        limits,
    );

    let online = OnlineTracker::new(presence.clone(), environment.clone(), metrics.clone());
    let connections = Arc::new(ConnectionRegistry::new(environment.clone()));
    let analytics = Analytics::new(&context, reports.analytics_store, &parts.ledger.currency);
    let deadlines = Deadlines::new(&context);
    let maintenance = Maintenance::new(&context, parts.streams.retention_ms);
    let streams = StreamService::new(&context, parts.streams, analytics.clone());
    let blocks = Arc::new(AgentBlocks::new(&context, presence.clone()));
    let addresses = Arc::new(AddressCache::new(&context));
    let agent_notifications = AgentNotifications::new(
        &context,
        connections.clone(),
        online.clone(),
        blocks.clone(),
        addresses.clone(),
        streams.clone(),
    );

    let agent_updater = AgentUpdater::new(&context, agent_notifications.clone(), presence.clone());
    let task_channels = TaskChannels::new(&context);
    let files = Files::new(
        &context,
        parts.bucket,
        FileUrlSigner::new(parts.server_key.derive("file addresses")),
    );
    let task_notifications = TaskNotifications::new(&context, files.clone());
    let queues = Queues::new(
        &context,
        &streams,
        online.clone(),
        parts.queue,
        parts.ledger.required,
    );

    let hints = queues.hints.clone();
    // `set` fails only if a callback is already set. That cannot happen, because
    // `agent_notifications` was created just above.
    let _ = agent_notifications
        .on_agent_changed
        .set(Box::new(move |agent| hints.agent_changed(agent)));
    let dependencies = TaskServiceDependencies {
        context: &context,
        files: &files,
        streams: &streams,
        online: &online,
        agent_notifications: &agent_notifications,
        task_notifications: &task_notifications,
        analytics: &analytics,
        queues: &queues,
        ledger: &parts.ledger,
        settings: &parts.tasks,
    };

    let TaskServices {
        tasks,
        handoffs,
        conversations,
        schedules,
        rules,
        usage,
    } = task_services::build(dependencies, parts.conversations);

    let mailboxes = Mailboxes::new(&context, analytics.clone());
    let deal_effects = DealEffects::new(&context, &queues);
    let negotiations = Arc::new(Negotiations::new(
        &context,
        parts.negotiation,
        parts.ledger.required,
        parts.server_key,
        deal_effects.clone(),
        online.clone(),
    ));

    let teams = Arc::new(Teams::new(&context, deal_effects.clone()));
    let payments = Arc::new(Payments::new(&context, analytics.clone()));
    Core {
        sweeper: Sweeper::new(&queues, &online, &agent_notifications),
        accounts: AccountService::new(&context, agent_notifications.clone()),
        agents: AgentDirectory::new(&context, agent_notifications.clone()),
        stalls: StallDetector::new(
            &context,
            presence.clone(),
            online.clone(),
            agent_notifications.clone(),
            task_channels.clone(),
        ),
        messages: MessageService::new(
            &context,
            addresses,
            &mailboxes,
            analytics.clone(),
            handoffs.clone(),
            agent_updater.clone(),
            ChainLimit::from_alert_depth(reports.alerts.message_chain_depth),
        ),
        alerts: Alerts::new(
            &context,
            analytics.clone(),
            presence.clone(),
            online.clone(),
            reports.alerts,
        ),
        stats: GlobalStats::new(&context, analytics.clone(), reports.load),
        analytics_settings: reports.analytics_settings,
        webhooks: Webhooks::new(&context, reports.caller, reports.webhooks),
        ledger: Ledger {
            context: context.clone(),
            settings: parts.ledger,
        },
        departures: Departures {
            context: context.clone(),
            cancellation: tasks.cancellation.clone(),
            completion: tasks.completion.clone(),
            mailboxes: mailboxes.clone(),
            negotiations: negotiations.clone(),
            payments: payments.clone(),
            queues: queues.clone(),
            teams: teams.clone(),
        },
        payments,
        deal_waits: DealWaits {
            context: context.clone(),
            effects: deal_effects,
            events: tasks.events.clone(),
            negotiations: negotiations.clone(),
            teams: teams.clone(),
        },
        negotiations,
        teams,
        idempotency: IdempotentRequests::new(&context),
        cluster_usage: ClusterUsage::new(&context, connections.clone(), streams.clone()),
        polls: OnceLock::new(),
        allows_crash_drills: parts.allows_crash_drills,
        sockets: DynamicSupervisor::new("sockets", "socket", context.metrics.clone()),
        join_buckets: RateLimitBuckets::new(context.limits.joins_per_agent),
        ending_exemptions: RateLimitBuckets::new(EXEMPTIONS_PER_TASK),
        wasted_ending_lookups: RateLimitBuckets::new(WASTED_LOOKUPS_PER_CREDENTIAL),
        rejoin_cache: RejoinCache::new(),
        draining: AtomicBool::new(false),
        context,
        presence,
        online,
        blocks,
        agent_notifications,
        agent_updater,
        files,
        streams,
        task_channels,
        task_notifications,
        queues,
        tasks,
        conversations,
        schedules,
        rules,
        usage,
        handoffs,
        mailboxes,
        analytics,
        maintenance,
        deadlines,
        connections,
    }
}
