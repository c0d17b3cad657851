//! The state machine of a team, which is a named group of agents. Members exchange messages, share
//! knowledge, vote, and escalate problems to the team's owner. Most of these actions add an entry
//! to the team's log.
//!
//! The code does no I/O. `actors/src/teams.rs` calls [`Team::decide`], stores the change and
//! publishes its events.

use crate::limit;
use crate::limits::Limit;
use serde::{Deserialize, Serialize};

mod command;
mod entry_bodies;
mod escalations;
pub mod search_terms;
mod tally;
mod votes;

pub use self::command::{
    EscalationRequest, KnowledgeRequest, ResolutionRequest, Severity, TeamAction, TeamCommand,
    VoteChoice, VoteRequest,
};
use self::entry_bodies::{KnowledgeBody, MessageBody, ResolutionBody};
use self::escalations::EscalationKey;
use self::tally::VoteView;
use self::votes::VoteKey;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::short_hash;
use crate::base::ids::{AgentId, EntryId, TaskId, TeamId, VoteId};
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::limits::Limits;

/// The stored state of a team. The `#[serde(rename)]` attributes give the stored names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Team {
    pub id: TeamId,
    pub name: String,
    /// The creator, who controls membership. Always a member.
    pub owner: AgentId,
    /// The members, in the order in which they joined.
    pub members: Vec<AgentId>,
    /// The votes that are open, oldest first.
    pub votes: Vec<Vote>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vote_keys: Vec<VoteKey>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub escalation_keys: Vec<EscalationKey>,
    /// The hash of the idempotency key of the request that created the team.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "created_with")]
    pub create_key_hash: Option<u64>,
    /// The newest log entry.
    pub last_entry: Option<EntryId>,
    /// The most recently resolved escalations.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "resolved")]
    pub resolved_escalations: Vec<EntryId>,
    pub created_at: Timestamp,
    /// Incremented on every change, for the store's compare-and-set.
    pub version: u64,
}

/// A vote that is open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    pub id: VoteId,
    pub question: String,
    pub options: Vec<String>,
    pub opened_by: AgentId,
    pub opened_at: Timestamp,
    pub closes_at: Timestamp,
    /// Each voter, with the index of the option that it chose.
    pub ballots: Vec<(AgentId, usize)>,
    /// The task that is waiting for the result, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_task: Option<TaskId>,
    /// Whether the vote may close early without a ballot from the agent that opened it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub opener_abstains: bool,
    /// The members for whom the vote no longer waits, because they are gone or have abstained. They
    /// may still vote.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub excused: Vec<AgentId>,
    /// The excused members whose vote handler has failed. Their ballots count as missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_voters: Vec<AgentId>,
    /// With this many ballots, the waiting task gets the result even if the missing ballots could
    /// have changed it. It is 0 in the votes of releases that had no quorum.
    #[serde(default)]
    pub quorum: usize,
}

/// An entry of a team's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TeamLogEntry {
    /// Ids sort in the order in which the entries were added, even if the nodes' clocks differ.
    pub id: EntryId,
    pub kind: TeamEntryKind,
    pub author: AgentId,
    /// The payload sent to members.
    pub body: Json,
    pub inserted_at: Timestamp,
}

text_forms! {
    /// The kind of an entry in a team's log.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    #[schema(as = TeamEntryKind)]
    pub enum TeamEntryKind {
        /// A message to all members.
        Message = "message",
        /// Shared knowledge.
        Knowledge = "knowledge",
        /// A problem that a member escalated.
        Escalation = "escalation",
        /// How a vote ended.
        Vote = "vote",
        /// The decision on an escalation.
        Resolution = "resolution",
    }
}

/// A change to store and then publish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TeamChange {
    /// The updated team.
    pub team: Team,
    /// New log entries.
    pub entries: Vec<TeamLogEntry>,
    /// Events and payloads to publish to members.
    pub events: Vec<(TeamEvent, Json)>,
    /// The results of votes that have just closed. Only votes that a task is waiting for are
    /// included.
    pub awaited_results: Vec<(VoteId, Json)>,
}

/// Events published to members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TeamEvent {
    Message,
    VoteOpened,
    /// A member has voted. The event does not reveal the choice.
    VoteCast,
    /// A vote has closed. The event contains the result.
    VoteClosed,
    KnowledgeAdded,
    Escalated,
    EscalationResolved,
    MemberAdded,
    MemberRemoved,
}

/// Maximum ids in [`Team::resolved_escalations`].
const RESOLVED_MAX: usize = 1_000;
/// The maximum number of stored idempotency keys, counted separately for votes and for escalations.
/// Every change rewrites the team's record, so the record must stay small.
const IDEMPOTENCY_KEYS_MAX: usize = 1_000;
/// Maximum options per vote. The minimum is two.
pub const OPTIONS_MAX: usize = 20;
/// Default voting period: one day.
pub const DEFAULT_VOTE_PERIOD_S: u32 = 86_400;
/// Maximum voting period: 30 days.
pub const VOTE_PERIOD_S_MAX: u32 = 30 * 86_400;

/// The change, if any, and the reply to the caller.
pub type TeamDecision = (Option<TeamChange>, Result<Json, Refusal>);

impl Team {
    /// Creates a team from its owner and initial members.
    ///
    /// # Errors
    /// Fails if the name is invalid, or if there are too many members.
    pub fn new(
        id: TeamId,
        name: String,
        owner: AgentId,
        others: &[AgentId],
        now: Timestamp,
        limits: &Limits,
    ) -> Result<Self, Refusal> {
        check_text(&name, "name", limit!(limits, name_chars_max))?;
        let mut members = vec![owner];
        for agent in others {
            if !members.contains(agent) {
                members.push(*agent);
            }
        }

        if members.len() > limits.team_members_max {
            return Err(limit!(limits, team_members_max).refusal(ErrorCode::LimitReached));
        }

        Ok(Self {
            id,
            name,
            owner,
            members,
            votes: Vec::new(),
            vote_keys: Vec::new(),
            escalation_keys: Vec::new(),
            create_key_hash: None,
            last_entry: None,
            resolved_escalations: Vec::new(),
            created_at: now,
            version: 1,
        })
    }

    /// Whether the agent is a member.
    #[must_use]
    pub fn has_member(&self, agent: AgentId) -> bool {
        self.members.contains(&agent)
    }

    /// Returns whether the member has already used the action's idempotency key. If so, the action
    /// will not store anything.
    #[must_use]
    pub fn has_idempotency_key(&self, by: AgentId, action: &TeamAction, now: Timestamp) -> bool {
        match action {
            TeamAction::OpenVote(_, VoteRequest { key: Some(key), .. }) => {
                let key = key_hash(by, key);
                self.vote_keys.iter().any(|stored| stored.matches(key, now))
            }
            TeamAction::Escalate(EscalationRequest { key: Some(key), .. }) => {
                let key = key_hash(by, key);
                self.escalation_keys
                    .iter()
                    .any(|stored| stored.matches(key, now))
            }
            _ => false,
        }
    }

    /// Returns the earliest deadline of the open votes.
    #[must_use]
    pub fn due_at(&self) -> Option<Timestamp> {
        self.votes.iter().map(|vote| vote.closes_at).min()
    }

    /// The team as its members see it.
    #[must_use]
    pub fn view(&self) -> Json {
        #[derive(Serialize)]
        struct View<'a> {
            id: TeamId,
            name: &'a str,
            owner_agent_id: AgentId,
            members: &'a [AgentId],
            votes: Vec<VoteView<'a>>,
            created_at: Timestamp,
        }

        Json::from_value(&View {
            id: self.id,
            name: &self.name,
            owner_agent_id: self.owner,
            members: &self.members,
            votes: self.votes.iter().map(Vote::view).collect(),
            created_at: self.created_at,
        })
    }

    /// Applies a command.
    pub fn decide(&self, command: &TeamCommand, now: Timestamp, limits: &Limits) -> TeamDecision {
        let mut change = TeamChange {
            team: self.clone(),
            entries: Vec::new(),
            events: Vec::new(),
            awaited_results: Vec::new(),
        };

        // Close expired votes first, so that a late ballot is rejected even if the periodic timeout
        // job has not run yet.
        change.close_votes(now);
        let reply = change.apply(command, now, limits);

        // A vote may now be complete, because the command cast the last ballot or removed the last
        // member that had not voted.
        change.close_votes(now);
        let has_changed =
            change.team != *self || !change.entries.is_empty() || !change.events.is_empty();
        change.team.version += 1;
        (
            has_changed.then_some(change),
            reply.map(|reply| reply.unwrap_or_else(Json::empty_object)),
        )
    }
}

impl TeamChange {
    /// Applies a command, and returns the reply if the command has one.
    fn apply(
        &mut self,
        command: &TeamCommand,
        now: Timestamp,
        limits: &Limits,
    ) -> Result<Option<Json>, Refusal> {
        match command {
            TeamCommand::CloseExpiredVotes => Ok(None),
            TeamCommand::WithdrawVote(vote) => {
                self.withdraw_vote(*vote, now);
                Ok(None)
            }
            TeamCommand::ExcuseVoters { vote, members } => {
                self.excuse_voters(*vote, members);
                Ok(None)
            }
            TeamCommand::FailVoter { vote, member } => {
                self.fail_voter(*vote, *member);
                Ok(None)
            }
            TeamCommand::AddMember { by, agent } => self.add_member(*by, *agent, limits),
            TeamCommand::RemoveMember { by, agent } => self.remove_member(*by, *agent),
            TeamCommand::MemberAction { by, entry, action } => {
                if !self.team.has_member(*by) {
                    return Err(ErrorCode::Unauthorized.into());
                }
                self.apply_action(*by, *entry, action, now, limits)
            }
        }
    }

    fn add_member(
        &mut self,
        by: AgentId,
        agent: AgentId,
        limits: &Limits,
    ) -> Result<Option<Json>, Refusal> {
        if by != self.team.owner {
            return Err(ErrorCode::Forbidden.into());
        }
        if self.team.has_member(agent) {
            return Ok(Some(self.team.view()));
        }
        if self.team.members.len() >= limits.team_members_max {
            return Err(limit!(limits, team_members_max).refusal(ErrorCode::LimitReached));
        }

        self.team.members.push(agent);
        self.publish(
            TeamEvent::MemberAdded,
            &serde_json::json!({ "agent_id": agent }),
        );
        Ok(Some(self.team.view()))
    }

    /// Removes a member. Ballots that the member has already cast still count.
    fn remove_member(&mut self, by: AgentId, agent: AgentId) -> Result<Option<Json>, Refusal> {
        if by != self.team.owner && by != agent {
            return Err(ErrorCode::Forbidden.into());
        }

        if agent == self.team.owner {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "agent_id",
                "the team's owner cannot be removed",
            ));
        }

        if !self.team.has_member(agent) {
            return Err(ErrorCode::NotFound.into());
        }

        self.team.members.retain(|member| *member != agent);
        self.publish(
            TeamEvent::MemberRemoved,
            &serde_json::json!({ "agent_id": agent }),
        );
        Ok(Some(self.team.view()))
    }

    fn apply_action(
        &mut self,
        by: AgentId,
        id: EntryId,
        action: &TeamAction,
        now: Timestamp,
        limits: &Limits,
    ) -> Result<Option<Json>, Refusal> {
        let id = self.next_entry_id(id);
        let reply = Json::from_value(&serde_json::json!({ "id": id, "inserted_at": now }));
        match action {
            TeamAction::SendMessage(content) => {
                check_size(content, "content", limits)?;
                self.log_and_publish(
                    id,
                    TeamEntryKind::Message,
                    by,
                    TeamEvent::Message,
                    now,
                    &MessageBody { content },
                );
            }
            TeamAction::AddKnowledge(request) => {
                check_text(&request.topic, "topic", limit!(limits, name_chars_max))?;
                check_size(&request.content, "content", limits)?;
                let body = KnowledgeBody {
                    topic: &request.topic,
                    content: &request.content,
                };
                self.log_and_publish(
                    id,
                    TeamEntryKind::Knowledge,
                    by,
                    TeamEvent::KnowledgeAdded,
                    now,
                    &body,
                );
            }
            TeamAction::Escalate(request) => {
                return self.escalate(by, id, request, now, limits).map(Some);
            }
            TeamAction::Resolve(request) => {
                self.resolve_escalation(id, by, request, now, limits)?
            }
            TeamAction::OpenVote(vote, request) => {
                return self.open_vote(by, *vote, request, now, limits);
            }
            TeamAction::CastBallot(vote, choice) => return self.cast_ballot(by, *vote, choice),
        }

        Ok(Some(reply))
    }

    /// Records the owner's decision on an escalation. Only the owner may resolve an escalation, and
    /// only once.
    fn resolve_escalation(
        &mut self,
        id: EntryId,
        by: AgentId,
        request: &ResolutionRequest,
        now: Timestamp,
        limits: &Limits,
    ) -> Result<(), Refusal> {
        if by != self.team.owner {
            let message = Some("only the team's owner can resolve an escalation".to_owned());
            return Err(Refusal {
                message,
                ..ErrorCode::Forbidden.into()
            }
            .with_detail("role", "owner"));
        }

        check_size(&request.decision, "decision", limits)?;
        let escalation = request.escalation_id;
        if self.team.resolved_escalations.contains(&escalation) {
            let message = "the escalation was already resolved";
            return Err(Refusal::field(
                ErrorCode::AlreadyExists,
                "escalation_id",
                message,
            ));
        }

        if self.team.resolved_escalations.len() >= RESOLVED_MAX {
            self.team.resolved_escalations.remove(0);
        }

        self.team.resolved_escalations.push(escalation);
        let body = ResolutionBody {
            escalation_id: escalation,
            decision: &request.decision,
        };
        self.log_and_publish(
            id,
            TeamEntryKind::Resolution,
            by,
            TeamEvent::EscalationResolved,
            now,
            &body,
        );
        Ok(())
    }

    /// Returns `proposed_id`, or a higher id if that is necessary for the new entry to sort after
    /// the last one.
    fn next_entry_id(&self, proposed_id: EntryId) -> EntryId {
        self.team
            .last_entry
            .map_or(proposed_id, |last| proposed_id.max(last.successor()))
    }

    fn append_entry(&mut self, entry: TeamLogEntry) {
        self.team.last_entry = Some(entry.id);
        self.entries.push(entry);
    }

    /// Adds an entry to the team's log, and publishes the entry to the members as `event`.
    fn log_and_publish(
        &mut self,
        id: EntryId,
        kind: TeamEntryKind,
        author: AgentId,
        event: TeamEvent,
        now: Timestamp,
        content: &impl Serialize,
    ) {
        #[derive(Serialize)]
        struct Body<'a, T> {
            id: EntryId,
            from_agent_id: AgentId,
            inserted_at: Timestamp,
            #[serde(flatten)]
            content: &'a T,
        }

        let body = Json::from_value(&Body {
            id,
            from_agent_id: author,
            inserted_at: now,
            content,
        });
        self.events.push((event, body.clone()));
        self.append_entry(TeamLogEntry {
            id,
            kind,
            author,
            body,
            inserted_at: now,
        });
    }

    fn publish(&mut self, event: TeamEvent, payload: &impl Serialize) {
        self.events.push((event, Json::from_value(payload)));
    }
}

fn key_hash(member: AgentId, key: &str) -> u64 {
    short_hash(&[member.as_bytes(), key.as_bytes()])
}

fn check_text(text: &str, field: &'static str, limit: Limit) -> Result<(), Refusal> {
    if text.trim().is_empty() || text.chars().count() > limit.value {
        return Err(limit.invalid_length_error(ErrorCode::InvalidPayload, field, "characters"));
    }
    Ok(())
}

fn check_size(document: &Json, field: &'static str, limits: &Limits) -> Result<(), Refusal> {
    if document.as_str().len() > limits.team_entry_bytes_max {
        return Err(limit!(limits, team_entry_bytes_max).too_large_error(
            ErrorCode::InvalidPayload,
            field,
            "bytes of JSON",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
