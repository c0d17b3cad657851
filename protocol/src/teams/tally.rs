//! The API view of a team's vote, and the counting of its ballots.

use serde::Serialize;

use super::Vote;
use crate::base::ids::{AgentId, VoteId};
use crate::base::json::is_default;
use crate::base::time::Timestamp;

#[derive(Serialize)]
pub(super) struct VoteView<'a> {
    vote_id: VoteId,
    question: &'a str,
    options: &'a [String],
    opened_by: AgentId,
    opened_at: Timestamp,
    closes_at: Timestamp,
    ballots: usize,
}

#[derive(Serialize)]
pub(super) struct VoteResult<'a> {
    #[serde(flatten)]
    vote: VoteView<'a>,
    tally: Vec<OptionTally<'a>>,
    /// The option with the most votes; `None` on a tie.
    winner: Option<&'a str>,
    /// Whether the vote was closed early because the task that was waiting for the result has
    /// ended.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    withdrawn: bool,
    /// How many members had neither voted nor abstained when the vote closed. Only the task that
    /// waits for the result gets this field.
    #[serde(skip_serializing_if = "is_default")]
    missing_ballots: usize,
    /// Says why the waiting task gets no winner, if the missing ballots could have changed the
    /// result. The libraries raise this text as an error.
    #[serde(skip_serializing_if = "Option::is_none")]
    incomplete: Option<String>,
}

impl VoteResult<'_> {
    pub(super) fn for_waiting_task(mut self, missing_ballots: usize, quorum: usize) -> Self {
        self.missing_ballots = missing_ballots;
        let is_certain = missing_ballots == 0 || missing_ballots < self.lead();
        if self.withdrawn || is_certain || self.vote.ballots >= quorum {
            return self;
        }

        let counts: Vec<String> = self
            .tally
            .iter()
            .map(|count| format!("'{}': {}", count.option, count.votes))
            .collect();
        self.winner = None;
        self.incomplete = Some(format!(
            "the vote has no result, because {missing_ballots} of the team's members did not vote, and \
             could have changed the outcome ({}). Check the members' vote handlers, lengthen the timeout or \
             pass `quorum`. To vote again, retry the task from the vote's step",
            counts.join(", ")
        ));
        self
    }

    /// Returns by how many ballots the first option leads the second.
    fn lead(&self) -> usize {
        let mut counts: Vec<usize> = self.tally.iter().map(|option| option.votes).collect();
        counts.sort_unstable();
        let first = counts.pop().unwrap_or(0);
        first - counts.pop().unwrap_or(0)
    }

    pub(super) fn withdrawn(self) -> Self {
        Self {
            winner: None,
            withdrawn: true,
            ..self
        }
    }
}

#[derive(Serialize)]
struct OptionTally<'a> {
    option: &'a str,
    votes: usize,
}

impl Vote {
    pub(super) fn view(&self) -> VoteView<'_> {
        VoteView {
            vote_id: self.id,
            question: &self.question,
            options: &self.options,
            opened_by: self.opened_by,
            opened_at: self.opened_at,
            closes_at: self.closes_at,
            ballots: self.ballots.len(),
        }
    }

    pub(super) fn result(&self) -> VoteResult<'_> {
        let count_votes = |index| {
            self.ballots
                .iter()
                .filter(|(_, chosen)| *chosen == index)
                .count()
        };

        let tally: Vec<OptionTally<'_>> = self
            .options
            .iter()
            .enumerate()
            .map(|(index, option)| OptionTally {
                option,
                votes: count_votes(index),
            })
            .collect();
        let max_votes = tally.iter().map(|option| option.votes).max().unwrap_or(0);
        let mut leading_options = tally
            .iter()
            .filter(|option| option.votes == max_votes && max_votes > 0);
        let winner = match (leading_options.next(), leading_options.next()) {
            (Some(option), None) => Some(option.option),
            _ => None,
        };

        VoteResult {
            vote: self.view(),
            tally,
            winner,
            withdrawn: false,
            missing_ballots: 0,
            incomplete: None,
        }
    }
}
