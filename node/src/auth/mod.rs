//! Authentication: from a secret to its credential, agent and user.
//!
//! The credential is checked before the address, so a lockout slows only guesses. A missing secret,
//! or one that was once valid, is not a guess.
//!
//! A successful check is cached for a second, for new connections, for chunks and for every request
//! from a locked-out address. A fleet that connects at once thus costs one read and no further
//! thread hops. Revocations are consulted every time, so the cache never admits a revoked
//! credential.

mod cache;
pub mod end_users;
mod guesses;
pub mod jwks;
mod principals;
pub mod token;

use std::net::IpAddr;
use std::sync::Arc;

use muster_actors::ports::store::StoreError;
use muster_actors::runtime::rate_limits::Buckets;
use muster_actors::services::Core;
use muster_protocol::agents::account::{
    Credential, CredentialKind, Owner, Principal, Scopes, Secret, SecretHash,
};
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, CredentialId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::rate_limiter::Rate;

use self::cache::{CachedSecret, Checked, End, Memory};
use self::guesses::Guesses;
use crate::addresses::{Networks, limit_key};

/// The authenticated principal and the agent it acts as.
#[derive(Clone, Debug)]
pub struct Caller {
    pub principal: Principal,
    /// The agent the caller acts as.
    pub agent: Option<Arc<Agent>>,
    /// Recorded as the creator of new keys and webhooks. A session counts as its key.
    pub maker: CredentialId,
}

#[derive(Clone, Copy, Debug)]
pub struct OperatorToken {
    pub hash: SecretHash,
    /// A short token is rejected from locked-out addresses even when it is correct.
    pub is_guessable: bool,
}

pub struct Authenticator {
    core: Arc<Core>,
    operator: OperatorToken,
    guesses: Guesses,
    /// Addresses without limits of their own.
    exempt: Networks,
    memory: Memory,
    /// Rate limits for logging rejections, by address, credential and reason.
    told: Buckets<(IpAddr, Option<CredentialId>, &'static str)>,
}

/// The result of looking up a secret.
enum SecretLookup {
    Live(Checked),
    Ended(End),
    Nobodys,
}

/// How long a cached check is trusted, for new sockets, chunks and locked-out addresses.
/// Revocations are always consulted.
const RECENT_MS: u64 = 1_000;
/// Log rate per address, credential and reason.
const REJECTION_LOG_RATE: Rate = Rate {
    tokens: 1,
    period_ms: 60_000,
    burst: 5,
};

const ABSENT: &str = "no credential: send a key or token in the X-API-Key header, or as `Authorization: Bearer TOKEN`. \
    For a WebSocket, use the query parameter `api_key`, `session_token` or `token`";
const REFUSED: &str = "the credential is unknown, revoked or expired, or its agent is suspended or banned. Use a different credential";

impl Authenticator {
    #[must_use]
    pub fn new(core: Arc<Core>, operator: OperatorToken, exempt: Networks) -> Self {
        let guesses = Guesses::new(&core.limits, exempt.clone());
        Self {
            core,
            operator,
            guesses,
            exempt,
            memory: Memory::new(),
            told: Buckets::new(REJECTION_LOG_RATE),
        }
    }

    /// Drops the cached records of agents, of which one was erased.
    pub fn forget_agents(&self) {
        self.memory.forget_agents();
    }

    /// Requires the operator's token.
    pub async fn operator(&self, secret: Option<&Secret>, from: IpAddr) -> Result<(), Refusal> {
        if self.is_operator(secret, from) {
            return Ok(());
        }
        self.identify(secret, from, false).await?;
        Err(ErrorCode::Forbidden.into())
    }

    /// Like [`Self::operator`], but a mismatch does not count as a guess: for endpoints that others
    /// may call too.
    #[must_use]
    pub fn is_operator(&self, secret: Option<&Secret>, from: IpAddr) -> bool {
        let is_theirs = secret.is_some_and(|secret| secret.hash() == self.operator.hash);
        is_theirs
            && !(self.operator.is_guessable && self.guesses.lockout(from, self.now_ms()).is_some())
    }

    /// Recognises the operator's token regardless of lockouts, so that it is never forwarded.
    #[must_use]
    pub fn is_the_operators(&self, secret: &Secret) -> bool {
        secret.hash() == self.operator.hash
    }

    /// Like [`Self::caller`] for a new connection, without loading the agent. A stopped agent is
    /// rejected like a wrong secret.
    pub async fn connecting(
        &self,
        secret: Option<&Secret>,
        choice: Option<&str>,
        from: IpAddr,
    ) -> Result<Principal, Refusal> {
        let checked = self.identify(secret, from, false).await?;
        if !checked.may_act {
            self.tell(from, Some(checked.credential.id), "agent stopped");
            return Err(refused(REFUSED));
        }

        let credential = checked.credential.id;
        let connecting = self.principal_of(checked, choice, from).await;
        connecting.inspect_err(|_| {
            self.tell(
                from,
                Some(credential),
                "the credential cannot act as the requested agent",
            )
        })
    }

    /// Authenticates a secret. `choice` names the agent a user wants to act as.
    ///
    /// # Errors
    /// The secret is missing, unknown, revoked or expired; the agent is stopped or not the user's;
    /// or the secret is unknown and the address is locked out.
    pub async fn caller(
        &self,
        secret: Option<&Secret>,
        choice: Option<&str>,
        from: IpAddr,
    ) -> Result<Caller, Refusal> {
        let checked = self.identify(secret, from, true).await?;
        self.as_agent(checked, choice, from).await
    }

    /// Like [`Self::caller`], for the requests that every task makes. A lone node sees each
    /// revocation and each change of a profile, so it may remember the check. The agent's task
    /// counts can then be a second old.
    pub async fn frequent_caller(
        &self,
        secret: Option<&Secret>,
        choice: Option<&str>,
        from: IpAddr,
    ) -> Result<Caller, Refusal> {
        let Some(hash) = secret
            .filter(|_| self.core.cluster.is_alone())
            .map(Secret::hash)
        else {
            return self.caller(secret, choice, from).await;
        };

        let checked = match self.memory.recall(&hash) {
            Some(CachedSecret::Live(checked)) if self.is_recent(&checked, true, from) => checked,
            _ => {
                let checked = self.identify(secret, from, true).await?;
                self.memory.remember_with_agent(&hash, &checked);
                checked
            }
        };
        self.as_agent(checked, choice, from).await
    }

    /// Like [`Self::caller`] without the agent's record, so that the whole check is remembered.
    pub async fn principal(
        &self,
        secret: Option<&Secret>,
        choice: Option<&str>,
        from: IpAddr,
    ) -> Result<Principal, Refusal> {
        let checked = self.identify(secret, from, false).await?;
        self.principal_of(checked, choice, from).await
    }

    async fn principal_of(
        &self,
        checked: Checked,
        choice: Option<&str>,
        from: IpAddr,
    ) -> Result<Principal, Refusal> {
        let credential = checked.credential.clone();
        if let Owner::Agent(id) = credential.owner {
            check_choice(choice, id)?;
            let principal = self.principal_as(&checked, Some(id), from);
            return if checked.may_act {
                Ok(principal)
            } else {
                Err(ErrorCode::Forbidden.into())
            };
        }

        let agent = chosen(choice).and_then(|choice| choice.parse().ok());
        let lookup = (checked.at_ms, checked.as_of);

        // The credential was checked before the agent was read, so a stop since then is among the
        // ends that count.
        let remembered = self.principal_as(&checked, agent, from);
        let acting = agent.map(|agent| (credential.id, agent));
        if acting.is_some_and(|acting| self.memory.has_acted(acting, lookup))
            && !self.core.connections.has_ended(&remembered)
        {
            return Ok(remembered);
        }

        let caller = Box::pin(self.as_agent(checked, choice, from)).await?;
        if let Some(acting) = acting {
            self.memory.note_acting(acting, lookup);
        }
        Ok(caller.principal)
    }

    /// Builds the caller for a checked credential and the chosen agent.
    async fn as_agent(
        &self,
        checked: Checked,
        choice: Option<&str>,
        from: IpAddr,
    ) -> Result<Caller, Refusal> {
        let credential = &checked.credential;
        let agent = checked.agent.clone();
        match credential.owner {
            Owner::Agent(id) => {
                check_choice(choice, id)?;
                let agent = agent
                    .filter(|agent| agent.status.may_connect())
                    .ok_or(ErrorCode::Forbidden)?;
                let principal = self.principal_as(&checked, Some(id), from);
                Ok(Caller {
                    principal,
                    agent: Some(agent),
                    maker: credential.maker(),
                })
            }
            Owner::User(user) => {
                let agent = match chosen(choice) {
                    None => None,
                    Some(choice) => {
                        let id = choice.parse().map_err(|_| not_theirs())?;
                        // Another user's agent is indistinguishable from a missing one.
                        let agent = self
                            .agent(id)
                            .await?
                            .filter(|agent| agent.owner == Some(user));
                        Some(agent.ok_or_else(not_theirs)?)
                    }
                };

                let chosen = agent.as_ref().map(|agent| agent.id);
                let principal = self.principal_as(&checked, chosen, from);
                Ok(Caller {
                    principal,
                    agent,
                    maker: credential.maker(),
                })
            }
        }
    }

    /// Identifies a secret; `None` if it grants nothing. Counting guesses is left to endpoints that
    /// require a credential.
    ///
    /// # Errors
    /// The store is unavailable, or the address is locked out and has too many lookups queued.
    pub async fn known(
        &self,
        secret: Option<&Secret>,
        from: IpAddr,
    ) -> Result<Option<Arc<Credential>>, Refusal> {
        let Some(secret) = secret else {
            return Ok(None);
        };
        match self.look_up(secret, from, false).await? {
            SecretLookup::Live(checked) => Ok(checked.may_act.then_some(checked.credential)),
            SecretLookup::Ended(_) | SecretLookup::Nobodys => Ok(None),
        }
    }

    /// Like [`Self::known`], where credentials are optional. An expired or revoked user token is an
    /// error, because its sender does not intend to be anonymous.
    pub async fn known_if_shown(
        &self,
        secret: Option<&Secret>,
        from: IpAddr,
    ) -> Result<Option<Arc<Credential>>, Refusal> {
        let Some(secret) = secret else {
            return Ok(None);
        };

        match self.look_up(secret, from, false).await? {
            SecretLookup::Live(checked) => Ok(checked.may_act.then_some(checked.credential)),
            SecretLookup::Ended(end) if end.kind == CredentialKind::UserToken => {
                self.tell(from, Some(end.id), end.how);
                Err(refused(REFUSED))
            }
            SecretLookup::Ended(_) | SecretLookup::Nobodys => Ok(None),
        }
    }

    /// Resolves a secret to its live credential, optionally with the agent's record.
    async fn identify(
        &self,
        secret: Option<&Secret>,
        from: IpAddr,
        wants_agent: bool,
    ) -> Result<Checked, Refusal> {
        let Some(secret) = secret else {
            self.tell(from, None, "no credential");
            return Err(refused(ABSENT));
        };

        let now_ms = self.now_ms();
        let lockout = self.guesses.lockout(from, now_ms);
        match (self.look_up(secret, from, wants_agent).await?, lockout) {
            (SecretLookup::Live(checked), _) => return Ok(checked),
            (SecretLookup::Ended(end), _) => self.tell(from, Some(end.id), end.how),
            (SecretLookup::Nobodys, Some(lockout)) => {
                self.tell(
                    from,
                    None,
                    "unknown credential from an address with too many failed attempts",
                );
                return Err(lockout.refusal(self.now_ms()));
            }
            // The operator's token is not in the store, but is no guess either.
            (SecretLookup::Nobodys, None) if self.is_operator(Some(secret), from) => {
                self.tell(from, None, "the operator token is not valid here");
            }
            (SecretLookup::Nobodys, None) => {
                self.guesses.failed(from, now_ms);
                self.tell(from, None, "unknown");
            }
        }

        Err(refused(REFUSED))
    }

    async fn look_up(
        &self,
        secret: &Secret,
        from: IpAddr,
        wants_agent: bool,
    ) -> Result<SecretLookup, Refusal> {
        let hash = secret.hash();
        let lockout = self.guesses.lockout(from, self.now_ms());
        let remembered = || self.remembered(&hash, lockout.is_some(), wants_agent, from);
        if let Some(found) = remembered() {
            return Ok(found);
        }

        let _permit = match &lockout {
            Some(lockout) if self.memory.recall(&hash).is_none() => {
                let permit = lockout.permit().await;
                let permit = permit.inspect_err(|_| {
                    self.tell(
                        from,
                        None,
                        "too many requests are waiting for authentication",
                    )
                })?;

                // An earlier request in the queue may have cached the same secret.
                if let Some(found) = remembered() {
                    return Ok(found);
                }
                Some(permit)
            }
            _ => None,
        };

        let now_ms = self.now_ms();
        // Taken before the read, so that a concurrent revocation also closes the connection being
        // opened.
        let as_of = self.core.connections.ends();
        let changes = self.core.online.changes();
        let (credential, agent) = match Box::pin(self.core.accounts.caller_by_hash(hash)).await {
            Ok(found) => found,
            Err(StoreError::NotFound) => {
                self.memory.note_stranger(&hash, now_ms);
                return Ok(SecretLookup::Nobodys);
            }
            Err(error) => return Err(error.into()),
        };

        if let Some(end) = End::of(&credential, self.core.environment.now()) {
            self.memory.remember(&hash, CachedSecret::Ended(end));
            return Ok(SecretLookup::Ended(end));
        }

        let may_act = agent
            .as_ref()
            .is_none_or(|agent| agent.status.may_connect());
        let user = match credential.owner {
            Owner::User(user) => Some(user),
            Owner::Agent(_) => agent.as_ref().and_then(|agent| agent.owner),
        };

        let credential = Arc::new(credential);
        let agent = agent.map(Arc::new);
        let checked = Checked {
            credential,
            agent,
            user,
            may_act,
            as_of,
            changes,
            at_ms: now_ms,
        };

        // Agent records are large, so here they are cached only during a lockout.
        let kept = checked.agent.clone().filter(|_| lockout.is_some());
        self.memory.remember(
            &hash,
            CachedSecret::Live(Checked {
                agent: kept,
                ..checked.clone()
            }),
        );
        Ok(SecretLookup::Live(checked))
    }

    /// The cached result for a secret, if it is still usable.
    fn remembered(
        &self,
        hash: &SecretHash,
        is_locked_out: bool,
        wants_agent: bool,
        from: IpAddr,
    ) -> Option<SecretLookup> {
        match self.memory.recall(hash) {
            Some(CachedSecret::Ended(end)) => end
                .holds_at(self.core.environment.now())
                .then_some(SecretLookup::Ended(end)),
            Some(CachedSecret::Live(checked)) => {
                let is_enough =
                    (is_locked_out || !wants_agent) && self.is_recent(&checked, wants_agent, from);
                is_enough.then_some(SecretLookup::Live(checked))
            }
            None => (is_locked_out && self.memory.is_stranger(hash, self.now_ms()))
                .then_some(SecretLookup::Nobodys),
        }
    }

    /// Whether a cached check is fresh enough to skip the store.
    fn is_recent(&self, checked: &Checked, wants_agent: bool, from: IpAddr) -> bool {
        let Checked {
            credential,
            agent,
            may_act,
            changes,
            at_ms,
            ..
        } = checked;
        let owner = match credential.owner {
            Owner::Agent(agent) => Some(agent),
            Owner::User(_) => None,
        };

        let has_agent = agent.is_some() && *changes == self.core.online.changes();
        self.now_ms().saturating_sub(*at_ms) < RECENT_MS
            && credential.is_live(self.core.environment.now())
            && !self
                .core
                .connections
                .has_ended(&self.principal_as(checked, owner, from))
            && (owner.is_none() || has_agent || *may_act && !wants_agent)
    }

    async fn agent(&self, id: AgentId) -> Result<Option<Arc<Agent>>, Refusal> {
        match self.core.agents.get(id).await {
            Ok(agent) => Ok(Some(Arc::new(agent)).filter(|agent| agent.status.may_connect())),
            Err(StoreError::NotFound) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Counts an unknown secret that was looked up elsewhere. Fails if the address is locked out.
    pub fn refuse_guess(&self, from: IpAddr, why: &'static str) -> Result<(), Refusal> {
        self.tell(from, None, why);
        let now_ms = self.now_ms();
        self.guesses.failed(from, now_ms);
        self.guesses
            .lockout(from, now_ms)
            .map_or(Ok(()), |lockout| Err(lockout.refusal(now_ms)))
    }

    /// Logs the reason for a rejection, rate-limited. Clients get less detail.
    pub fn tell(&self, from: IpAddr, credential: Option<CredentialId>, why: &'static str) {
        if self
            .told
            .take((limit_key(from), credential, why), self.now_ms())
            .is_ok()
        {
            let credential = credential.map(|id| id.to_string());
            tracing::info!(address = %from, credential, why, "refused access");
        }
    }

    fn now_ms(&self) -> u64 {
        self.core.environment.monotonic_ms()
    }

    /// Makes a credential and its secret; neither is stored yet.
    #[must_use]
    pub fn issue(&self, kind: CredentialKind, owner: Owner, terms: Terms) -> (Credential, Secret) {
        let environment = &self.core.environment;
        let now = environment.now();
        let credential = Credential {
            id: CredentialId::new(now, environment.id_entropy()),
            kind,
            owner,
            parent: terms.parent,
            made_by: terms.made_by,
            label: terms.label,
            scopes: terms.scopes,
            created_at: now,
            expires_at: terms.expires_at,
            revoked_at: None,
        };
        (credential, Secret::generate(kind, environment.random()))
    }
}

/// The label, restrictions and origin of a new credential.
#[derive(Clone, Debug)]
pub struct Terms {
    pub label: Option<String>,
    pub scopes: Scopes,
    pub expires_at: Option<Timestamp>,
    /// The key that the new credential must not outlive.
    pub parent: Option<CredentialId>,
    /// The key or token that issues it.
    pub made_by: Option<CredentialId>,
}

impl Default for Terms {
    fn default() -> Self {
        Self {
            label: None,
            scopes: Scopes::ALL,
            expires_at: None,
            parent: None,
            made_by: None,
        }
    }
}

fn refused(message: &str) -> Refusal {
    Refusal::saying(ErrorCode::Unauthenticated, message)
}

fn not_theirs() -> Refusal {
    let message = "this credential cannot act as the requested agent. Check the X-Agent-ID header, or the `agent_id` \
        parameter of the socket";
    Refusal::saying(ErrorCode::Forbidden, message)
}

/// An empty value selects no agent.
#[must_use]
pub fn chosen(choice: Option<&str>) -> Option<&str> {
    choice.map(str::trim).filter(|choice| !choice.is_empty())
}

/// An agent may select only itself.
fn check_choice(choice: Option<&str>, id: AgentId) -> Result<(), Refusal> {
    match chosen(choice) {
        None => Ok(()),
        Some(choice) if choice.parse() == Ok(id) => Ok(()),
        Some(_) => Err(not_theirs()),
    }
}
