//! The open connections of one pool, which makes do with fewer when the server grants no more.

use std::sync::{Arc, Weak};
use std::time::Duration;

use deadpool_postgres::{
    Hook, HookError, Manager, ManagerConfig, Object, PoolError, QueueMode, RecyclingMethod,
    Runtime, TimeoutType, Timeouts,
};
use muster_actors::ports::store::{StoreError, StoreResult};
use muster_actors::runtime;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio_postgres::error::SqlState;

use super::connect::Target;
use super::permits::Permits;
use super::servers::Servers;
use crate::sql::failure::Failure;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// For a pool that has connections already: the call is better served by one of those than by
/// waiting longer.
const CONNECT_ANOTHER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A pool that was refused a connection grows by one this often, so that few calls meet the next
/// refusal.
const GROW_EVERY: Duration = Duration::from_secs(10);
/// After this, an unused connection is closed, so that another node can have it.
const IDLE_MAX: Duration = Duration::from_secs(20);

/// The connections of all pools of a store.
#[derive(Debug, Default)]
pub struct Siblings(Mutex<Vec<Weak<Connections>>>);

pub(super) struct Connections {
    pool: deadpool_postgres::Pool,
    /// Limits the borrowed connections. The pool's own `resize` does not keep it from opening more.
    permits: Arc<Permits>,
    wait: Duration,
    siblings: Arc<Siblings>,
}

/// A connection, which returns to its pool before its permit does.
pub(super) struct Borrowed {
    pub object: Object,
    _permit: OwnedSemaphorePermit,
}

impl Connections {
    /// Connections are opened lazily, and each runs `session` first.
    pub fn new(
        target: &Target,
        size_max: usize,
        session: String,
        wait: Duration,
        siblings: Arc<Siblings>,
    ) -> StoreResult<Arc<Self>> {
        let config = ManagerConfig {
            recycling_method: RecyclingMethod::Fast,
        };
        let manager = Manager::from_connect(
            target.config.clone(),
            Servers::new(target.secrets.clone()),
            config,
        );

        let prepared = Hook::async_fn(move |client: &mut deadpool_postgres::ClientWrapper, _| {
            let session = session.clone();
            Box::pin(async move {
                client
                    .batch_execute(&session)
                    .await
                    .map_err(HookError::Backend)
            })
        });

        let timeouts = Timeouts {
            wait: Some(wait),
            create: Some(CONNECT_TIMEOUT),
            recycle: Some(CONNECT_TIMEOUT),
        };
        let pool = deadpool_postgres::Pool::builder(manager)
            .max_size(size_max)
            // The latest is used again, so that spare connections become idle.
            .queue_mode(QueueMode::Lifo)
            .runtime(Runtime::Tokio1)
            .timeouts(timeouts)
            .post_create(prepared)
            .build()
            .map_err(|error| StoreError::Unavailable(error.to_string()))?;

        let connections = Arc::new(Self {
            pool,
            permits: Arc::new(Permits::new(size_max)),
            wait,
            siblings,
        });
        connections
            .siblings
            .0
            .lock()
            .push(Arc::downgrade(&connections));
        Ok(connections)
    }

    pub async fn get(&self) -> Result<Borrowed, Failure> {
        let permit = tokio::time::timeout(self.wait, self.permits.acquire()).await;
        let permit = permit.map_err(|_| self.failure(PoolError::Timeout(TimeoutType::Wait)))?;
        let permit = permit.ok_or_else(|| self.failure(PoolError::Closed))?;
        let mut timeouts = self.pool.timeouts();
        if self.pool.status().size > 0 {
            timeouts.create = Some(CONNECT_ANOTHER_TIMEOUT);
        }

        let object = self
            .pool
            .timeout_get(&timeouts)
            .await
            .map_err(|error| self.failure(error))?;
        Ok(Borrowed {
            object,
            _permit: permit,
        })
    }

    fn failure(&self, error: PoolError) -> Failure {
        match error {
            PoolError::Backend(error) | PoolError::PostCreateHook(HookError::Backend(error)) => {
                if error.code() == Some(&SqlState::TOO_MANY_CONNECTIONS) {
                    self.make_do();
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
            // A pooler that has no connection left lets the client wait.
            PoolError::Timeout(TimeoutType::Create) => {
                self.make_do();
                Failure::NoConnection(error.to_string())
            }
            error => Failure::NoConnection(error.to_string()),
        }
    }

    /// Makes calls wait for the connections that the pool has. If it has none, the largest sibling
    /// gives one up.
    fn make_do(&self) {
        let size = self.pool.status().size;
        self.shrink(size.max(1));
        if size > 0 {
            return;
        }

        let largest = self
            .siblings
            .all()
            .into_iter()
            .max_by_key(|sibling| sibling.pool.status().size);
        if let Some((size, largest)) = largest.map(|largest| (largest.pool.status().size, largest))
        {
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
        runtime::spawn(async move {
            tokio::time::sleep(GROW_EVERY).await;
            while permits.upgrade().is_some_and(|permits| permits.raise()) {
                tokio::time::sleep(GROW_EVERY).await;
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

impl Siblings {
    fn all(&self) -> Vec<Arc<Connections>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Closes idle connections, all but one of each pool.
    pub fn close_idle(&self) {
        for Connections { pool, .. } in self.all().iter().map(Arc::as_ref) {
            let mut spare = pool.status().size.saturating_sub(1);
            drop(pool.retain(|_, usage| {
                let is_closed = spare > 0 && usage.last_used() > IDLE_MAX;
                spare -= usize::from(is_closed);
                !is_closed
            }));
        }
    }
}
