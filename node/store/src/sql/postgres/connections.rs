//! Manages the open connections of one pool. The pool shrinks when the database server rejects new
//! connections, and then slowly grows back.

use std::sync::{Arc, Weak};
use std::time::Duration;

use deadpool_postgres::{
    Hook, HookError, Manager, ManagerConfig, Object, PoolError, QueueMode, RecyclingMethod,
    Runtime, TimeoutType, Timeouts,
};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio_postgres::error::SqlState;

use super::connect::ConnectionTarget;
use super::permits::ResizableSemaphore;
use super::servers::ServerFinder;
use crate::sql::failure::SqlFailure;
use crate::{StoreError, StoreResult};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The connect timeout of a pool that already has connections. It is short because waiting for an
/// existing connection is probably faster.
const CONNECT_ANOTHER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// When the server rejects a connection, the pool lowers its limit. The limit then grows back by
/// one connection per interval. It grows this slowly so that few further connections are rejected.
const GROWTH_INTERVAL: Duration = Duration::from_secs(10);
/// A connection that has been idle for this long is closed, so that another node can use its slot
/// on the server.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The connections of all pools of a store.
#[derive(Debug, Default)]
pub struct PoolRegistry(Mutex<Vec<Weak<PoolConnections>>>);

pub(super) struct PoolConnections {
    pool: deadpool_postgres::Pool,
    /// Limits the number of borrowed connections. Deadpool's own `resize` is not enough, because
    /// Deadpool can still open more connections than the new size.
    permits: Arc<ResizableSemaphore>,
    wait_timeout: Duration,
    all_pools: Arc<PoolRegistry>,
}

/// A borrowed connection. The field order matters, because the connection must return to the pool
/// before the permit is released.
pub(super) struct BorrowedConnection {
    pub object: Object,
    _permit: OwnedSemaphorePermit,
}

impl PoolConnections {
    /// Creates an empty pool. Connections are opened on demand, and each first runs `session_sql`.
    pub fn new(
        target: &ConnectionTarget,
        size_max: usize,
        session_sql: String,
        wait_timeout: Duration,
        siblings: Arc<PoolRegistry>,
    ) -> StoreResult<Arc<Self>> {
        let config = ManagerConfig {
            recycling_method: RecyclingMethod::Fast,
        };
        let manager = Manager::from_connect(
            target.config.clone(),
            ServerFinder::new(target.secrets.clone()),
            config,
        );

        let initialize_session =
            Hook::async_fn(move |client: &mut deadpool_postgres::ClientWrapper, _| {
                let session_sql = session_sql.clone();
                Box::pin(async move {
                    client
                        .batch_execute(&session_sql)
                        .await
                        .map_err(HookError::Backend)
                })
            });

        let timeouts = Timeouts {
            wait: Some(wait_timeout),
            create: Some(CONNECT_TIMEOUT),
            recycle: Some(CONNECT_TIMEOUT),
        };
        let pool = deadpool_postgres::Pool::builder(manager)
            .max_size(size_max)
            // Reusing the most recent connection lets the spare connections become idle and be
            // closed.
            .queue_mode(QueueMode::Lifo)
            .runtime(Runtime::Tokio1)
            .timeouts(timeouts)
            .post_create(initialize_session)
            .build()
            .map_err(|error| StoreError::Unavailable(error.to_string()))?;

        let connections = Arc::new(Self {
            pool,
            permits: Arc::new(ResizableSemaphore::new(size_max)),
            wait_timeout,
            all_pools: siblings,
        });
        connections
            .all_pools
            .0
            .lock()
            .push(Arc::downgrade(&connections));
        Ok(connections)
    }

    pub async fn get(&self) -> Result<BorrowedConnection, SqlFailure> {
        let permit = tokio::time::timeout(self.wait_timeout, self.permits.acquire()).await;
        let permit =
            permit.map_err(|_| self.handle_pool_error(PoolError::Timeout(TimeoutType::Wait)))?;
        let permit = permit.ok_or_else(|| self.handle_pool_error(PoolError::Closed))?;

        let mut timeouts = self.pool.timeouts();
        if self.pool.status().size > 0 {
            timeouts.create = Some(CONNECT_ANOTHER_TIMEOUT);
        }

        let object = self
            .pool
            .timeout_get(&timeouts)
            .await
            .map_err(|error| self.handle_pool_error(error))?;
        Ok(BorrowedConnection {
            object,
            _permit: permit,
        })
    }

    fn handle_pool_error(&self, error: PoolError) -> SqlFailure {
        match error {
            PoolError::Backend(error) | PoolError::PostCreateHook(HookError::Backend(error)) => {
                if error.code() == Some(&SqlState::TOO_MANY_CONNECTIONS) {
                    self.limit_to_open_connections();
                }
                error.into()
            }
            PoolError::Timeout(TimeoutType::Wait) => StoreError::Unavailable(
                "every connection to the database is in use. If this happens often, raise \
                 `limits.store_connections_max`"
                    .into(),
            )
            .into(),
            PoolError::Closed => StoreError::Unavailable("closed".into()).into(),
            // When a pooler such as PgBouncer runs out of connections, it makes the client wait
            // instead of returning an error. So treat a timeout like a rejected connection.
            PoolError::Timeout(TimeoutType::Create) => {
                self.limit_to_open_connections();
                SqlFailure::NoConnection(error.to_string())
            }
            error => SqlFailure::NoConnection(error.to_string()),
        }
    }

    /// Reacts to a server that accepts no more connections. The pool's limit is lowered to its
    /// current size, so that calls wait for an existing connection. If this pool has no connections
    /// at all, the store's largest pool closes one of its own to make room on the server.
    fn limit_to_open_connections(&self) {
        let size = self.pool.status().size;
        self.shrink(size.max(1));
        if size > 0 {
            return;
        }

        let largest = self
            .all_pools
            .all()
            .into_iter()
            .max_by_key(|sibling| sibling.pool.status().size);
        if let Some(largest) = largest {
            let size = largest.pool.status().size;
            largest.shrink(size.saturating_sub(1).max(1));
            drop(largest.pool.retain(|_, _| false));
        }
    }

    fn shrink(&self, size: usize) {
        if !self.permits.lower_to(size) {
            return;
        }

        tracing::warn!(
            size,
            "PostgreSQL or its pooler has reached its connection limit. Raise that limit, or lower \
             `limits.store_connections_max`"
        );

        let permits = Arc::downgrade(&self.permits);
        muster_platform::spawn(async move {
            tokio::time::sleep(GROWTH_INTERVAL).await;
            while permits.upgrade().is_some_and(|permits| permits.raise()) {
                tokio::time::sleep(GROWTH_INTERVAL).await;
            }
        });
    }

    /// Closes the connections that are not in use.
    pub fn clear(&self) {
        drop(self.pool.retain(|_, _| false));
    }

    pub fn close(&self) {
        self.permits.close();
        self.pool.close();
    }
}

impl PoolRegistry {
    fn all(&self) -> Vec<Arc<PoolConnections>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Closes idle connections, but leaves at least one open in each pool.
    pub fn close_idle(&self) {
        for PoolConnections { pool, .. } in self.all().iter().map(Arc::as_ref) {
            let mut spare = pool.status().size.saturating_sub(1);
            drop(pool.retain(|_, usage| {
                let should_close = spare > 0 && usage.last_used() > IDLE_TIMEOUT;
                spare -= usize::from(should_close);
                !should_close
            }));
        }
    }
}
