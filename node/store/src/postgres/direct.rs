//! Opens a single PostgreSQL connection without timeouts, for the commands that copy or read entire
//! tables.

use std::time::Duration;

use muster_protocol::limits::Limits;

use super::{PostgresSettings, error_advice};
use crate::StoreError;
use crate::sql::postgres::connect::ConnectionTarget;
use crate::sql::postgres::pool::{PostgresPool, SharedPoolState};
use crate::sql::postgres::probe::probe;
use crate::sql::postgres::session::PlanningMode;
use crate::sql::{Sql, SqlFailure};

/// Disables all timeouts, because reading or writing a large table can take arbitrarily long, and
/// because each side of a copy is idle while the other works. The last two settings are changed
/// through `pg_settings`, because `SET` would fail on older PostgreSQL versions that lack them.
pub(super) const NO_TIMEOUTS: &str = "SET statement_timeout = 0; SET lock_timeout = 0; SET idle_in_transaction_session_timeout = 0; SET jit = off; \
    SELECT set_config(name, '0', false) FROM pg_settings WHERE name IN ('transaction_timeout', 'idle_session_timeout')";

/// Opens one connection, and calls `run` with that connection and with the name of the schema that
/// contains Muster's tables.
pub async fn with_connection<T>(
    settings: &PostgresSettings<'_>,
    run: impl AsyncFnOnce(Sql<'_>, Option<&str>) -> Result<T, SqlFailure>,
) -> Result<T, SqlFailure> {
    let limits = Limits::default();
    let mut target = ConnectionTarget::new(settings, &limits)?;
    target
        .config
        .application_name("muster store copy")
        .tcp_user_timeout(Duration::from_secs(120));

    let probed = Box::pin(probe(&target, Duration::ZERO)).await;
    let probed = probed.map_err(|error| error_advice::with_advice(error, &target))?;
    if probed.is_pooled {
        let problem = "the URL points to a pooler in transaction mode (such as PgBouncer). For this command, connect \
            directly to PostgreSQL, or use a pooler in session mode";
        return Err(StoreError::Unavailable(problem.into()).into());
    }

    target.schema = probed.schema;
    let pool = PostgresPool::new(
        &target,
        1,
        SharedPoolState::default(),
        &limits,
        PlanningMode::ByStatistics,
    )?;
    let schema = target.schema.as_deref();
    let result = Box::pin(pool.run_once(|connection| async move {
        connection.batch(NO_TIMEOUTS).await?;
        run(Sql::Postgres(&connection), schema).await
    }))
    .await;
    pool.close();
    Ok(result.map_err(|error| error_advice::with_advice(error, &target))?)
}
