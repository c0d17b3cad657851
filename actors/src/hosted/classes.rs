//! Caches who owns each class of hosted agents and who may connect to it. When a class gets a new
//! owner or a stricter access rule, the cache disconnects the class's current clients.
//!
//! This module also transfers and deletes classes. Both operations first assign the class to
//! nobody, and then wait until every node has disconnected the class's hosts, clients and calls.
//! Nothing that the former owner started can therefore reach the new owner's code.

use std::sync::Arc;
use std::time::Duration;

use muster_platform::cache::Cache;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::hosted::frame::{Access, ClassDeclaration, Hello};
use muster_protocol::hosted::project::{ProjectIdentity, is_agent_class};
use muster_store::types::{AgentClass, ClassOwner};
use muster_store::{StoreError, StoreResult};
use smol_str::SmolStr;

use super::client_sessions::HostedClientSessions;
use super::offers::HostOffers;
use super::requests::InstanceRequests;
use crate::context::Context;

const CACHE_TTL_MS: u64 = 1_000;
/// The maximum number of cached classes. The node notices that a class has changed by comparing the
/// stored class with the cached copy. If the copy had been evicted, the node would miss the change.
/// This limit is therefore far above the number of classes that a node serves at once.
const CACHED_CLASSES_MAX: usize = 1 << 20;
/// The owner of a class while the class is being transferred or deleted.
const NOBODY: ClassOwner = [0; 16];
/// How long to wait until every node has noticed a change to a class. The delay must cover two
/// steps on each node: refreshing the cache of classes, and then checking the hosts.
const PROPAGATION_DELAY: Duration = Duration::from_secs(3);
const ROWS_PER_TRANSACTION: usize = 1_000;

/// The result of [`AgentClasses::assign`].
pub struct ClassAssignment {
    pub class: AgentClass,
    /// How many of the former owner's timers were deleted.
    pub deleted_timers: usize,
    /// Says which data the next project may be unable to read.
    pub data_warning: Option<String>,
}

/// Returns what would happen to the class's instances if the other kind of host ran them next. Muster's
/// `Agent` and a Cloudflare project store state and schedules in different places.
fn host_kind_warning(class: &AgentClass) -> Option<String> {
    if class.instances == 0 || class.project_keys.is_empty() {
        return None;
    }

    let other_kind = if is_agent_class(&class.project_keys) {
        "a Cloudflare project"
    } else {
        "Muster's Agent"
    };
    Some(format!(
        "If {other_kind} hosts this class next, an instance that has a state or schedules does not \
         start. In that case, first move them into a SQL table."
    ))
}

pub struct AgentClasses {
    context: Arc<Context>,
    client_sessions: Arc<HostedClientSessions>,
    requests: Arc<InstanceRequests>,
    offers: Arc<HostOffers>,
    /// Maps a class's name to the class and to the time when it was last read from the store.
    cache: Cache<SmolStr, (AgentClass, u64)>,
}

impl AgentClasses {
    pub(super) fn new(
        context: Arc<Context>,
        client_sessions: Arc<HostedClientSessions>,
        requests: Arc<InstanceRequests>,
        offers: Arc<HostOffers>,
    ) -> Self {
        Self {
            context,
            client_sessions,
            requests,
            offers,
            cache: Cache::new(CACHED_CLASSES_MAX),
        }
    }

    /// Looks up a class by name. Returns `None` if no host has ever run the class and nobody has
    /// reserved it. While the store is unavailable, a stale cache entry is returned.
    ///
    /// # Errors
    /// Fails if the store is unavailable and the class is not cached.
    pub async fn get(&self, name: &str) -> StoreResult<Option<AgentClass>> {
        let now_ms = self.context.environment.monotonic_ms();
        let mut is_fresh = false;
        let cached = self.cache.with(&name.into(), |(class, read_at_ms)| {
            is_fresh = now_ms < *read_at_ms + CACHE_TTL_MS;
            // Mark a stale entry as fresh right away, so that only this caller reads the store.
            // Other callers use the old value in the meantime.
            if !is_fresh {
                *read_at_ms = now_ms;
            }
            class.clone()
        });

        if is_fresh {
            return Ok(cached);
        }

        match self.context.store.agent_class(name.into()).await {
            Ok(class) => {
                self.update(name, class.clone());
                Ok(class)
            }
            Err(error) => cached.map(Some).ok_or(error),
        }
    }

    /// Updates the cache with a class that was read from the store. If the owner has changed or the
    /// access rule is stricter, the class's clients are disconnected.
    pub(super) fn update(&self, name: &str, class: Option<AgentClass>) {
        let current = class.as_ref().map(|class| (class.owner, class.access));
        let previous = match class {
            Some(class) => self.cache.insert(
                name.into(),
                (class, self.context.environment.monotonic_ms()),
            ),
            None => self.cache.remove(&name.into()),
        };
        let Some((previous, _)) = previous else {
            return;
        };

        let is_same_owner = current.is_some_and(|(owner, _)| owner == previous.owner);
        if !is_same_owner {
            self.requests.fail_class(name);
        }

        let is_stricter = current.is_some_and(|(_, access)| access > previous.access);
        if !is_same_owner || is_stricter {
            self.client_sessions.close_class(name);
        }
    }

    /// Refreshes the classes that this node's clients and requests are using.
    pub(super) fn refresh(self: &Arc<Self>) {
        let mut names = self.requests.classes();
        names.extend(self.client_sessions.classes());
        if names.is_empty() {
            return;
        }

        let classes = self.clone();
        muster_platform::spawn(async move {
            for name in names {
                // If this fails, the next refresh tries again.
                let _ = classes.get(&name).await;
            }
        });
    }

    pub async fn get_stored(&self, name: SmolStr) -> StoreResult<Option<AgentClass>> {
        self.context.store.agent_class(name).await
    }

    pub async fn names_by_owner(&self, owner: ClassOwner) -> StoreResult<Vec<SmolStr>> {
        self.context.store.classes_of(owner).await
    }

    /// Returns why a host may not run a class, if the reason is that the class belongs to another
    /// project of the same owner. `owners` lists the accounts on whose behalf the host acts.
    pub(super) async fn find_project_conflict(
        &self,
        declared: &ClassDeclaration,
        owners: &[ClassOwner],
    ) -> StoreResult<Option<String>> {
        let name = &declared.class;
        let stored = self.get_stored(name.clone()).await?;
        let Some(class) = stored.filter(|class| owners.contains(&class.owner)) else {
            return Ok(None);
        };

        let project =
            ProjectIdentity::from_declaration(declared).with_stored_keys(&class.project_keys);
        if self.offers.is_hosted_by_other_project(name, &project) {
            return Ok(Some(format!(
                "another project hosts {name}. Rename the class, or use `--prefix`"
            )));
        }

        if class.instances == 0 || project.may_use_class_of(&class.project()) {
            return Ok(None);
        }

        // A close frame has little room, so the name that may be cut off comes last.
        let holder = if project.package == class.package || class.package.is_none() {
            class.project_keys.first()
        } else {
            class.package.as_ref()
        };
        let holder = holder.map_or("", SmolStr::as_str);
        Ok(Some(format!(
            "another project has data in {name}. Rename the class, or use `--prefix` or `muster class assign` ({holder})"
        )))
    }

    /// Returns why a host may not run a class, if the reason is that the class would be open to
    /// anyone although nobody has chosen that.
    pub(super) async fn find_missing_access(
        &self,
        declared: &ClassDeclaration,
    ) -> StoreResult<Option<String>> {
        // The requests to a Cloudflare project pass through the project's own `fetch`.
        if declared.access.is_some() || declared.project.is_some() {
            return Ok(None);
        }

        let name = &declared.class;
        let stored = self.get_stored(name.clone()).await?;
        if stored.is_some_and(|class| class.is_public_by_default) {
            return Ok(None);
        }
        Ok(Some(format!(
            "{name} needs `access` (owner, credential or anyone), both routing checks, or `--public`"
        )))
    }

    /// Records that a class now holds the data of the project that has declared it.
    pub(super) async fn record_project(
        &self,
        declared: &ClassDeclaration,
        stored: AgentClass,
    ) -> StoreResult<()> {
        let project = ProjectIdentity::from_declaration(declared);
        if project.keys.is_empty() {
            return Ok(());
        }

        let mut class = stored.clone();
        // A host that names no package does not make the class forget its package.
        if project.package.is_some() || project.differs_from(&stored.project()) {
            class.package.clone_from(&project.package);
            class.deployment_keys.clone_from(&declared.deployment_keys);
        }
        class.project_keys = project.with_stored_keys(&stored.project_keys).keys;

        if class != stored {
            self.context.store.set_class_project(class.clone()).await?;
            self.update(&declared.class, Some(class));
        }
        Ok(())
    }

    /// Returns a warning for each class that a project's migration has deleted, and that still has
    /// data. Only the operator deletes data, because a migration can be deployed by mistake.
    pub(super) async fn deleted_class_warnings(
        &self,
        hello: &Hello,
        owners: &[ClassOwner],
    ) -> StoreResult<Vec<String>> {
        let project = hello
            .classes
            .first()
            .map(ProjectIdentity::from_declaration)
            .unwrap_or_default();

        let mut warnings = Vec::new();
        for name in &hello.deleted_classes {
            if let Some(class) = self.get_stored(name.clone()).await?
                && class.instances > 0
                && owners.contains(&class.owner)
                && !project.differs_from(&class.project())
            {
                warnings.push(format!(
                    "a migration deletes the class {name}, but its data remains until the operator runs \
                     `muster class remove {name}`"
                ));
            }
        }
        Ok(warnings)
    }

    /// Returns whether another project has taken a class since a host declared it. That happens
    /// after a transfer between projects, or if two projects have started at the same moment.
    pub(super) async fn is_lost_to_other_project(
        &self,
        declared: &ClassDeclaration,
        cached: &AgentClass,
    ) -> bool {
        let project = ProjectIdentity::from_declaration(declared);
        if !project.differs_from(&cached.project()) {
            return false;
        }

        // The cached class may be older than the host's own claim.
        let stored = self.get_stored(declared.class.clone()).await;
        matches!(stored, Ok(Some(class)) if project.differs_from(&class.project()))
    }

    /// Assigns a class of hosted agents to a new owner. If `owner` is the id of an agent that
    /// belongs to a user, the class goes to that user.
    ///
    /// The next project that hosts the class gets its instances. A new owner does not get the
    /// timers, because they are calls that the former owner's code has chosen.
    ///
    /// With `keep_access`, the class's access rule cannot become more open than it was. For
    /// example, a class that required a credential still requires one, even if the new owner's code
    /// allows anyone to connect.
    pub async fn assign(
        &self,
        name: SmolStr,
        owner: UserId,
        keep_access: bool,
    ) -> StoreResult<ClassAssignment> {
        let store = &self.context.store;
        let owner = self.resolve_owner(*owner.as_bytes()).await?;
        // `access_min` limits how open the class can be. If the class's code declares a more open
        // access rule, `access_min` applies instead.
        let mut access_min = Access::Anyone;
        let mut deleted_timers = 0;
        let mut data_warning = None;
        if let Some(former) = store.agent_class(name.clone()).await? {
            data_warning = host_kind_warning(&former);
            access_min = former.access_min;
            if self.resolve_owner(former.owner).await.ok() != Some(owner) {
                access_min = self.remove_owner(&former).await?;
                deleted_timers = self.delete_timers(&name).await?;
            }
        }

        let access_min = if keep_access {
            access_min
        } else {
            Access::Anyone
        };
        Ok(ClassAssignment {
            class: self.set_owner(name, owner, access_min).await?,
            deleted_timers,
            data_warning,
        })
    }

    /// Deletes all timers of a class, and returns their number.
    async fn delete_timers(&self, name: &SmolStr) -> StoreResult<usize> {
        let store = &self.context.store;
        let mut total = 0;
        loop {
            let deleted = store
                .purge_class_timers(name.clone(), ROWS_PER_TRANSACTION)
                .await?;
            if deleted == 0 {
                break;
            }
            total += deleted;
        }

        if total > 0 {
            tracing::warn!(class = %name, timers = total, "the class has a new owner, so its timers were deleted");
        }
        Ok(total)
    }

    /// Deletes a class with all its instances, which frees its name.
    pub async fn delete(&self, name: SmolStr) -> StoreResult<()> {
        let store = &self.context.store;
        let class = store
            .agent_class(name.clone())
            .await?
            .ok_or(StoreError::NotFound)?;
        self.remove_owner(&class).await?;

        while store
            .purge_class(name.clone(), ROWS_PER_TRANSACTION)
            .await?
            > 0
        {}

        self.update(&name, None);
        Ok(())
    }

    /// Takes a class away from its owner, and waits until all nodes have noticed. Returns the
    /// access rule that protects the class's remaining instances.
    async fn remove_owner(&self, class: &AgentClass) -> StoreResult<Access> {
        let access = self.offers.access(class);
        self.set_owner(class.name.clone(), NOBODY, access).await?;
        tokio::time::sleep(PROPAGATION_DELAY).await;

        let stored = self.context.store.agent_class(class.name.clone()).await?;
        Ok(if stored.is_some_and(|class| class.instances > 0) {
            access
        } else {
            Access::Anyone
        })
    }

    async fn set_owner(
        &self,
        name: SmolStr,
        owner: ClassOwner,
        access_min: Access,
    ) -> StoreResult<AgentClass> {
        let class = self
            .context
            .store
            .assign_class(name, owner, access_min)
            .await?;
        self.update(&class.name, Some(class.clone()));
        Ok(class)
    }

    /// Returns the id that should be recorded as a class's owner. If `id` is an agent that belongs
    /// to a user, the result is that user's id. Otherwise, the result is `id` itself.
    async fn resolve_owner(&self, id: ClassOwner) -> StoreResult<ClassOwner> {
        let store = &self.context.store;
        match store.agent(AgentId::from_bytes(id)).await {
            Err(StoreError::NotFound) => store.user(UserId::from_bytes(id)).await.map(|_| id),
            agent => Ok(agent?.owner.map_or(id, |user| *user.as_bytes())),
        }
    }
}
