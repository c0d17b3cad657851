//! A periodic job that handles several kinds of deadline. It starts scheduled tasks that are due.
//! It also expires overdue payment proposals, negotiations, team votes and interventions (requests
//! for a person's decision).
//!
//! A task can be waiting for the outcome of a negotiation or a vote. `deal_waits` tracks those
//! tasks, and this job wakes them when the outcome is known.

use muster_platform::error::RunError;

use crate::app::App;

/// On the first node in the cluster's member list, waits until the next deadline. On all other
/// nodes, this function never returns.
pub(super) async fn wait(app: &App) {
    if app.core.presence.runs_singleton_jobs() {
        app.core.deadlines.wait().await;
    } else {
        std::future::pending().await
    }
}

pub(super) async fn run(app: &App) -> Result<(), RunError> {
    // `check` reads the earliest deadline from the store, and returns whether it has passed. After
    // the sweep, `check` is called again to find out which deadline to wait for next.
    if app.core.deadlines.check().await? {
        sweep(app).await?;
        app.core.deadlines.check().await?;
    }
    Ok(())
}

async fn sweep(app: &App) -> Result<(), RunError> {
    let core = &app.core;
    // The sweeps run concurrently, so that a backlog or failure in one does not delay the others.
    let (payments, negotiations, teams, deal_waits, interventions, schedules) = tokio::join!(
        core.payments.apply_timeouts(),
        core.negotiations.expire_overdue(),
        core.teams.close_expired_votes(),
        core.deal_waits.sweep(),
        app.realtime.interventions.settle_expired(),
        Box::pin(core.schedules.sweep()),
    );

    let failures = [
        payments.err().map(|error| format!("payments: {error}")),
        negotiations
            .err()
            .map(|error| format!("negotiations: {error}")),
        teams.err().map(|error| format!("teams: {error}")),
        deal_waits.err().map(|error| {
            format!("cannot process tasks that wait for negotiations or votes: {error}")
        }),
        interventions
            .err()
            .map(|error| format!("interventions: {error}")),
        schedules
            .err()
            .map(|refusal| format!("schedules: {}", refusal.message_or_default())),
    ];

    let failures: Vec<String> = failures.into_iter().flatten().collect();
    if failures.is_empty() {
        Ok(())
    } else {
        Err(failures.join("; ").into())
    }
}
