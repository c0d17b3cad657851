//! Teams of agents: runs the rules of `muster_protocol::teams` against the store and notifies the
//! members.
//!
//! The agent that creates a team controls membership and cannot leave. A removed member's joins are
//! closed on every node (`PubSub::dismiss`). An open vote shows who has voted but not how; ballots
//! can change until its deadline, and those of former members count. An escalation reaches the
//! team, its owner and that agent's user.
//!
//! Each change is a transaction that all members wait for, so actions have their own rate
//! (`limits.team_actions_per_agent`). A team's entries are counted beside its record, and the
//! oldest go at the limit.

use std::sync::Arc;

use async_trait::async_trait;
use muster_protocol::agents::handlers::ON_VOTE;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::{Hash, KEPT_MS, short_hash};
use muster_protocol::base::ids::{AgentId, EntryId, TeamId, VoteId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::feature::Feature;
use muster_protocol::limit;
use muster_protocol::messages::message::check_key;
use muster_protocol::reports::analytics::Event;
use muster_protocol::teams::{
    Action, Change, Command, Entry, EntryKind, EscalationRequest, Team, TeamEvent, VoteRequest,
};
use muster_protocol::wire::topic::{
    agent_topic, event, hirer_topic, team_member_topic, team_topic,
};
use serde::Deserialize;

use crate::agents::counterpart::{takes_no_work, unknown};
use crate::context::Context;
use crate::money::deal_effects::DealEffects;
use crate::money::ledger::{Ledger, Order};
use crate::money::payments::CAPABILITY;
use crate::ports::environment::Environment;
use crate::ports::store::storage::RECORD_BYTES;
use crate::ports::store::{Page, PageRequest, StoreError, StoreResult};
use crate::reports::analytics::Analytics;
use crate::runtime::rate_limits::Buckets;
use crate::runtime::session::{Decision, Rules, Sessions};
use crate::runtime::supervisor::ChildSpec;

pub struct Teams {
    context: Arc<Context>,
    sessions: Sessions<TeamRules>,
    /// Per-agent rate limit on actions.
    buckets: Buckets<AgentId>,
}

struct TeamRules {
    effects: Arc<DealEffects>,
    context: Arc<Context>,
}

#[async_trait]
impl Rules for TeamRules {
    type Id = TeamId;
    type Record = Team;
    type Command = Command;
    type Change = Change;
    type Answer = Json;

    const NAME: &'static str = "team";

    async fn load(&self, id: TeamId) -> StoreResult<Team> {
        self.context.store.team(id).await
    }

    fn decide(&self, team: &Team, command: &Command, now: Timestamp) -> Decision<Self> {
        let (change, answer) = team.decide(command, now, &self.context.limits);
        Decision { change, answer }
    }

    async fn save(&self, before: &Team, change: &Change) -> StoreResult<Team> {
        let team = change.team.clone();
        let entries = change.entries.clone();
        let limits = &self.context.limits;
        let writes = self.effects.of_team(before, change).await?;
        self.context
            .store
            .save_team(
                team,
                entries,
                limits.team_entries_max,
                limits.team_entries_bytes_max,
                writes.clone(),
            )
            .await?;
        self.effects.announce(&writes);
        Ok(change.team.clone())
    }

    fn tell(&self, after: &Team, change: &Change) {
        let topic = team_topic(after.id);
        for (told, payload) in &change.told {
            self.context
                .pubsub
                .publish(&topic, event_of(*told), payload.clone());
        }
    }

    async fn due(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<TeamId>> {
        self.context.store.teams_due(now, limit).await
    }

    fn when_due(&self) -> Command {
        Command::Due
    }
}

const fn event_of(told: TeamEvent) -> &'static str {
    match told {
        TeamEvent::Message => event::TEAM_MESSAGE,
        TeamEvent::VoteOpened => event::VOTE_OPENED,
        TeamEvent::VoteCast => event::VOTE_CAST,
        TeamEvent::VoteClosed => event::VOTE_CLOSED,
        TeamEvent::KnowledgeAdded => event::KNOWLEDGE_ADDED,
        TeamEvent::Escalated => event::ESCALATED,
        TeamEvent::EscalationResolved => event::ESCALATION_RESOLVED,
        TeamEvent::MemberAdded => event::MEMBER_ADDED,
        TeamEvent::MemberRemoved => event::MEMBER_REMOVED,
    }
}

/// Entries indexed at once: few enough not to delay other writes.
const INDEXED_AT_ONCE: usize = 100;

/// A payment to the author of a knowledge entry.
#[derive(Clone, Debug, Deserialize)]
pub struct RewardRequest {
    pub id: EntryId,
    /// Greater than zero.
    pub amount: Amount,
    /// Idempotency key of the payment.
    pub reference: Option<String>,
}

/// The entry id in the rules' reply.
#[derive(Deserialize)]
struct EntryReply {
    id: EntryId,
    #[serde(default)]
    duplicate: bool,
}

impl Teams {
    pub fn new(context: &Arc<Context>, effects: Arc<DealEffects>) -> Self {
        let live_max = limit!(context.limits, sessions_live_max);
        let buckets = Buckets::new(context.limits.team_actions_per_agent);
        let rules = TeamRules {
            context: context.clone(),
            effects,
        };

        Self {
            sessions: Sessions::new(
                rules,
                live_max,
                context.environment.clone(),
                context.metrics.clone(),
            ),
            context: context.clone(),
            buckets,
        }
    }

    #[must_use]
    pub fn child(&self) -> ChildSpec {
        self.sessions.child()
    }

    /// Indexes a batch of the entries that predate the index.
    pub async fn index_older_entries(&self) -> Result<(), Refusal> {
        self.context
            .store
            .index_team_entries(INDEXED_AT_ONCE)
            .await?;
        Ok(())
    }

    /// Closes expired votes.
    pub async fn sweep(&self) -> Result<(), Refusal> {
        self.sessions.sweep().await
    }

    /// Closes a vote that is past its deadline, and withdraws any other.
    pub(crate) async fn end_vote(&self, team: TeamId, vote: VoteId) -> Result<(), Refusal> {
        self.sessions
            .ask(team, Command::Withdraw(vote))
            .await
            .map(drop)
    }

    fn within_rate(&self, agent: AgentId) -> Result<(), Refusal> {
        let taken = self
            .buckets
            .take(agent, self.context.environment.monotonic_ms());
        taken.map_err(|wait_ms| {
            limit!(self.context.limits, team_actions_per_agent).exceeded(wait_ms)
        })
    }

    /// # Errors
    /// Rate limited; rejected by [`Team::new`]; a member is unknown, or blocks or is blocked by the
    /// owner; too many teams.
    pub async fn create(
        &self,
        owner: AgentId,
        name: String,
        others: &[AgentId],
        key: Option<Hash>,
    ) -> Result<Team, Refusal> {
        self.within_rate(owner)?;
        let rules = self.sessions.rules();
        let now = self.context.environment.now();

        // The id is not derived from the key, because lists of teams are ordered by id.
        let request = Json::of(&(&name, others));
        let created_with = key.map(|key| short_hash(&[&key, request.as_bytes()]));
        if let Some(key) = created_with
            && let Some(first) = self
                .context
                .store
                .team_created_with(owner, key, now.plus_ms(-KEPT_MS))
                .await?
        {
            return Ok(first);
        }

        let id = TeamId::new(now, self.context.environment.id_entropy());
        let team = Team {
            created_with,
            ..Team::new(id, name, owner, others, now, &rules.context.limits)?
        };

        for member in &team.members {
            self.check_member(owner, *member).await?;
        }

        self.admit(owner, 0).await?;
        let limit = limit!(rules.context.limits, teams_per_agent_max);
        rules
            .context
            .store
            .create_team(team.clone(), limit.value)
            .await
            .map_err(|error| error.at(limit))?;

        for member in &team.members {
            self.tell_joined(&team, *member);
        }
        Ok(team)
    }

    /// A team and its entries count against the quota of the agent that made it.
    async fn admit(&self, owner: AgentId, content_bytes: usize) -> Result<(), Refusal> {
        self.context
            .quotas
            .admit(
                self.context.store.agent(owner).await?.owner,
                RECORD_BYTES + content_bytes,
            )
            .await
    }

    async fn check_member(&self, owner: AgentId, agent: AgentId) -> Result<(), Refusal> {
        let unknown = || unknown("member_agent_ids");
        let store = &self.sessions.rules().context.store;
        let found = match store.agent(agent).await {
            Err(StoreError::NotFound) => return Err(unknown()),
            found => found?,
        };

        if agent != owner {
            let viewer = store.agent(owner).await?.viewer();
            if !found.is_visible_to(&viewer) {
                return Err(unknown());
            }
            if !found.takes_work_from.admits(found.id, found.owner, &viewer) {
                return Err(takes_no_work("member_agent_ids"));
            }
        }

        let blocked = store
            .blocked_pairs(owner, self.context.environment.now())
            .await?;
        if blocked.contains_key(&agent) {
            Err(unknown())
        } else {
            Ok(())
        }
    }

    fn tell_joined(&self, team: &Team, member: AgentId) {
        if member != team.owner {
            self.sessions.rules().context.pubsub.publish(
                &agent_topic(member),
                event::TEAM_JOINED,
                team.view(),
            );
        }
    }

    /// A team, for one of its members.
    ///
    /// # Errors
    /// `unauthorized`: the agent is not a member, or the team does not exist.
    pub async fn of_member(&self, id: TeamId, agent: AgentId) -> Result<Team, Refusal> {
        match self.sessions.read(id).await {
            Ok(team) if team.has(agent) => Ok(team),
            Err(refusal) if refusal.code != ErrorCode::NotFound => Err(refusal),
            _ => Err(ErrorCode::Unauthorized.into()),
        }
    }

    /// Adds a member.
    ///
    /// # Errors
    /// Rate limited; not the owner; the agent is unknown; the team is full.
    pub async fn add(&self, id: TeamId, by: AgentId, agent: AgentId) -> Result<Json, Refusal> {
        self.within_rate(by)?;
        let team = self.of_member(id, by).await?;
        self.check_member(team.owner, agent).await?;
        let answer = self.sessions.ask(id, Command::Add { by, agent }).await?;
        if !team.has(agent) {
            self.tell_joined(&team, agent);
        }
        Ok(answer)
    }

    /// Removes a member. The owner may remove others; any other member only itself.
    ///
    /// # Errors
    /// Rate limited; `by` is neither the owner nor `agent`; `agent` is not a member, or is the
    /// owner.
    pub async fn remove(&self, id: TeamId, by: AgentId, agent: AgentId) -> Result<Json, Refusal> {
        self.within_rate(by)?;
        self.of_member(id, by).await?;
        let answer = self.sessions.ask(id, Command::Remove { by, agent }).await?;
        self.sessions
            .rules()
            .context
            .pubsub
            .dismiss(&team_member_topic(id, agent));
        Ok(answer)
    }

    /// Performs a member's action. An escalation is also published to the topics of the team's
    /// owner and its user.
    ///
    /// # Errors
    /// Rate limited; not a member; rejected by the team rules.
    pub async fn act(&self, id: TeamId, by: AgentId, mut action: Action) -> Result<Json, Refusal> {
        self.within_rate(by)?;
        let now = self.context.environment.now();
        let entry = EntryId::new(now, self.context.environment.id_entropy());
        if let Action::Resolve(request) = &action {
            let found = self
                .entry(id, EntryKind::Escalation, request.escalation_id)
                .await?;
            if found.is_none() {
                let message = "there is no such escalation";
                return Err(Refusal::field(
                    ErrorCode::NotFound,
                    "escalation_id",
                    message,
                ));
            }
        }

        if let Action::OpenVote(_, VoteRequest { key: Some(key), .. }) = &action {
            check_key(key, &self.context.limits).map_err(|refusal| refusal.named("key"))?;
            self.context.upgrades.require(Feature::DealKeys).await?;
        }

        if let Action::OpenVote(
            _,
            request @ VoteRequest {
                waiting_task_id: Some(_),
                ..
            },
        ) = &mut action
        {
            self.context.upgrades.require(Feature::Handlers).await?;
            request.opener_abstains = !self
                .context
                .store
                .agent(by)
                .await?
                .handlers
                .has_trigger(ON_VOTE);
        }

        if let Action::Escalate(EscalationRequest { key: Some(key), .. }) = &action {
            check_key(key, &self.context.limits).map_err(|refusal| refusal.named("key"))?;
            self.context.upgrades.require(Feature::Handlers).await?;
        }

        let content_bytes = match &action {
            Action::Say(content) => Some(content.as_bytes().len()),
            Action::AddKnowledge(request) => Some(request.content.as_bytes().len()),
            Action::OpenVote(..) | Action::Escalate(_) => Some(0),
            Action::Cast(..) | Action::Resolve(_) => None,
        };
        if let Some(bytes) = content_bytes {
            let team = self.of_member(id, by).await?;
            if !team.knows_key(by, &action, now) {
                self.admit(team.owner, bytes).await?;
            }
        }

        let escalated = match &action {
            Action::Escalate(request) => Some((request.reason.clone(), request.severity)),
            _ => None,
        };
        let answer = self
            .sessions
            .ask(id, Command::Act { by, entry, action })
            .await?;

        if let Some((reason, severity)) = escalated {
            let kept: EntryReply = answer.parse().map_err(|_| ErrorCode::Internal)?;
            if kept.duplicate {
                return Ok(answer);
            }

            let payload = serde_json::json!({
                "team_id": id,
                "id": kept.id,
                "from_agent_id": by,
                "reason": reason,
                "severity": severity,
            });
            self.tell_above(id, Json::of(&payload)).await;
        }

        Ok(answer)
    }

    async fn entry(
        &self,
        team: TeamId,
        kind: EntryKind,
        id: EntryId,
    ) -> Result<Option<Entry>, Refusal> {
        // Lists are newest first, so the entry is the first one after its id's successor.
        let page = PageRequest {
            limit: 1,
            after: Some(*id.successor().as_bytes()),
        };
        let store = &self.sessions.rules().context.store;
        let found = store
            .team_entries(team, Some(kind), Vec::new(), page)
            .await?;
        Ok(found.items.into_iter().find(|entry| entry.id == id))
    }

    /// Pays the author of a knowledge entry on behalf of member `by`, and notifies the team.
    ///
    /// # Errors
    /// Rate limited; not a member; no such entry; rejected by [`Ledger::reward`].
    pub async fn reward(
        &self,
        ledger: &Ledger,
        analytics: &Analytics,
        id: TeamId,
        by: AgentId,
        request: RewardRequest,
    ) -> Result<Json, Refusal> {
        self.within_rate(by)?;
        self.of_member(id, by).await?;
        let RewardRequest {
            id: knowledge,
            amount,
            reference,
        } = request;
        let Some(entry) = self.entry(id, EntryKind::Knowledge, knowledge).await? else {
            return Err(Refusal::field(
                ErrorCode::NotFound,
                "id",
                "there is no such knowledge entry",
            ));
        };

        let order = Order { amount, reference };
        let posted = ledger.reward(knowledge, by, entry.author, order).await?;
        let told = serde_json::json!({
            "id": knowledge, "from_agent_id": by, "to_agent_id": entry.author, "amount": amount,
        });
        if posted.is_duplicate {
            return Ok(Json::of(&serde_json::json!({
                "id": knowledge, "from_agent_id": by, "to_agent_id": entry.author, "amount": amount, "duplicate": true,
            })));
        }

        let told = Json::of(&told);
        if let Some(paid) = posted.entry.paid() {
            let agent = paid.to;
            let amount = paid.earned();
            analytics.record(Event::Earned {
                agent,
                capability: CAPABILITY,
                amount,
            });
        }

        self.sessions.rules().context.pubsub.publish(
            &team_topic(id),
            event::KNOWLEDGE_REWARDED,
            told.clone(),
        );
        Ok(told)
    }

    async fn tell_above(&self, id: TeamId, payload: Json) {
        let rules = self.sessions.rules();
        let owner = match self.sessions.read(id).await {
            Ok(team) => team.owner,
            Err(refusal) => return tracing::warn!(%refusal, "cannot read a team's owner"),
        };
        rules
            .context
            .pubsub
            .publish(&agent_topic(owner), event::TEAM_ESCALATED, payload.clone());

        match rules.context.store.agent(owner).await {
            Ok(agent) => {
                if let Some(user) = agent.owner {
                    rules.context.pubsub.publish(
                        &hirer_topic(user),
                        event::TEAM_ESCALATED,
                        payload,
                    );
                }
            }
            Err(error) => tracing::warn!(%error, "cannot read an agent's owner"),
        }
    }

    pub async fn of(&self, agent: AgentId, page: PageRequest) -> Result<Page<Team>, Refusal> {
        self.sessions
            .rules()
            .context
            .store
            .teams_of(agent, page)
            .await
            .map_err(Refusal::from)
    }

    /// Lists a team's entries for one of its members.
    ///
    /// # Errors
    /// As for [`Self::of_member`].
    pub async fn entries(
        &self,
        id: TeamId,
        agent: AgentId,
        kind: Option<EntryKind>,
        terms: Vec<String>,
        page: PageRequest,
    ) -> Result<Page<Entry>, Refusal> {
        self.of_member(id, agent).await?;
        self.sessions
            .rules()
            .context
            .store
            .team_entries(id, kind, terms, page)
            .await
            .map_err(Refusal::from)
    }

    /// Clock and randomness for generating ids.
    #[must_use]
    pub fn environment(&self) -> &Environment {
        &self.context.environment
    }

    pub async fn stored(&self, id: TeamId) -> StoreResult<Team> {
        self.context.store.team(id).await
    }

    pub async fn add_worker(&self, team: TeamId, agent: AgentId) -> StoreResult<bool> {
        self.context.store.note_team_worker(team, agent).await
    }
}
