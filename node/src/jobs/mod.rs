//! The table of all periodic jobs: maintenance work that a node runs on a timer.
//!
//! Some jobs work on the database that all nodes share, so one node can do them for the whole
//! cluster. The first node in the cluster's member list (the "first node") runs those jobs in every
//! period. The other nodes skip most periods. The function passed to `.skipping(...)` decides how
//! many periods this node skips between two runs of the job. A node that cannot work in its cluster
//! is never the first node, and leaves those jobs to the others.
//!
//! Each job's name appears in the log.

mod deadlines;
mod runner;

use std::sync::Arc;

use futures_util::StreamExt;
use muster_actors::context::expiry_backlog::ExpiringData;
use muster_actors::reports::global_stats;
use muster_actors::services::Core;
use muster_platform::error::RunError;
use muster_platform::failure_log::FailureLog;
use muster_protocol::base::database_history::CommitLoss;
use tokio_util::sync::CancellationToken;

use self::runner::JobTrigger::{Continuous, EveryMs, EveryMsOrOn, On, PauseMs};
pub use self::runner::RunningJobs;
use self::runner::{JobPace, PeriodicJob};
use crate::app::App;
use crate::clock_sync;

/// How many agents can have their last-seen time written at once. Many agents go offline together
/// when a node fails. A high limit lets the store group their writes into few transactions.
const LAST_SEEN_WRITES_MAX: usize = 256;

static LAST_SEEN_FAILURES: FailureLog = FailureLog::new("last-seen times");

/// Defines a job from its name, its period and its work. The work may use `.await` and `?`.
macro_rules! job {
    ($name:literal, $period:expr, |$app:ident| $work:expr) => {
        PeriodicJob::<App> {
            name: $name,
            period: $period,
            needed_during_drain: None,
            pace: |_| JobPace::Skipping(0),
            run: |$app| {
                Box::pin(async move {
                    $work;
                    Ok(())
                })
            },
        }
    };
}

#[rustfmt::skip]
fn job_table(app: &App) -> Vec<PeriodicJob<App>> {
    // A task counts as stalled if its agent has been absent for `provider_absent_ms`. Check about
    // 50 times in that period, so that a stall is reported promptly.
    let stalls_ms = (app.config.limits.provider_absent_ms / 50).clamp(50, 15_000);
    let alerts_ms = app.core.alerts.every_ms();
    let webhooks_ms = app.config.webhooks.poll_ms.max(10);
    let tasks_ms = (app.config.tasks.retention_ms / 2).clamp(1_000, 30_000);
    let has_connections = |app: &App| !app.core.connections.is_empty();
    let mut jobs = vec![
        // Closes connections that are idle or whose credential has expired. Also checks that the
        // nodes agree on who is online.
        job!("connections and presence", EveryMs(1_000), |app| sweep_connections(&app.core).await),
        // Stores when each offline agent was last seen, and raises an alert if it has open tasks.
        job!("offline agents", EveryMs(5_000), |app| record_offline_agents(&app.core, app.core.limits.agent_return_ms).await),
        // Expires overdue payment proposals, negotiations, votes and requests for a person's
        // decision. Also starts scheduled tasks.
        job!("deadlines", EveryMsOrOn(1_000, |app| Box::pin(deadlines::wait(app))), |app| deadlines::run(app).await?)
            .skipping(skips_unless_first_node),
        // Wakes the tasks that wait for the outcome of a negotiation or a vote.
        job!("deal news", On(|app| Box::pin(app.core.deal_waits.wait_for_change())), |app| app.core.deal_waits.sweep().await?),
        // Ends the orders, negotiations and votes that wait for an agent that was banned or has
        // removed a handler.
        job!("departures", EveryMsOrOn(5_000, |app| Box::pin(app.core.agent_updater.handler_removed.notified())),
            |app| app.core.departures.sweep().await?)
            .skipping(skips_unless_first_node),
        // A handoff offers a task to another agent. If that agent declines, the task is normally
        // cancelled at once. This job cancels the declined tasks that were missed because a node
        // crashed.
        job!("declined handoffs", EveryMs(1_000), |app| app.core.handoffs.cancel_declined().await?)
            .skipping(skips_unless_first_node),
        // Reports the open tasks whose agent has been absent for too long.
        job!("stalled tasks", PauseMs(stalls_ms), |app| app.core.stalls.check().await?),
        // Stores which task notifications each agent and user has received, so that a client that
        // reconnects gets only the notifications that it missed.
        job!("read positions", EveryMs(250), |app| app.core.task_notifications.flush().await?),
        job!("message expiry", EveryMs(5_000), |app| expire_messages(&app.core).await?)
            .skipping(|app| skips_unless_first_node_or_behind(app, ExpiringData::Messages)),
        // Notices a failover of PostgreSQL even on an idle node, and reports lost commits.
        job!("database history", EveryMs(1_000), |app| report_lost_commits(app).await?)
            .during_drain(has_connections),
        // Makes clients reload their conversations after commits were lost.
        job!("repair after lost commits", EveryMs(1_000), |app| app.core.history.repair_after_loss().await?)
            .skipping(skips_unless_first_node),
        // Deletes expired rows from the store. Messages, conversations, tasks and files have their
        // own jobs for this.
        job!("retention", EveryMs(30_000), |app| app.core.maintenance.purge(&app.closing).await)
            .skipping(skips_to_share_load),
        // Maintains a PostgreSQL store. For example, it closes idle database connections.
        job!("store upkeep", EveryMs(30_000), |app| app.core.maintenance.clean_up().await?),
        job!("conversation retention", EveryMs(30_000), |app| app.core.conversations.purge(&app.closing).await?)
            .skipping(|app| skips_unless_first_node_or_behind(app, ExpiringData::Conversations)),
        job!("task retention", EveryMs(tasks_ms), |app| app.core.tasks.retention.purge(&app.closing).await?)
            .skipping(skips_in_large_cluster),
        // Deletes abandoned uploads, and stored files that are not attached to any task.
        job!("files", EveryMs(tasks_ms), |app| app.core.files.purge(&app.closing).await?)
            .skipping(|app| skips_unless_first_node_or_behind(app, ExpiringData::Files)),
        // Finishes deleting an account's data if an error or a node failure interrupted the
        // deletion.
        job!("erasures", EveryMs(30_000), |app| app.erasure.resume().await?)
            .skipping(skips_unless_first_node),
        // Drops the cached agent records after an agent has been deleted.
        job!("erased agents", On(|app| Box::pin(app.core.agent_erased.notified())), |app| app.auth.forget_agents()),
        // Returns unused space in the embedded database to the file system.
        job!("free room", EveryMs(10_000), |app| app.core.maintenance.shrink(&app.closing).await?),
        // Each user has a storage quota. This job adds the estimated size of this node's recent
        // writes to each user's total in the store.
        job!("usage estimates", EveryMs(1_000), |app| app.core.quotas.flush().await?),
        // Corrects the estimated storage totals, by counting the rows that each user really has.
        job!("usage counts", PauseMs(5_000), |app| app.core.quotas.run_due_counts().await?)
            .skipping(skips_unless_first_node),
        // Writes the task statistics that this node has collected to the store.
        job!("figures", EveryMs(1_000), |app| app.core.analytics.flush().await?),
        // Deletes expired task statistics.
        job!("figure retention", EveryMs(600_000), |app| purge_analytics(app).await?)
            .skipping(skips_unless_first_node),
        // Raises and clears the alerts about agents, such as an offline agent with open tasks.
        job!("alerts", PauseMs(alerts_ms), |app| app.core.alerts.check_agents().await?),
        // Raises and clears the alerts about this node's health, such as a failing store.
        job!("node alerts", EveryMs(alerts_ms), |app| app.core.alerts.check_node()),
        // Raises and clears the alerts about task queues and storage quotas.
        job!("backlog alerts", PauseMs(alerts_ms), |app| app.admin.check_backlog().await?),
        // Finds the timers of hosted agents that wait for a host, so that they raise an alert.
        job!("overdue agent timers", PauseMs(alerts_ms), |app| app.hosted.check_overdue_timers().await?),
        // Sends the server-wide statistics to the clients on this node that subscribe to them.
        job!("global stats", EveryMs(global_stats::REFRESH_MS), |app| app.core.stats.refresh().await?),
        // Sends the webhook deliveries that are due.
        job!("webhooks", EveryMsOrOn(webhooks_ms, |app| Box::pin(app.core.webhooks.wait())),
            |app| app.core.webhooks.send_due().await?)
            .skipping(skips_to_share_load),
        // Raises an alert if this node has found rows in the store that it cannot decode.
        job!("damage alert", EveryMs(alerts_ms), |app| app.core.alerts.record_damaged_rows(app.metrics.damaged_rows.get())),
        // Updates the metric that shows how far the deletion of expired data is behind schedule.
        job!("expiry backlog", EveryMs(1_000), |app| report_expiry_backlog(app)),
        // Writes the usage counts of each realtime (publish/subscribe) app to the store.
        job!("app usage", EveryMs(1_000), |app| app.realtime.meters.flush().await?),
        // Closes the realtime connections whose tokens are about to expire.
        job!("token expiry", On(|app| Box::pin(app.realtime.expiries.wait(&app.core.environment))),
            |app| app.realtime.expiries.close_expired(app.core.environment.now())),
        // The jobs with `during_drain` continue during shutdown, because the workers and hosted
        // agents that are still connected keep working.
        //
        // This job offers waiting tasks to workers, and handles the timeouts and deadlines of all tasks.
        job!("work queues", Continuous, |app| app.core.sweeper.run().await)
            .during_drain(has_connections),
        // Checks for claimed tasks whose worker has sent nothing within the inactivity timeout.
        job!("silent workers", EveryMs(1_000), |app| app.core.sweeper.check_silent_workers())
            .during_drain(has_connections),
        // A claim records which worker is running a task. This job releases a claim if the worker's
        // node has died, or if the worker's agent is no longer allowed to run the task.
        job!("claims", EveryMs(1_000), |app| app.core.sweeper.check_claims().await?)
            .during_drain(has_connections),
        // Refreshes the data that the task queues cache, such as their counts.
        job!("queue caches", EveryMs(5_000), |app| app.core.sweeper.refresh_caches().await?)
            .during_drain(has_connections),
        // A host is a user's process that runs hosted agents (long-lived objects, such as chat
        // rooms). This job sends heartbeats to hosts, and disconnects hosts that are silent.
        job!("hosts", EveryMsOrOn(500, |app| Box::pin(app.hosted.wait_for_hosts())), |app| app.hosted.tick())
            .during_drain(has_connections),
        // Fires the timers that hosted agents have set, once those timers are due.
        job!("agent timers", EveryMsOrOn(250, |app| Box::pin(app.hosted.timers.wait())),
            |app| app.hosted.timers.poll(app.core.is_draining() || !app.core.cluster.can_work()).await?)
            .during_drain(|app| app.hosted.is_handing_over()),
    ];

    if app.config.store.is_embedded() {
        // Measures the free disk space, and raises an alert if it is low.
        jobs.push(job!("disk", EveryMs(alerts_ms), |app| check_disk(app).await?));
    }
    if app.core.tasks.traces.exporter.get().is_some() {
        // Exports the OpenTelemetry spans of the tasks that have ended.
        jobs.push(job!("traces", EveryMs(250), |app| app.core.tasks.traces.export().await?));
    }

    if app.nodes.is_some() {
        jobs.extend([
            // Tells the other nodes which agent topics this node has newly subscribed to.
            job!("subscriptions", EveryMs(1_000), |app| app.core.pubsub.every_second())
                .during_drain(has_connections),
            // Polls the store for revoked credentials, and closes their connections. This is needed
            // in case the notification from another node was lost.
            job!("revocations", EveryMs(1_000), |app| app.core.agent_notifications.poll_revocations().await?)
                .skipping(skips_in_large_cluster),
            // Adjusts this node's clock to the median of all nodes' clocks.
            job!("clocks", EveryMs(2_000), |app| clock_sync::synchronize(&app.core).await)
                .skipping(skips_in_large_cluster),
        ]);
    }

    jobs
}

/// Returns how many periods this node skips between two runs of a job. The first node in the
/// cluster's member list skips none. In a cluster of N nodes, each of the remaining nodes runs the
/// job only once in N periods. The whole cluster therefore runs the job about twice per period,
/// however large the cluster is.
fn skips_to_share_load(app: &App) -> JobPace {
    if app.core.cluster.can_work() {
        JobPace::Skipping(other_nodes_unless_first(app))
    } else {
        JobPace::Suspended
    }
}

/// Returns 0 on the first node, and the number of other nodes on every other node.
fn other_nodes_unless_first(app: &App) -> usize {
    if app.core.presence.runs_singleton_jobs() {
        0
    } else {
        app.core
            .cluster
            .members()
            .borrow()
            .nodes
            .len()
            .saturating_sub(1)
    }
}

/// Returns how many periods this node skips between two runs of a job that every node has to run.
/// With fewer than five nodes, the result is 0. In a larger cluster, the result grows with the
/// number of nodes, up to 9. The first node in the cluster's member list never skips a period.
fn skips_in_large_cluster(app: &App) -> JobPace {
    JobPace::Skipping((other_nodes_unless_first(app) / 2).saturating_sub(1).min(9))
}

/// Returns how many periods to skip for a job that the first node does for the whole cluster. The
/// other nodes still run it occasionally, in case the first node cannot reach the store.
fn skips_unless_first_node(app: &App) -> JobPace {
    match skips_to_share_load(app) {
        JobPace::Skipping(periods) => JobPace::Skipping(periods * 10),
        JobPace::Suspended => JobPace::Suspended,
    }
}

/// Works like [`skips_unless_first_node`], but skips none if this node's last run found a backlog of
/// expired data to delete. The reason is that each node reports the backlog in a metric, which is
/// updated only when the node runs the job. If the node skipped periods, it could keep reporting a
/// backlog that is already gone.
fn skips_unless_first_node_or_behind(app: &App, kind: ExpiringData) -> JobPace {
    if app.core.expiry.is_behind(kind) {
        JobPace::Skipping(0)
    } else {
        skips_unless_first_node(app)
    }
}

pub fn start(app: &Arc<App>, stop: &CancellationToken) -> RunningJobs {
    RunningJobs::spawn(job_table(app), app, stop)
}

async fn sweep_connections(core: &Core) {
    let now = core.environment.now();
    core.connections.sweep(now, core.environment.monotonic_ms());
    core.blocks.handle_expired(now).await;
    core.presence.every_second();
    core.cluster_usage.report();
}

/// Stores the last-seen time of each agent that has been offline for `after_ms`. Also raises an
/// alert if the agent has open tasks.
pub async fn record_offline_agents(core: &Core, after_ms: u64) {
    let now = core.environment.now();
    let offline = core.online.take_offline_agents(after_ms);
    if let Err(error) = core
        .alerts
        .on_agents_offline(&offline.keys().copied().collect())
        .await
    {
        tracing::warn!(%error, "cannot read the open tasks of agents that went offline");
    }

    let offline = futures_util::stream::iter(offline);
    offline
        .for_each_concurrent(LAST_SEEN_WRITES_MAX, |(agent, ago_ms)| async move {
            let seen = now.plus_ms(-i64::try_from(ago_ms).unwrap_or(0));
            LAST_SEEN_FAILURES.record(core.agents.set_last_seen(agent, seen).await);
        })
        .await;
}

async fn expire_messages(core: &Core) -> Result<(), RunError> {
    let (ended, forgotten) = core.messages.sweep().await?;
    if ended + forgotten > 0 {
        tracing::info!(ended, forgotten, "expired messages");
    }
    Ok(())
}

async fn report_lost_commits(app: &App) -> Result<(), RunError> {
    let loss = app.core.history.exchange_reports().await?;
    app.core.alerts.record_commit_loss(loss);
    for (certainty, counted) in [
        ("certain", CommitLoss::Certain),
        ("possible", CommitLoss::Possible),
    ] {
        app.metrics
            .commits_lost
            .get_or_create(&[("certainty", certainty)])
            .set(i64::from(loss == counted));
    }
    Ok(())
}

fn report_expiry_backlog(app: &App) {
    for (kind, ms) in app.core.expiry.behind_ms() {
        app.metrics
            .expiry_backlog
            .get_or_create(&[("kind", kind)])
            .set((ms / 1_000).cast_signed());
    }
}

async fn check_disk(app: &App) -> Result<(), RunError> {
    let folder = app.config.store.data_dir.clone();
    let volume =
        tokio::task::spawn_blocking(move || rustix::fs::statvfs(folder.as_path())).await??;

    // Some network file systems report no size.
    if volume.f_blocks > 0 {
        let free_bytes = volume.f_bavail.saturating_mul(volume.f_frsize);
        let gauge_value = i64::try_from(free_bytes).unwrap_or(i64::MAX);
        app.metrics
            .store_free
            .get_or_create(&[("store", "embedded")])
            .set(gauge_value);
        app.core.alerts.record_free_bytes(free_bytes);
    }

    Ok(())
}

async fn purge_analytics(app: &App) -> Result<(), RunError> {
    while app.core.analytics.purge().await? > 0 && !app.closing.is_cancelled() {}
    Ok(())
}
