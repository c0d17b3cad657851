//! Refreshes the gauges whose values have to be counted in the store, such as queue lengths. A
//! metrics scrape triggers the refresh, so a node that nobody scrapes does no counting.

use std::sync::Arc;
use std::time::Duration;

use muster_platform::failure_log::FailureLog;
use muster_store::StoreResult;

use crate::app::App;

/// How long a scrape waits for the refresh. If the store is slower, the scrape gets the previous
/// values.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// The minimum pause after a refresh is the duration of that refresh times this factor. Anyone can
/// request the metrics without a credential, so without the pause, anyone could keep the store
/// busy.
const PAUSE_FACTOR: u64 = 100;

static FAILURES: FailureLog = FailureLog::new("metrics of the store");

pub async fn refresh(app: &Arc<App>) {
    let app = app.clone();
    let refresh_task = muster_platform::spawn(async move {
        let gauges = &app.metrics.backlog;
        let started_ms = app.core.environment.monotonic_ms();
        // Skip the refresh if another one is running, or if the last one was too recent.
        let Ok(mut due_ms) = gauges.due_ms.try_lock() else {
            return;
        };
        if *due_ms > started_ms {
            return;
        }

        let results = [
            refresh_tasks(&app).await,
            refresh_capabilities(&app).await,
            refresh_usage(&app).await,
        ];
        FAILURES.record(results.into_iter().collect::<StoreResult<()>>());
        let ended_ms = app.core.environment.monotonic_ms();
        *due_ms = ended_ms + ((ended_ms - started_ms) * PAUSE_FACTOR).clamp(100, 60_000);
    });

    // After a timeout, the refresh continues in the background.
    let _ = tokio::time::timeout(WAIT_MAX, refresh_task).await;
}

async fn refresh_tasks(app: &App) -> StoreResult<()> {
    let backlog = app.admin.backlog(None).await?;
    let gauges = &app.metrics.backlog;
    for (status, count) in [
        ("pending", backlog.tasks_pending),
        ("in_progress", backlog.tasks_in_progress),
    ] {
        gauges
            .tasks_open
            .get_or_create(&[("status", status)])
            .set(count.cast_signed());
    }

    gauges
        .tasks_waiting
        .set(backlog.tasks_waiting.cast_signed());
    gauges.tasks_parked.set(backlog.tasks_parked.cast_signed());
    gauges.tasks_stuck.set(backlog.tasks_stuck.cast_signed());
    gauges
        .queue_age
        .set(Duration::from_millis(backlog.queue_age_ms).as_secs_f64());
    gauges
        .messages_waiting
        .set(backlog.messages_waiting.cast_signed());
    gauges.webhooks_due.set(backlog.webhooks_due.cast_signed());
    Ok(())
}

/// Refreshes the gauges of each capability (kind of work), and removes the gauges that are
/// outdated. It would be simpler to clear all gauges first. But a concurrent scrape could then see
/// empty metrics, and an autoscaler would conclude that there is no work.
async fn refresh_capabilities(app: &App) -> StoreResult<()> {
    let gauges = &app.metrics.backlog;
    let previous_capabilities = gauges.capabilities.lock().clone();
    let loads = app
        .admin
        .capability_loads(previous_capabilities.clone())
        .await?;
    let workers = app.admin.local_workers();
    let families = [
        &gauges.queue_waiting,
        &gauges.queue_running,
        &app.metrics.queue_workers,
    ];

    for capability in previous_capabilities
        .into_iter()
        .filter(|capability| !loads.contains_key(capability))
    {
        let label = [("capability", capability)];
        for family in families {
            family.remove(&label);
        }
    }

    for (capability, load) in &loads {
        let label = [("capability", capability.clone())];
        let counts = [
            load.waiting,
            load.running,
            workers.get(capability).map_or(0, |count| *count as u64),
        ];
        for (family, count) in families.into_iter().zip(counts) {
            family.get_or_create(&label).set(count.cast_signed());
        }
    }

    *gauges.capabilities.lock() = loads.into_keys().collect();
    Ok(())
}

async fn refresh_usage(app: &App) -> StoreResult<()> {
    let totals = app.core.quotas.totals().await?;
    let gauges = &app.metrics.backlog;
    let limits = &app.config.limits;
    for (owner, stored, quota) in [
        (
            "users",
            totals.owned_bytes,
            limits.stored_bytes_per_owner_max,
        ),
        (
            "none",
            totals.ownerless_bytes,
            limits.stored_bytes_ownerless_max,
        ),
    ] {
        gauges
            .stored
            .get_or_create(&[("owner", owner)])
            .set(stored.cast_signed());
        gauges
            .quota
            .get_or_create(&[("owner", owner)])
            .set(quota.cast_signed());
    }

    gauges
        .users_at_quota
        .set(totals.users_at_quota.cast_signed());
    gauges.store_size.set(totals.store_bytes.cast_signed());
    Ok(())
}
