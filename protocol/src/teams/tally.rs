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
}

impl VoteResult<'_> {
    pub(super) fn with_missing_ballots(self, missing_ballots: usize) -> Self {
        Self {
            missing_ballots,
            ..self
        }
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
        }
    }
}
