//! Authentication: resolves the secret in a request to its credential, agent and user.
//!
//! A request with an unknown secret counts as a "guess". An IP address that makes too many guesses
//! is locked out. Valid credentials from that address are still accepted during the lockout. A
//! missing secret, or a secret that was once valid, does not count as a guess.
//!
//! A successful check is cached for one second, so the store is read only once if many agents
//! connect at once with the same key. The cached result is used for new connections, for requests
//! that send stream chunks, and for every request from a locked-out address. Every request is still
//! checked for revocation, so a revoked credential is never accepted from the cache.
//!
//! A user can own agents, and can act as any of them.

mod cache;
pub mod end_users;
pub mod jwks;
mod lockouts;
pub mod oidc;
pub mod operators;
mod principals;
pub mod token;

use std::net::IpAddr;
use std::sync::Arc;

use muster_actors::runtime::rate_limits::RateLimitBuckets;
use muster_actors::services::Core;
use muster_protocol::agents::account::{
    CredentialKind, CredentialOwner, Principal, Scopes, Secret, SecretHash, StoredCredential,
};
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, CredentialId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::rate_limiter::Rate;
use muster_store::StoreError;

use self::cache::{CachedSecret, CheckedCredential, CredentialCache, InvalidCredential};
use self::lockouts::LockoutTracker;
use crate::addresses::{Networks, limit_key};

/// An authenticated caller. The principal holds the caller's identity and permissions.
#[derive(Clone, Debug)]
pub struct Caller {
    pub principal: Principal,
    /// The agent the caller acts as.
    pub agent: Option<Arc<Agent>>,
    /// The credential to record as the creator when this caller creates a key or a webhook. It is
    /// normally the caller's own credential. If the caller uses a session token, it is the key that
    /// opened the session.
    pub creator_credential_id: CredentialId,
}

#[derive(Clone, Copy, Debug)]
pub struct OperatorToken {
    pub hash: SecretHash,
    /// Whether the token is short enough to be guessed. A locked-out address cannot use a guessable
    /// token, even if it sends the correct one.
    pub is_guessable: bool,
}

pub struct Authenticator {
    core: Arc<Core>,
    operator: OperatorToken,
    guesses: LockoutTracker,
    /// The addresses that are exempt from per-address limits.
    exempt: Networks,
    cache: CredentialCache,
    /// Rate limits for logging rejections, by address, credential and reason.
    rejection_log_limits: RateLimitBuckets<(IpAddr, Option<CredentialId>, &'static str)>,
}

/// The result of looking up a secret.
enum SecretLookup {
    Live(CheckedCredential),
    RevokedOrExpired(InvalidCredential),
    Unknown,
}

/// How long a cached check is used instead of reading the store. Revocations are still checked on
/// every request.
const CACHE_TTL_MS: u64 = 1_000;
/// How often a rejection is logged for each combination of address, credential and reason.
const REJECTION_LOG_RATE: Rate = Rate {
    tokens: 1,
    period_ms: 60_000,
    burst: 5,
};

const MISSING_CREDENTIAL_MESSAGE: &str = "no credential: send a key or token in the X-API-Key header, or as `Authorization: Bearer TOKEN`. \
    For a WebSocket, use the query parameter `api_key`, `session_token` or `token`";
const INVALID_CREDENTIAL_MESSAGE: &str = "the credential is unknown, revoked or expired, or its agent is suspended or banned. Use a different credential";

impl Authenticator {
    #[must_use]
    pub fn new(core: Arc<Core>, operator: OperatorToken, exempt: Networks) -> Self {
        let guesses = LockoutTracker::new(&core.limits, exempt.clone());
        Self {
            core,
            operator,
            guesses,
            exempt,
            cache: CredentialCache::new(),
            rejection_log_limits: RateLimitBuckets::new(REJECTION_LOG_RATE),
        }
    }

    /// Drops all cached agent records. It is called after an agent has been erased.
    pub fn forget_agents(&self) {
        self.cache.forget_agents();
    }

    /// Returns whether the secret is the operator's token. A mismatch does not count towards a
    /// lockout of the address. To accept staff tokens too, use [`Self::find_operator`].
    #[must_use]
    pub fn is_operator_token(&self, secret: Option<&Secret>, client_ip: IpAddr) -> bool {
        let matches_token = secret.is_some_and(|secret| secret.hash() == self.operator.hash);
        matches_token
            && !(self.operator.is_guessable
                && self
                    .guesses
                    .active_lockout(client_ip, self.now_ms())
                    .is_some())
    }

    /// Returns whether the secret is the operator's token, even if the client is locked out. Do not
    /// use the result to grant access. This method exists only so that the node can avoid
    /// forwarding the operator's token.
    #[must_use]
    pub fn matches_operator_token(&self, secret: &Secret) -> bool {
        secret.hash() == self.operator.hash
    }

    /// Authenticates a new connection like [`Self::authenticate`], but without loading the agent's
    /// record. A suspended or banned agent gets the same error as a wrong secret.
    pub async fn authenticate_connection(
        &self,
        secret: Option<&Secret>,
        requested_agent: Option<&str>,
        client_ip: IpAddr,
    ) -> Result<Principal, Refusal> {
        let checked = self.identify(secret, client_ip, false).await?;
        if !checked.may_act {
            self.log_rejection(client_ip, Some(checked.credential.id), "agent stopped");
            return Err(unauthenticated(INVALID_CREDENTIAL_MESSAGE));
        }

        let credential_id = checked.credential.id;
        let principal = self
            .resolve_principal(checked, requested_agent, client_ip)
            .await;
        principal.inspect_err(|_| {
            self.log_rejection(
                client_ip,
                Some(credential_id),
                "the credential cannot act as the requested agent",
            )
        })
    }

    /// Authenticates a secret. `requested_agent` is the id of the agent that a user wants to act
    /// as.
    ///
    /// # Errors
    /// Fails if the secret is missing, unknown, revoked or expired, or if the agent is suspended,
    /// banned or owned by another user. An unknown secret from a locked-out address gets a
    /// rate-limit error.
    pub async fn authenticate(
        &self,
        secret: Option<&Secret>,
        requested_agent: Option<&str>,
        client_ip: IpAddr,
    ) -> Result<Caller, Refusal> {
        let checked = self.identify(secret, client_ip, true).await?;
        self.resolve_caller(checked, requested_agent, client_ip)
            .await
    }

    /// Works like [`Self::authenticate`], but is cheaper for frequent requests. If the server has
    /// only one node, this method uses the cache. A single node sees every revocation and every
    /// change to an agent's profile, so the node knows when a cache entry is outdated. Only the
    /// agent's task counts can be stale, by up to a second.
    pub async fn authenticate_cached(
        &self,
        secret: Option<&Secret>,
        requested_agent: Option<&str>,
        client_ip: IpAddr,
    ) -> Result<Caller, Refusal> {
        let hash = match secret {
            Some(secret) if self.core.cluster.is_alone() => secret.hash(),
            _ => return self.authenticate(secret, requested_agent, client_ip).await,
        };

        let checked = match self.cache.get(&hash) {
            Some(CachedSecret::Live(checked)) if self.is_recent(&checked, true, client_ip) => {
                checked
            }
            _ => {
                let checked = self.identify(secret, client_ip, true).await?;
                self.cache.insert_with_agent(&hash, &checked);
                checked
            }
        };
        self.resolve_caller(checked, requested_agent, client_ip)
            .await
    }

    /// Works like [`Self::authenticate`], but does not return the agent's record. Since the record
    /// is not needed, a recently checked secret can be authenticated from the cache without reading
    /// the store.
    pub async fn authenticate_principal(
        &self,
        secret: Option<&Secret>,
        requested_agent: Option<&str>,
        client_ip: IpAddr,
    ) -> Result<Principal, Refusal> {
        let checked = self.identify(secret, client_ip, false).await?;
        self.resolve_principal(checked, requested_agent, client_ip)
            .await
    }

    async fn resolve_principal(
        &self,
        checked: CheckedCredential,
        requested_agent: Option<&str>,
        client_ip: IpAddr,
    ) -> Result<Principal, Refusal> {
        let credential = checked.credential.clone();
        if let CredentialOwner::Agent(id) = credential.owner {
            require_same_agent(requested_agent, id)?;
            let principal = self.build_principal(&checked, Some(id), client_ip);
            return if checked.may_act {
                Ok(principal)
            } else {
                Err(ErrorCode::Forbidden.into())
            };
        }

        let agent_id = non_empty_agent_id(requested_agent)
            .and_then(|requested_agent| requested_agent.parse().ok());
        let lookup_id = (checked.checked_at_ms, checked.revocation_count);

        // A user's token may act only as an agent that the user owns. If the cache already confirms
        // that the user owns this agent, the store is not read. The agent may have been suspended
        // or banned since the entry was cached, but `may_be_revoked` detects that.
        let cached_principal = self.build_principal(&checked, agent_id, client_ip);
        let ownership_key = agent_id.map(|agent_id| (credential.id, agent_id));
        if ownership_key
            .is_some_and(|ownership_key| self.cache.is_ownership_verified(ownership_key, lookup_id))
            && !self.core.connections.may_be_revoked(&cached_principal)
        {
            return Ok(cached_principal);
        }

        let caller = Box::pin(self.resolve_caller(checked, requested_agent, client_ip)).await?;
        if let Some(ownership_key) = ownership_key {
            self.cache.record_ownership(ownership_key, lookup_id);
        }
        Ok(caller.principal)
    }

    /// Builds the caller for a checked credential and the chosen agent.
    async fn resolve_caller(
        &self,
        checked: CheckedCredential,
        requested_agent: Option<&str>,
        client_ip: IpAddr,
    ) -> Result<Caller, Refusal> {
        let credential = &checked.credential;
        let agent = checked.agent.clone();
        match credential.owner {
            CredentialOwner::Agent(id) => {
                require_same_agent(requested_agent, id)?;
                let agent = agent
                    .filter(|agent| agent.status.may_connect())
                    .ok_or(ErrorCode::Forbidden)?;
                let principal = self.build_principal(&checked, Some(id), client_ip);
                Ok(Caller {
                    principal,
                    agent: Some(agent),
                    creator_credential_id: credential.issuer_id(),
                })
            }
            CredentialOwner::User(user) => {
                let agent = match non_empty_agent_id(requested_agent) {
                    None => None,
                    Some(requested_agent) => {
                        let id = requested_agent.parse().map_err(|_| cannot_act_as_agent())?;
                        // Another user's agent gets the same error as a missing agent, so the
                        // caller cannot learn which agents exist.
                        let agent = self
                            .find_active_agent(id)
                            .await?
                            .filter(|agent| agent.owner == Some(user));
                        Some(agent.ok_or_else(cannot_act_as_agent)?)
                    }
                };

                let agent_id = agent.as_ref().map(|agent| agent.id);
                let principal = self.build_principal(&checked, agent_id, client_ip);
                Ok(Caller {
                    principal,
                    agent,
                    creator_credential_id: credential.issuer_id(),
                })
            }
        }
    }

    /// Returns the credential that a secret belongs to, or `None` if the secret is not valid. An
    /// unknown secret does not count towards a lockout of the address here. Only endpoints that
    /// require a credential count wrong secrets.
    ///
    /// # Errors
    /// Fails if the store is unavailable, or if the address is locked out and has too many lookups
    /// queued.
    pub async fn find_credential(
        &self,
        secret: Option<&Secret>,
        client_ip: IpAddr,
    ) -> Result<Option<Arc<StoredCredential>>, Refusal> {
        let Some(secret) = secret else {
            return Ok(None);
        };
        match self.look_up(secret, client_ip, false).await? {
            SecretLookup::Live(checked) => Ok(checked.may_act.then_some(checked.credential)),
            SecretLookup::RevokedOrExpired(_) | SecretLookup::Unknown => Ok(None),
        }
    }

    /// Like [`Self::find_credential`], for endpoints that also accept anonymous callers. An expired
    /// or revoked user token is an error here. Its sender meant to act as that user, and must not
    /// silently be treated as anonymous.
    pub async fn find_optional_credential(
        &self,
        secret: Option<&Secret>,
        client_ip: IpAddr,
    ) -> Result<Option<Arc<StoredCredential>>, Refusal> {
        let Some(secret) = secret else {
            return Ok(None);
        };

        match self.look_up(secret, client_ip, false).await? {
            SecretLookup::Live(checked) => Ok(checked.may_act.then_some(checked.credential)),
            SecretLookup::RevokedOrExpired(invalid)
                if invalid.kind == CredentialKind::UserToken =>
            {
                self.log_rejection(client_ip, Some(invalid.id), invalid.reason);
                Err(unauthenticated(INVALID_CREDENTIAL_MESSAGE))
            }
            SecretLookup::RevokedOrExpired(_) | SecretLookup::Unknown => Ok(None),
        }
    }

    /// Resolves a secret to its live credential, optionally with the agent's record.
    async fn identify(
        &self,
        secret: Option<&Secret>,
        client_ip: IpAddr,
        needs_agent_record: bool,
    ) -> Result<CheckedCredential, Refusal> {
        let Some(secret) = secret else {
            self.log_rejection(client_ip, None, "no credential");
            return Err(unauthenticated(MISSING_CREDENTIAL_MESSAGE));
        };
        if secret.has_staff_format() && !self.matches_operator_token(secret) {
            return Err(Box::pin(self.reject_staff_token(secret, client_ip)).await);
        }

        let now_ms = self.now_ms();
        let lockout = self.guesses.active_lockout(client_ip, now_ms);
        match (
            self.look_up(secret, client_ip, needs_agent_record).await?,
            lockout,
        ) {
            (SecretLookup::Live(checked), _) => return Ok(checked),
            (SecretLookup::RevokedOrExpired(invalid), _) => {
                self.log_rejection(client_ip, Some(invalid.id), invalid.reason)
            }
            (SecretLookup::Unknown, Some(lockout)) => {
                self.log_rejection(
                    client_ip,
                    None,
                    "unknown credential from an address with too many failed attempts",
                );
                return Err(lockout.refusal(self.now_ms()));
            }
            // The operator's token is not a stored credential, so the lookup reports it as unknown.
            // The token is not a guess, though, so this request must not count towards a lockout of
            // the client's address.
            (SecretLookup::Unknown, None) if self.is_operator_token(Some(secret), client_ip) => {
                self.log_rejection(client_ip, None, "the operator token is not valid here");
            }
            (SecretLookup::Unknown, None) => {
                self.guesses.record_failure(client_ip, now_ms);
                self.log_rejection(client_ip, None, "unknown");
            }
        }

        Err(unauthenticated(INVALID_CREDENTIAL_MESSAGE))
    }

    /// Looks a secret up in the cache first, and then in the store. An address that has sent too
    /// many wrong secrets is locked out. If a locked-out address sends a secret that is not in the
    /// cache, the request must wait for a permit before it reads the store.
    async fn look_up(
        &self,
        secret: &Secret,
        client_ip: IpAddr,
        needs_agent_record: bool,
    ) -> Result<SecretLookup, Refusal> {
        let hash = secret.hash();
        let lockout = self.guesses.active_lockout(client_ip, self.now_ms());
        let cached_lookup =
            || self.look_up_in_cache(&hash, lockout.is_some(), needs_agent_record, client_ip);
        if let Some(found) = cached_lookup() {
            return Ok(found);
        }

        let _permit = match &lockout {
            Some(lockout) if self.cache.get(&hash).is_none() => {
                let permit = lockout.acquire_lookup_permit().await;
                let permit = permit.inspect_err(|_| {
                    self.log_rejection(
                        client_ip,
                        None,
                        "too many requests are waiting for authentication",
                    )
                })?;

                // An earlier request in the queue may have cached the same secret.
                if let Some(found) = cached_lookup() {
                    return Ok(found);
                }
                Some(permit)
            }
            _ => None,
        };

        let now_ms = self.now_ms();
        // A credential may be revoked while the store is being read. Read the counters first, so
        // that such a revocation gets a higher count than the one saved here. The node then notices
        // the revocation later, and closes the new connection.
        let revocation_count = self.core.connections.revocation_count();
        let agent_change_count = self.core.online.change_count();
        let (credential, agent) = match Box::pin(self.core.accounts.caller_by_hash(hash)).await {
            Ok(found) => found,
            Err(StoreError::NotFound) => {
                self.cache.record_unknown_secret(&hash, now_ms);
                return Ok(SecretLookup::Unknown);
            }
            Err(error) => return Err(error.into()),
        };

        if let Some(invalid) =
            InvalidCredential::from_credential(&credential, self.core.environment.now())
        {
            self.cache
                .insert(&hash, CachedSecret::RevokedOrExpired(invalid));
            return Ok(SecretLookup::RevokedOrExpired(invalid));
        }

        let may_act = agent
            .as_ref()
            .is_none_or(|agent| agent.status.may_connect());
        let user = match credential.owner {
            CredentialOwner::User(user) => Some(user),
            CredentialOwner::Agent(_) => agent.as_ref().and_then(|agent| agent.owner),
        };

        let credential = Arc::new(credential);
        let agent = agent.map(Arc::new);
        let checked = CheckedCredential {
            credential,
            agent,
            user,
            may_act,
            revocation_count,
            agent_change_count,
            checked_at_ms: now_ms,
        };

        // Agent records are large, so this lookup normally does not cache them. The exception is a
        // client whose address is locked out, because all requests from such an address are served
        // from the cache.
        let cached_agent = if lockout.is_some() {
            checked.agent.clone()
        } else {
            None
        };
        self.cache.insert(
            &hash,
            CachedSecret::Live(CheckedCredential {
                agent: cached_agent,
                ..checked.clone()
            }),
        );
        Ok(SecretLookup::Live(checked))
    }

    /// The cached result for a secret, if it is still usable.
    fn look_up_in_cache(
        &self,
        hash: &SecretHash,
        is_locked_out: bool,
        needs_agent_record: bool,
        client_ip: IpAddr,
    ) -> Option<SecretLookup> {
        match self.cache.get(hash) {
            Some(CachedSecret::RevokedOrExpired(invalid)) => invalid
                .is_still_invalid_at(self.core.environment.now())
                .then_some(SecretLookup::RevokedOrExpired(invalid)),
            Some(CachedSecret::Live(checked)) => {
                let can_use_cache = (is_locked_out || !needs_agent_record)
                    && self.is_recent(&checked, needs_agent_record, client_ip);
                can_use_cache.then_some(SecretLookup::Live(checked))
            }
            None => (is_locked_out && self.cache.is_cached_as_unknown(hash, self.now_ms()))
                .then_some(SecretLookup::Unknown),
        }
    }

    /// Whether a cached check is fresh enough to skip the store.
    fn is_recent(
        &self,
        checked: &CheckedCredential,
        needs_agent_record: bool,
        client_ip: IpAddr,
    ) -> bool {
        let CheckedCredential {
            credential,
            agent,
            may_act,
            agent_change_count: changes,
            checked_at_ms: at_ms,
            ..
        } = checked;
        let owner = match credential.owner {
            CredentialOwner::Agent(agent) => Some(agent),
            CredentialOwner::User(_) => None,
        };

        let has_current_agent = agent.is_some() && *changes == self.core.online.change_count();
        // The cached entry has enough data in any of three cases. First, the credential is a user's
        // token, which needs no agent record. Second, the cached agent record is up to date. Third,
        // the record is not needed, and the agent was neither suspended nor banned when the entry
        // was cached.
        let has_needed_data =
            owner.is_none() || has_current_agent || (*may_act && !needs_agent_record);

        self.now_ms().saturating_sub(*at_ms) < CACHE_TTL_MS
            && credential.is_live(self.core.environment.now())
            && !self
                .core
                .connections
                .may_be_revoked(&self.build_principal(checked, owner, client_ip))
            && has_needed_data
    }

    /// Reads an agent. Returns `None` if the agent does not exist, or is suspended or banned.
    async fn find_active_agent(&self, id: AgentId) -> Result<Option<Arc<Agent>>, Refusal> {
        match self.core.agents.get(id).await {
            Ok(agent) => Ok(Some(Arc::new(agent)).filter(|agent| agent.status.may_connect())),
            Err(StoreError::NotFound) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Counts a wrong secret towards a lockout of the client's address. Call this method if you
    /// looked a secret up yourself and found no match. Fails if the address is locked out.
    pub fn record_guess(&self, client_ip: IpAddr, why: &'static str) -> Result<(), Refusal> {
        self.log_rejection(client_ip, None, why);
        let now_ms = self.now_ms();
        self.guesses.record_failure(client_ip, now_ms);

        match self.guesses.active_lockout(client_ip, now_ms) {
            Some(lockout) => Err(lockout.refusal(now_ms)),
            None => Ok(()),
        }
    }

    /// Logs why access was denied, at a limited rate. The log has more detail than the client's
    /// error.
    pub fn log_rejection(
        &self,
        client_ip: IpAddr,
        credential: Option<CredentialId>,
        why: &'static str,
    ) {
        if self
            .rejection_log_limits
            .take((limit_key(client_ip), credential, why), self.now_ms())
            .is_ok()
        {
            let credential = credential.map(|id| id.to_string());
            tracing::info!(address = %client_ip, credential, why, "refused access");
        }
    }

    fn now_ms(&self) -> u64 {
        self.core.environment.monotonic_ms()
    }

    /// Creates a credential and its secret. The caller has to store the credential.
    #[must_use]
    pub fn issue(
        &self,
        kind: CredentialKind,
        owner: CredentialOwner,
        options: CredentialOptions,
    ) -> (StoredCredential, Secret) {
        let environment = &self.core.environment;
        let now = environment.now();
        let credential = StoredCredential {
            id: CredentialId::new(now, environment.id_entropy()),
            kind,
            owner,
            parent: options.parent,
            issued_by: options.made_by,
            label: options.label,
            scopes: options.scopes,
            created_at: now,
            expires_at: options.expires_at,
            revoked_at: None,
        };
        (credential, Secret::generate(kind, environment.random()))
    }
}

/// The label, restrictions and origin of a new credential.
#[derive(Clone, Debug)]
pub struct CredentialOptions {
    pub label: Option<String>,
    pub scopes: Scopes,
    pub expires_at: Option<Timestamp>,
    /// The key that the new credential must not outlive.
    pub parent: Option<CredentialId>,
    /// The key or token that issues the new credential.
    pub made_by: Option<CredentialId>,
}

impl Default for CredentialOptions {
    fn default() -> Self {
        Self {
            label: None,
            scopes: Scopes::DEFAULT,
            expires_at: None,
            parent: None,
            made_by: None,
        }
    }
}

fn unauthenticated(message: &str) -> Refusal {
    Refusal::with_message(ErrorCode::Unauthenticated, message)
}

fn cannot_act_as_agent() -> Refusal {
    let message = "this credential cannot act as the requested agent. Check the X-Agent-ID header, or the `agent_id` \
        parameter of the socket";
    Refusal::with_message(ErrorCode::Forbidden, message)
}

/// Trims the id of the requested agent, and treats an empty value as absent.
#[must_use]
pub fn non_empty_agent_id(requested_agent: Option<&str>) -> Option<&str> {
    requested_agent
        .map(str::trim)
        .filter(|requested_agent| !requested_agent.is_empty())
}

/// Rejects an agent key that asks to act as a different agent.
fn require_same_agent(requested_agent: Option<&str>, id: AgentId) -> Result<(), Refusal> {
    match non_empty_agent_id(requested_agent) {
        None => Ok(()),
        Some(requested_agent) if requested_agent.parse() == Ok(id) => Ok(()),
        Some(_) => Err(cannot_act_as_agent()),
    }
}
