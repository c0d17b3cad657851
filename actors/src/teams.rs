//! The service for teams of agents. It runs the state machine in `muster_protocol::teams`, stores
//! the changes and notifies the members.
//!
//! The agent that creates a team is its owner. The owner controls membership and cannot leave. When
//! a member is removed, its subscriptions to the team are closed on every node
//! (`PubSub::close_subscribers`).
//!
//! While a vote is open, members can see who has voted, but not how. A member can change its ballot
//! until the deadline, and the ballots of former members still count.
//!
//! An escalation is a problem that a member reports. It is sent to the team, to the agent that owns
//! the team, and to that agent's user. The webhooks of that agent and user get `team.escalated`.
//!
//! The changes to one team are stored one at a time, so one busy member could delay the others.
//! Actions therefore have their own rate limit (`limits.team_actions_per_agent`). When a team's log
//! reaches its limit, the oldest messages are deleted. No other entry is ever deleted, so a log that
//! is full of them takes no more.
//!
//! Terms used here:
//!
//! * A `SessionRouter` runs one actor for each record that is in use. The actor applies commands
//!   one at a time, by calling the `decide`, `save` and `notify_parties` methods of `SessionRules`.
//! * The *hirer topic* is the topic on which a user receives events about the tasks that the user's
//!   agents have submitted.
//! * A *knowledge entry* is a note in the team's log, for which other members can pay its author a
//!   reward.

use std::sync::Arc;

use async_trait::async_trait;
use muster_platform::environment::Environment;
use muster_protocol::agents::handlers::ON_VOTE;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::{Hash, KEY_RETENTION_MS, short_hash};
use muster_protocol::base::ids::{AgentId, EntryId, TeamId, VoteId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::departures::has_left_vote;
use muster_protocol::limit;
use muster_protocol::messages::message::check_dedup_key;
use muster_protocol::reports::analytics::AnalyticsEvent;
use muster_protocol::teams::{
    EscalationRequest, Team, TeamAction, TeamChange, TeamCommand, TeamEntryKind, TeamEvent,
    TeamLogEntry, VoteRequest,
};
use muster_protocol::wire::topic::{
    agent_topic, event, hirer_topic, team_member_topic, team_topic,
};
use muster_store::types::{PageRequest, RECORD_BYTES, ResultPage};
use muster_store::{StoreError, StoreResult};
use serde::Deserialize;

use crate::agents::counterpart::{unknown_agent_error, work_not_accepted_error};
use crate::context::Context;
use crate::money::deal_effects::DealEffects;
use crate::money::ledger::{Ledger, MovementRequest};
use crate::money::payments::PAYMENT_CAPABILITY;
use crate::reports::analytics::Analytics;
use crate::runtime::rate_limits::RateLimitBuckets;
use crate::runtime::session::{SessionDecision, SessionRouter, SessionRules};
use crate::runtime::supervisor::ChildSpec;

pub struct Teams {
    context: Arc<Context>,
    sessions: SessionRouter<TeamRules>,
    /// Per-agent rate limit on actions.
    rate_limits: RateLimitBuckets<AgentId>,
}

struct TeamRules {
    effects: Arc<DealEffects>,
    context: Arc<Context>,
}

#[async_trait]
impl SessionRules for TeamRules {
    type Id = TeamId;
    type Record = Team;
    type Command = TeamCommand;
    type Change = TeamChange;
    type Answer = Json;

    const NAME: &'static str = "team";

    async fn load(&self, id: TeamId) -> StoreResult<Team> {
        self.context.store.team(id).await
    }

    fn decide(&self, team: &Team, command: &TeamCommand, now: Timestamp) -> SessionDecision<Self> {
        let (change, reply) = team.decide(command, now, &self.context.limits);
        SessionDecision {
            change,
            response: reply,
        }
    }

    async fn save(&self, before: &Team, change: &TeamChange) -> StoreResult<Team> {
        let team = change.team.clone();
        let entries = change.entries.clone();
        let limits = &self.context.limits;
        let writes = self.effects.writes_for_team(before, change).await?;
        self.context
            .store
            .save_team(
                team,
                entries,
                limits.team_entries_max,
                limits.team_entries_bytes_max,
                writes.clone(),
            )
            .await
            .map_err(explain_full_history)?;
        self.effects.announce(&writes);
        Ok(change.team.clone())
    }

    fn notify_parties(&self, after: &Team, change: &TeamChange) {
        let topic = team_topic(after.id);
        for (team_event, body) in &change.events {
            self.context
                .pubsub
                .publish(&topic, event_name(*team_event), body.clone());
        }
    }

    async fn overdue_ids(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<TeamId>> {
        self.context.store.teams_due(now, limit).await
    }

    fn deadline_command(&self) -> TeamCommand {
        TeamCommand::CloseExpiredVotes
    }
}

fn explain_full_history(error: StoreError) -> StoreError {
    if error != StoreError::LimitReached {
        return error;
    }

    let message = "the team's history is full of notes, votes and escalations. Create a new team, or \
        raise limits.team_entries_max and limits.team_entries_bytes_max";
    let refusal = Refusal::with_message(ErrorCode::LimitReached, message);
    StoreError::Refused(Box::new(refusal))
}

const fn event_name(team_event: TeamEvent) -> &'static str {
    match team_event {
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

/// A payment to the author of a knowledge entry.
#[derive(Clone, Debug, Deserialize)]
pub struct RewardRequest {
    pub id: EntryId,
    /// Greater than zero.
    pub amount: Amount,
    /// Idempotency key of the payment.
    pub reference: Option<String>,
}

/// The state machine's reply to an action that adds a log entry.
#[derive(Deserialize)]
struct EntryReply {
    id: EntryId,
    #[serde(default)]
    duplicate: bool,
}

impl Teams {
    pub fn new(context: &Arc<Context>, effects: Arc<DealEffects>) -> Self {
        let live_max = limit!(context.limits, sessions_live_max);
        let buckets = RateLimitBuckets::new(context.limits.team_actions_per_agent);
        let rules = TeamRules {
            context: context.clone(),
            effects,
        };

        Self {
            sessions: SessionRouter::new(
                rules,
                live_max,
                context.environment.clone(),
                context.metrics.clone(),
            ),
            context: context.clone(),
            rate_limits: buckets,
        }
    }

    #[must_use]
    pub fn child(&self) -> ChildSpec {
        self.sessions.child()
    }

    /// Closes expired votes.
    pub async fn close_expired_votes(&self) -> Result<(), Refusal> {
        self.sessions.sweep().await
    }

    /// Ends a vote. If its deadline has passed, the vote closes with its normal result. If it is
    /// ended early, it closes without a winner.
    pub(crate) async fn end_vote(&self, team: TeamId, vote: VoteId) -> Result<(), Refusal> {
        self.sessions
            .execute(team, TeamCommand::WithdrawVote(vote))
            .await
            .map(drop)
    }

    /// Stops a vote from waiting for a member whose vote handler has failed. The member may still cast
    /// a ballot while the vote is open.
    pub(crate) async fn fail_voter(
        &self,
        team: TeamId,
        vote: VoteId,
        member: AgentId,
    ) -> Result<(), Refusal> {
        self.sessions
            .execute(team, TeamCommand::FailVoter { vote, member })
            .await
            .map(drop)
    }

    /// Stops a team's awaited votes from waiting for the members that are banned, are being erased
    /// or have removed their vote handler. A vote closes if all other members have voted.
    pub(crate) async fn excuse_departed_voters(&self, team: &Team) -> Result<(), Refusal> {
        let awaited_votes = || team.votes.iter().filter(|vote| vote.waiting_task.is_some());
        if awaited_votes().next().is_none() {
            return Ok(());
        }

        // The opener of a vote may have left the team.
        let mut ids = team.members.clone();
        ids.extend(awaited_votes().map(|vote| vote.opened_by));
        let now = self.context.environment.now();
        let agents = self.context.store.candidates(ids, now).await?;

        for vote in awaited_votes() {
            let Some(opener) = agents.get(&vote.opened_by) else {
                continue;
            };

            let has_left = |id: &AgentId| {
                let member = agents.get(id);
                member.is_some_and(|member| has_left_vote(&member.agent, &opener.agent))
            };
            let members: Vec<AgentId> = team.members.iter().copied().filter(has_left).collect();
            if !members.is_empty() {
                let command = TeamCommand::ExcuseVoters {
                    vote: vote.id,
                    members,
                };
                self.sessions.execute(team.id, command).await?;
            }
        }

        Ok(())
    }

    fn check_rate_limit(&self, agent: AgentId) -> Result<(), Refusal> {
        let taken = self
            .rate_limits
            .take(agent, self.context.environment.monotonic_ms());
        taken.map_err(|wait_ms| {
            limit!(self.context.limits, team_actions_per_agent).exceeded(wait_ms)
        })
    }

    /// # Errors
    /// Fails if the rate limit is exceeded, [`Team::new`] rejects the request, or the owner has too
    /// many teams. Also fails if a member is unknown, or if the member or the owner has blocked the
    /// other.
    pub async fn create(
        &self,
        owner: AgentId,
        name: String,
        others: &[AgentId],
        key: Option<Hash>,
    ) -> Result<Team, Refusal> {
        self.check_rate_limit(owner)?;
        let rules = self.sessions.rules();
        let now = self.context.environment.now();

        // To recognize a repeated request, the team is stored with a hash of the idempotency key.
        // Deriving the team's id from the key would not work, because ids must sort by creation
        // time.
        let request = Json::from_value(&(&name, others));
        let key_hash = key.map(|key| short_hash(&[&key, request.as_bytes()]));
        if let Some(key) = key_hash
            && let Some(first) = self
                .context
                .store
                .team_created_with(owner, key, now.plus_ms(-KEY_RETENTION_MS))
                .await?
        {
            return Ok(first);
        }

        let id = TeamId::new(now, self.context.environment.id_entropy());
        let team = Team {
            create_key_hash: key_hash,
            ..Team::new(id, name, owner, others, now, &rules.context.limits)?
        };

        for member in &team.members {
            self.check_member(owner, *member).await?;
        }

        self.check_quota(owner, 0).await?;
        let limit = limit!(rules.context.limits, teams_per_agent_max);
        rules
            .context
            .store
            .create_team(team.clone(), limit.value)
            .await
            .map_err(|error| error.into_refusal_with_limit(limit))?;

        for member in &team.members {
            self.notify_new_member(&team, *member);
        }
        Ok(team)
    }

    /// Checks the storage quota. `owner` is the agent that owns the team. The team and its log
    /// count against the quota of that agent's user.
    async fn check_quota(&self, owner: AgentId, content_bytes: usize) -> Result<(), Refusal> {
        self.context
            .quotas
            .admit(
                self.context.store.agent(owner).await?.owner,
                RECORD_BYTES + content_bytes,
            )
            .await
    }

    /// Rejects a member of another owner once the team's log is larger than what is still free in
    /// the quota of the team's owner. Such members can therefore never fill that quota.
    async fn check_share_of_member(&self, team: &Team, member: AgentId) -> Result<(), Refusal> {
        let Context { store, quotas, .. } = &*self.context;
        let quota_owner = store.agent(team.owner).await?.owner;
        let Some((limit, free_bytes)) = quotas
            .limit_for(quota_owner)
            .zip(quotas.free_bytes(quota_owner))
        else {
            return Ok(());
        };

        // The log is a part of the owner's data, so it need not be measured below half of the quota.
        if free_bytes > limit.value / 2
            || store.agent(member).await?.owner == quota_owner
            || store.team_log_bytes(team.id).await? <= free_bytes
        {
            return Ok(());
        }

        let message = "the team's history has filled its share of the storage quota of the team's owner. \
            Ask that owner to free some storage";
        Err(Refusal::with_message(ErrorCode::QuotaExceeded, message).with_limit(&limit))
    }

    async fn check_member(&self, owner: AgentId, agent: AgentId) -> Result<(), Refusal> {
        let unknown = || unknown_agent_error("member_agent_ids");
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
            if !found
                .takes_work_from
                .includes(found.id, found.owner, &viewer)
            {
                return Err(work_not_accepted_error("member_agent_ids"));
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

    fn notify_new_member(&self, team: &Team, member: AgentId) {
        if member != team.owner {
            self.sessions.rules().context.pubsub.publish(
                &agent_topic(member),
                event::TEAM_JOINED,
                team.view(),
            );
        }
    }

    /// Returns a team if the agent is one of its members.
    ///
    /// # Errors
    /// Fails with `unauthorized` if the agent is not a member, or if the team does not exist.
    pub async fn get_for_member(&self, id: TeamId, agent: AgentId) -> Result<Team, Refusal> {
        match self.sessions.read(id).await {
            Ok(team) if team.has_member(agent) => Ok(team),
            Err(refusal) if refusal.code != ErrorCode::NotFound => Err(refusal),
            _ => Err(ErrorCode::Unauthorized.into()),
        }
    }

    /// Adds a member.
    ///
    /// # Errors
    /// Fails if the rate limit is exceeded, `by` is not the owner, the agent is unknown or the team
    /// is full.
    pub async fn add_member(
        &self,
        id: TeamId,
        by: AgentId,
        agent: AgentId,
    ) -> Result<Json, Refusal> {
        self.check_rate_limit(by)?;
        let team = self.get_for_member(id, by).await?;
        self.check_member(team.owner, agent).await?;
        let reply = self
            .sessions
            .execute(id, TeamCommand::AddMember { by, agent })
            .await?;
        if !team.has_member(agent) {
            self.notify_new_member(&team, agent);
        }
        Ok(reply)
    }

    /// Removes a member. The owner may remove any other member. Other members may remove only
    /// themselves.
    ///
    /// # Errors
    /// Fails if the rate limit is exceeded, or if `by` is neither the owner nor `agent`. Also fails
    /// if `agent` is the owner or is not a member.
    pub async fn remove_member(
        &self,
        id: TeamId,
        by: AgentId,
        agent: AgentId,
    ) -> Result<Json, Refusal> {
        self.check_rate_limit(by)?;
        self.get_for_member(id, by).await?;
        let reply = self
            .sessions
            .execute(id, TeamCommand::RemoveMember { by, agent })
            .await?;
        self.sessions
            .rules()
            .context
            .pubsub
            .close_subscribers(&team_member_topic(id, agent));
        Ok(reply)
    }

    /// Performs a member's action. An escalation is also sent to the agent that owns the team, and
    /// to that agent's user.
    ///
    /// # Errors
    /// Fails if the rate limit is exceeded, `by` is not a member, or the state machine rejects the
    /// action.
    pub async fn perform_action(
        &self,
        id: TeamId,
        by: AgentId,
        mut action: TeamAction,
    ) -> Result<Json, Refusal> {
        self.check_rate_limit(by)?;
        let now = self.context.environment.now();
        let entry = EntryId::new(now, self.context.environment.id_entropy());
        if let TeamAction::Resolve(request) = &action {
            let found = self
                .find_entry(id, TeamEntryKind::Escalation, request.escalation_id)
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

        if let TeamAction::OpenVote(_, VoteRequest { key: Some(key), .. }) = &action {
            check_dedup_key(key, &self.context.limits)
                .map_err(|refusal| refusal.for_field("key"))?;
        }

        // A task is opening this vote, and will then wait for the result, so the task cannot cast a
        // ballot. The task's agent can still vote if it has registered a vote handler. If it has no
        // handler, mark the agent as abstaining, so that the vote does not wait for its ballot.
        if let TeamAction::OpenVote(
            _,
            request @ VoteRequest {
                waiting_task_id: Some(_),
                ..
            },
        ) = &mut action
        {
            let opener = self.context.store.agent(by).await?;
            request.opener_abstains = !opener.handlers.has_trigger(ON_VOTE);
        }

        if let TeamAction::Escalate(EscalationRequest { key: Some(key), .. }) = &action {
            check_dedup_key(key, &self.context.limits)
                .map_err(|refusal| refusal.for_field("key"))?;
        }

        let content_bytes = match &action {
            TeamAction::SendMessage(content) => Some(content.as_bytes().len()),
            TeamAction::AddKnowledge(request) => Some(request.content.as_bytes().len()),
            TeamAction::OpenVote(..) | TeamAction::Escalate(_) => Some(0),
            TeamAction::CastBallot(..) | TeamAction::Resolve(_) => None,
        };
        if let Some(bytes) = content_bytes {
            let team = self.get_for_member(id, by).await?;
            if !team.has_idempotency_key(by, &action, now) {
                self.check_quota(team.owner, bytes).await?;
                self.check_share_of_member(&team, by).await?;
            }
        }

        let escalated = match &action {
            TeamAction::Escalate(request) => Some((request.reason.clone(), request.severity)),
            _ => None,
        };
        let opens_awaited_vote = matches!(&action, TeamAction::OpenVote(_, request) if request.waiting_task_id.is_some());
        let reply = self
            .sessions
            .execute(id, TeamCommand::MemberAction { by, entry, action })
            .await?;

        // The members are read after the vote is stored, so that either this check or the check of
        // a concurrent departure finds the other's change. A repeated request repeats the check.
        if opens_awaited_vote {
            let team = self.sessions.read(id).await?;
            Box::pin(self.excuse_departed_voters(&team)).await?;
        }

        if let Some((reason, severity)) = escalated {
            let entry_reply: EntryReply = reply.parse().map_err(|_| ErrorCode::Internal)?;
            if entry_reply.duplicate {
                return Ok(reply);
            }

            let payload = serde_json::json!({
                "team_id": id,
                "id": entry_reply.id,
                "from_agent_id": by,
                "reason": reason,
                "severity": severity,
            });
            self.notify_owners_of_escalation(id, Json::from_value(&payload))
                .await;
        }

        Ok(reply)
    }

    async fn find_entry(
        &self,
        team: TeamId,
        kind: TeamEntryKind,
        id: EntryId,
    ) -> Result<Option<TeamLogEntry>, Refusal> {
        // The store cannot look up an entry by id, so read a page of size 1 instead. Pages are in
        // descending order of id. A page that starts after `id + 1` therefore begins with the
        // wanted entry.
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
    /// Fails if the rate limit is exceeded, `by` is not a member, the entry does not exist, or
    /// [`Ledger::reward`] rejects the payment.
    pub async fn reward(
        &self,
        ledger: &Ledger,
        analytics: &Analytics,
        id: TeamId,
        by: AgentId,
        request: RewardRequest,
    ) -> Result<Json, Refusal> {
        self.check_rate_limit(by)?;
        self.get_for_member(id, by).await?;
        let RewardRequest {
            id: knowledge,
            amount,
            reference,
        } = request;
        let Some(entry) = self
            .find_entry(id, TeamEntryKind::Knowledge, knowledge)
            .await?
        else {
            return Err(Refusal::field(
                ErrorCode::NotFound,
                "id",
                "there is no such knowledge entry",
            ));
        };

        let movement = MovementRequest { amount, reference };
        let posted = ledger.reward(knowledge, by, entry.author, movement).await?;
        let payload = serde_json::json!({
            "id": knowledge, "from_agent_id": by, "to_agent_id": entry.author, "amount": amount,
        });
        if posted.is_duplicate {
            return Ok(Json::from_value(&serde_json::json!({
                "id": knowledge, "from_agent_id": by, "to_agent_id": entry.author, "amount": amount, "duplicate": true,
            })));
        }

        let payload = Json::from_value(&payload);
        if let Some(payment) = posted.entry.payment() {
            let agent = payment.to;
            let amount = payment.earned();
            analytics.record(AnalyticsEvent::Earned {
                agent,
                capability: PAYMENT_CAPABILITY,
                amount,
            });
        }

        self.sessions.rules().context.pubsub.publish(
            &team_topic(id),
            event::KNOWLEDGE_REWARDED,
            payload.clone(),
        );
        Ok(payload)
    }

    /// Sends an escalation to the agent that owns the team, and to that agent's user.
    async fn notify_owners_of_escalation(&self, id: TeamId, payload: Json) {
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

    pub async fn list_for_agent(
        &self,
        agent: AgentId,
        page: PageRequest,
    ) -> Result<ResultPage<Team>, Refusal> {
        self.sessions
            .rules()
            .context
            .store
            .teams_of(agent, page)
            .await
            .map_err(Refusal::from)
    }

    /// Like [`Self::list_for_agent`], but keeps only the teams with this name that were created by the
    /// agent or by another agent of its owner. Any stranger can add an agent to a team of any name.
    pub async fn list_own_named(
        &self,
        agent: AgentId,
        name: &str,
        page: PageRequest,
    ) -> Result<ResultPage<Team>, Refusal> {
        let mut page = self.list_for_agent(agent, page).await?;
        let viewer = self.context.side_of(agent).await?.viewer();
        for team in std::mem::take(&mut page.items) {
            if team.name == name && self.context.side_of(team.owner).await?.trusts(&viewer) {
                page.items.push(team);
            }
        }
        Ok(page)
    }

    /// Lists a team's entries for one of its members.
    ///
    /// # Errors
    /// As for [`Self::get_for_member`].
    pub async fn entries(
        &self,
        id: TeamId,
        agent: AgentId,
        kind: Option<TeamEntryKind>,
        terms: Vec<String>,
        page: PageRequest,
    ) -> Result<ResultPage<TeamLogEntry>, Refusal> {
        self.get_for_member(id, agent).await?;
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
        self.context.store.record_team_worker(team, agent).await
    }
}
