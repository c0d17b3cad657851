//! Opens a team's votes, records their ballots and closes them.
//!
//! A `TeamChange` collects the updated team, its new log entries and the events to publish. A task
//! can wait for a vote's result.

use serde::{Deserialize, Serialize};

use super::tally::VoteResult;
use super::{
    DEFAULT_VOTE_PERIOD_S, IDEMPOTENCY_KEYS_MAX, OPTIONS_MAX, TeamChange, TeamEntryKind, TeamEvent,
    TeamLogEntry, VOTE_PERIOD_S_MAX, Vote, VoteChoice, VoteRequest, check_text, key_hash,
};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::{KEY_RETENTION_MS, short_hash};
use crate::base::ids::{AgentId, EntryId, VoteId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::limit;
use crate::limits::Limits;

/// How soon to try again if a team has too many open votes. The last ballot can close one at any time.
const OPEN_VOTES_RETRY_MS: u64 = 5_000;

/// The quorum of a vote whose request names none. No team has this many members.
const UNREACHABLE_QUORUM: u16 = u16::MAX;

/// Records the idempotency key of a vote until one day after the vote has closed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteKey {
    key: u64,
    /// The hash of the request.
    fingerprint: u64,
    id: VoteId,
    opened_at: Timestamp,
    closes_at: Timestamp,
}

impl VoteKey {
    pub(super) fn matches(&self, key: u64, now: Timestamp) -> bool {
        self.key == key && now < self.closes_at.plus_ms(KEY_RETENTION_MS)
    }

    /// Rebuilds the reply that the first request with this key received.
    fn reply(&self, opened_by: AgentId, request: &VoteRequest) -> Json {
        let Self {
            id,
            opened_at,
            closes_at,
            ..
        } = *self;

        let VoteRequest {
            question, options, ..
        } = request.clone();
        Json::from_value(
            &Vote {
                id,
                question,
                options,
                opened_by,
                opened_at,
                closes_at,
                ballots: Vec::new(),
                waiting_task: None,
                opener_abstains: false,
                excused: Vec::new(),
                failed_voters: Vec::new(),
                quorum: 0,
            }
            .view(),
        )
    }
}

impl TeamChange {
    pub(super) fn open_vote(
        &mut self,
        by: AgentId,
        id: VoteId,
        request: &VoteRequest,
        now: Timestamp,
        limits: &Limits,
    ) -> Result<Option<Json>, Refusal> {
        check_text(
            &request.question,
            "question",
            limit!(limits, note_chars_max),
        )?;
        let invalid_field =
            |field, message: String| Err(Refusal::field(ErrorCode::InvalidPayload, field, message));
        if !(2..=OPTIONS_MAX).contains(&request.options.len()) {
            return invalid_field("options", format!("must have 2 to {OPTIONS_MAX} items"));
        }

        for (index, option) in request.options.iter().enumerate() {
            check_text(option, "options", limit!(limits, name_chars_max))?;
            if request
                .options
                .iter()
                .take(index)
                .any(|earlier| earlier == option)
            {
                return invalid_field("options", "must not contain duplicates".into());
            }
        }

        let period_s = request.period_s.unwrap_or(DEFAULT_VOTE_PERIOD_S);
        if !(1..=VOTE_PERIOD_S_MAX).contains(&period_s) {
            return invalid_field("period_s", format!("must be from 1 to {VOTE_PERIOD_S_MAX}"));
        }

        if request.quorum.is_some() && request.waiting_task_id.is_none() {
            return invalid_field(
                "quorum",
                "requires `waiting_task_id`. Set both, or omit `quorum`".into(),
            );
        }

        let key = request.key.as_ref().map(|key| key_hash(by, key));
        let terms = (&request.question, &request.options, period_s);
        let terms = match request.quorum {
            Some(quorum) => Json::from_value(&(terms, quorum)),
            None => Json::from_value(&terms),
        };
        let fingerprint = short_hash(&[terms.as_bytes()]);
        self.team
            .vote_keys
            .retain(|stored| now < stored.closes_at.plus_ms(KEY_RETENTION_MS));
        if let Some(first) = self
            .team
            .vote_keys
            .iter()
            .find(|stored| Some(stored.key) == key)
        {
            if first.fingerprint != fingerprint {
                return Err(Refusal::field(
                    ErrorCode::IdempotencyMismatch,
                    "key",
                    "is already in use for a different vote. Use a new idempotency key for each vote",
                ));
            }
            return Ok(Some(first.reply(by, request)));
        }

        if key.is_some() && self.team.vote_keys.len() >= IDEMPOTENCY_KEYS_MAX {
            let message = format!(
                "the vote was not created, because the team already has {IDEMPOTENCY_KEYS_MAX} recent votes with a \
                 `key`. A key is freed one day after its vote closes. Retry later, or omit `key`"
            );
            let earliest_close = self.team.vote_keys.iter().map(|key| key.closes_at).min();
            let freed_at = earliest_close.unwrap_or(now).plus_ms(KEY_RETENTION_MS);
            let wait_ms = freed_at.ms_since(now).min(KEY_RETENTION_MS);
            return Err(Refusal {
                retry_after_ms: Some(wait_ms.unsigned_abs()),
                ..Refusal::with_message(ErrorCode::LimitReached, message)
            });
        }

        if self.team.votes.len() >= limits.team_open_votes_max {
            return Err(Refusal {
                retry_after_ms: Some(OPEN_VOTES_RETRY_MS),
                ..limit!(limits, team_open_votes_max).refusal(ErrorCode::LimitReached)
            });
        }

        let vote = Vote {
            id,
            question: request.question.clone(),
            options: request.options.clone(),
            opened_by: by,
            opened_at: now,
            closes_at: now.plus_ms(i64::from(period_s) * 1_000),
            ballots: Vec::new(),
            waiting_task: request.waiting_task_id,
            opener_abstains: request.opener_abstains,
            excused: Vec::new(),
            failed_voters: Vec::new(),
            quorum: request.quorum.unwrap_or(UNREACHABLE_QUORUM).into(),
        };

        let view = Json::from_value(&vote.view());
        self.events.push((TeamEvent::VoteOpened, view.clone()));
        let closes_at = vote.closes_at;
        if let Some(key) = key {
            self.team.vote_keys.push(VoteKey {
                key,
                fingerprint,
                id,
                opened_at: now,
                closes_at,
            });
        }
        self.team.votes.push(vote);
        Ok(Some(view))
    }

    pub(super) fn cast_ballot(
        &mut self,
        by: AgentId,
        id: VoteId,
        choice: &VoteChoice,
    ) -> Result<Option<Json>, Refusal> {
        let Some(vote) = self.team.votes.iter_mut().find(|vote| vote.id == id) else {
            return Err(Refusal::field(
                ErrorCode::NotFound,
                "vote_id",
                "there is no such vote, or it is closed",
            ));
        };

        let index = match choice {
            VoteChoice::Index(index) => Some(*index),
            VoteChoice::Text(text) => vote.options.iter().position(|option| option == text),
            VoteChoice::Abstention => {
                vote.ballots.retain(|(voter, _)| *voter != by);
                vote.failed_voters.retain(|voter| *voter != by);
                self.excuse_voters(id, &[by]);
                let reply = serde_json::json!({ "vote_id": id, "option": null });
                return Ok(Some(Json::from_value(&reply)));
            }
        };
        let index = index
            .filter(|index| *index < vote.options.len())
            .ok_or_else(|| {
                Refusal::field(
                    ErrorCode::InvalidPayload,
                    "option",
                    "must be one of the vote's options, or the zero-based index of an option",
                )
            })?;

        let is_new = match vote.ballots.iter_mut().find(|(agent, _)| *agent == by) {
            Some(ballot) if ballot.1 == index => return Ok(None),
            Some(ballot) => {
                ballot.1 = index;
                false
            }
            None => {
                vote.ballots.push((by, index));
                true
            }
        };

        let ballots = vote.ballots.len();
        if is_new {
            self.publish(
                TeamEvent::VoteCast,
                &serde_json::json!({ "vote_id": id, "agent_id": by, "ballots": ballots }),
            );
        }

        Ok(Some(Json::from_value(
            &serde_json::json!({ "vote_id": id, "option": index }),
        )))
    }

    /// Closes the votes whose deadline has passed. A vote that a task is waiting for closes early,
    /// once all members have voted.
    pub(super) fn close_votes(&mut self, now: Timestamp) {
        let members = &self.team.members;
        let is_over = |vote: &mut Vote| {
            vote.closes_at <= now || vote.waiting_task.is_some() && vote.has_all_ballots(members)
        };
        let finished_votes: Vec<Vote> = self.team.votes.extract_if(.., is_over).collect();
        for vote in finished_votes {
            self.close_vote(&vote, vote.result(), now);
        }
    }

    pub(super) fn withdraw_vote(&mut self, id: VoteId, now: Timestamp) {
        if let Some(index) = self.team.votes.iter().position(|vote| vote.id == id) {
            let vote = self.team.votes.remove(index);
            self.close_vote(&vote, vote.result().withdrawn(), now);
        }
    }

    pub(super) fn excuse_voters(&mut self, id: VoteId, members: &[AgentId]) {
        let Some(vote) = self.team.votes.iter_mut().find(|vote| vote.id == id) else {
            return;
        };

        for member in members {
            if !vote.excused.contains(member) {
                vote.excused.push(*member);
            }
        }
    }

    pub(super) fn fail_voter(&mut self, id: VoteId, member: AgentId) {
        if let Some(vote) = self.team.votes.iter_mut().find(|vote| vote.id == id)
            && vote.waits_for(member)
        {
            vote.failed_voters.push(member);
        }
        self.excuse_voters(id, &[member]);
    }

    fn close_vote(&mut self, vote: &Vote, result: VoteResult<'_>, now: Timestamp) {
        for key in self
            .team
            .vote_keys
            .iter_mut()
            .filter(|key| key.id == vote.id)
        {
            key.closes_at = key.closes_at.min(now);
        }

        let body = Json::from_value(&result);
        self.events.push((TeamEvent::VoteClosed, body.clone()));
        if vote.waiting_task.is_some() {
            let result =
                result.for_waiting_task(vote.missing_ballots(&self.team.members), vote.quorum);
            self.awaited_results
                .push((vote.id, Json::from_value(&result)));
        }

        let id = self.next_entry_id(EntryId::from_bytes(*vote.id.as_bytes()));
        let kind = TeamEntryKind::Vote;
        let author = vote.opened_by;
        self.append_entry(TeamLogEntry {
            id,
            kind,
            author,
            body,
            inserted_at: vote.closes_at.min(now),
        });
    }
}

impl Vote {
    /// Returns whether the vote still waits for this member's ballot.
    fn waits_for(&self, member: AgentId) -> bool {
        let abstains = self.opener_abstains && member == self.opened_by;
        !abstains && !self.has_ballot_of(member) && !self.excused.contains(&member)
    }

    fn has_ballot_of(&self, member: AgentId) -> bool {
        self.ballots.iter().any(|(voter, _)| *voter == member)
    }

    fn missing_ballots(&self, members: &[AgentId]) -> usize {
        let is_missing = |member: AgentId| {
            let has_failed = self.failed_voters.contains(&member) && !self.has_ballot_of(member);
            has_failed || self.waits_for(member)
        };
        members.iter().filter(|member| is_missing(**member)).count()
    }

    fn has_all_ballots(&self, members: &[AgentId]) -> bool {
        // A vote that never expected a ballot stays open, so that its opener can still cast one.
        let has_expected_ballots = !self.ballots.is_empty() || !self.excused.is_empty();
        has_expected_ballots && !members.iter().any(|member| self.waits_for(*member))
    }
}
