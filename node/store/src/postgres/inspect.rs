//! Read-only check of a PostgreSQL server, for `muster doctor`. Unlike opening the store, it runs no migration.

use std::path::Path;

use muster_actors::ports::store::StoreResult;
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::Limits;

use super::{clocks, privileges};
use crate::sql::postgres::connect::Target;
use crate::sql::postgres::pool::{Connection, Failure, Pool, Shared};
use crate::sql::postgres::session::Plans;

/// The properties of a server that a node depends on.
pub struct Inspection {
    pub version: String,
    pub encoding: String,
    pub is_read_only: bool,
    pub fsync: bool,
    pub may_create_tables: bool,
    pub has_tables: bool,
    pub connections_max: i64,
    /// How far the local clock is ahead of the server's.
    pub clock_ahead_ms: i64,
}

/// Connects as a node would and reads the server's settings.
///
/// # Errors
/// The server is unreachable or rejects the connection.
pub async fn inspect(
    url: &str,
    tls_ca: Option<&Path>,
    limits: &Limits,
    clock: fn() -> Timestamp,
) -> StoreResult<Inspection> {
    let target = Target::new(url, tls_ca, limits)?;
    let pool = Pool::new(&target, 1, Shared::default(), limits, Plans::ByStatistics)?;
    let found = pool.once(|c| async move { read(&c, clock).await }).await;
    pool.close();
    found.map_err(|error| privileges::explained(error, &target.config))
}

async fn read(c: &Connection, clock: fn() -> Timestamp) -> Result<Inspection, Failure> {
    let sql = "SELECT current_setting('server_version'), current_setting('server_encoding'),
        current_setting('transaction_read_only')::boolean, current_setting('fsync')::boolean,
        coalesce(has_schema_privilege(current_schema(), 'CREATE'), false),
        to_regclass('muster_schema') IS NOT NULL, current_setting('max_connections')::bigint";
    let (clock_ahead_ms, _) = clocks::read(c, clock).await?;
    let row = c.one(sql, &[]).await?;
    Ok(Inspection {
        version: row.try_get(0)?,
        encoding: row.try_get(1)?,
        is_read_only: row.try_get(2)?,
        fsync: row.try_get(3)?,
        may_create_tables: row.try_get(4)?,
        has_tables: row.try_get(5)?,
        connections_max: row.try_get(6)?,
        clock_ahead_ms,
    })
}
