//! The warning `vote_incomplete`, for a task whose vote is decided without some members' ballots.

use serde::Deserialize;

use crate::base::ids::{AgentId, VoteId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::record::warnings::TaskWarning;

const CODE: &str = "vote_incomplete";

/// The part of a vote's result that shows how close the vote was.
#[derive(Deserialize)]
struct ClosedVote {
    vote_id: VoteId,
    tally: Vec<OptionCount>,
    #[serde(default)]
    missing_ballots: usize,
    #[serde(default)]
    withdrawn: bool,
}

#[derive(Deserialize)]
struct OptionCount {
    votes: usize,
}

impl ClosedVote {
    /// Returns by how many ballots the first option leads the second.
    fn lead(&self) -> usize {
        let mut counts: Vec<usize> = self.tally.iter().map(|option| option.votes).collect();
        counts.sort_unstable();
        let first = counts.pop().unwrap_or(0);
        first - counts.pop().unwrap_or(0)
    }
}

/// Returns the warning for a vote that goes on without a member whose vote handler has failed.
#[must_use]
pub fn for_failed_handler(vote: VoteId, member: AgentId, now: Timestamp) -> TaskWarning {
    let message = format!(
        "The vote {vote} does not wait for the ballot of the member {member}, because that member's vote \
         handler has failed."
    );
    let remedy = "Fix the handler, and vote again if that ballot matters. To abstain on purpose, a handler \
        returns no option.";
    TaskWarning::from_server(CODE, message, remedy, now)
}

/// Returns the warning for a vote that has timed out, if the missing ballots could have changed its
/// winner. `result` is what the waiting task receives.
#[must_use]
pub fn for_timeout(result: &Json, now: Timestamp) -> Option<TaskWarning> {
    let vote: ClosedVote = result.parse().ok()?;
    if vote.withdrawn || vote.missing_ballots == 0 || vote.missing_ballots < vote.lead() {
        return None;
    }

    let message = format!(
        "The vote {} timed out before {} of the team's members had voted. The missing ballots could have \
         changed the winner.",
        vote.vote_id, vote.missing_ballots
    );
    let remedy = "Check that each member has a running worker with a vote handler, or give the vote a longer \
        timeout.";
    Some(TaskWarning::from_server(CODE, message, remedy, now))
}
