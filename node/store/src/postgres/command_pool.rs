//! Opens the single connection with which a command, such as `muster doctor`, works on the database.

use std::time::Duration;

use muster_protocol::limits::Limits;

use super::error_advice;
use crate::StoreResult;
use crate::sql::postgres::connect::ConnectionTarget;
use crate::sql::postgres::pool::{PostgresPool, SharedPoolState};
use crate::sql::postgres::probe::probe;
use crate::sql::postgres::session::PlanningMode;

pub(super) struct CommandPool {
    pub pool: PostgresPool,
    /// The lowest of the connection limits of the role, the database and the server.
    pub connections_max: usize,
}

/// Probes the database for up to `timeout`, and completes `target` with what the probe has found.
pub(super) async fn open(
    target: &mut ConnectionTarget,
    limits: &Limits,
    timeout: Duration,
) -> StoreResult<CommandPool> {
    let probed = Box::pin(probe(target, timeout)).await;
    let probed = probed.map_err(|error| error_advice::with_advice(error, target))?;
    target.schema = probed.schema;
    target.is_pooled = probed.is_pooled;

    let state = SharedPoolState::default();
    Ok(CommandPool {
        pool: PostgresPool::new(target, 1, state, limits, PlanningMode::ByStatistics)?,
        connections_max: probed.connections_max,
    })
}
