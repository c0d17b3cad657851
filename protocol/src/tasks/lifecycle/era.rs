//! What a task knows about a database failover that may have lost commits.
//!
//! An *era* is a stretch of the database's history without a failover. A *witness* is a node or a
//! worker that saw a commit, and can therefore tell whether the commit survived.
//!
//! A failover rewrites no task. Instead, the first transaction that loads an older task notes how
//! it found the task, in an [`EraEntry`]. Witnesses' reports are compared with that note.

use serde::{Deserialize, Serialize};

use crate::base::database_history::{CommitLoss, DatabaseHistory};
use crate::base::time::Timestamp;
use crate::tasks::record::TaskStatus;

/// What the nodes' testimony says about the tasks that no witness has named.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeEvidence {
    /// Some nodes may still testify.
    Awaited,
    /// Every node has survived, so the nodes know all the tasks that have lost a commit.
    Complete,
    /// A node is missing, and no witness has found a loss.
    LossPossible,
    /// A node is missing or has forgotten some of its commits, and a witness has found a loss.
    LossCertain,
}

/// The newest failover that has not been proved lossless.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DoubtfulFailover {
    /// The era that the failover began.
    pub era: u64,
    pub evidence: NodeEvidence,
}

impl DoubtfulFailover {
    #[must_use]
    pub fn find(history: DatabaseHistory) -> Option<Self> {
        let evidence = match history.loss {
            CommitLoss::None if history.last_lossy_era == 0 => return None,
            // A lossless failover says nothing about the commits that an earlier failover lost.
            CommitLoss::None => {
                let evidence = if history.was_last_loss_witnessed {
                    NodeEvidence::Complete
                } else {
                    NodeEvidence::LossPossible
                };
                return Some(Self {
                    era: history.last_lossy_era,
                    evidence,
                });
            }
            CommitLoss::Undecided => NodeEvidence::Awaited,
            CommitLoss::Possible => NodeEvidence::LossPossible,
            CommitLoss::Certain if history.has_all_witnesses => NodeEvidence::Complete,
            CommitLoss::Certain if history.is_awaiting_witnesses => NodeEvidence::Awaited,
            CommitLoss::Certain => NodeEvidence::LossCertain,
        };

        Some(Self {
            era: history.era,
            evidence,
        })
    }

    /// Returns when the failover was noticed.
    #[must_use]
    pub fn noticed_at(self) -> Timestamp {
        Timestamp::from_unix_ms(self.era.cast_signed())
    }

    /// Returns whether the failover can have affected a task that was created at this time. An
    /// era's number exceeds the creation times of the tasks that were open when the era began, so
    /// a node whose clock is ahead cannot hide a task.
    #[must_use]
    pub fn may_affect(self, created_at: Timestamp) -> bool {
        created_at < self.noticed_at()
    }
}

/// How a task was found after a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EraEntry {
    pub era: u64,
    /// The task's `updated_at`. A witness that saw a later version before the failover has seen a
    /// lost commit.
    pub found_version: Timestamp,
    /// The socket of the task's claim.
    pub found_socket: Option<u64>,
    /// Whether the claim from before the failover has been verified, replaced or held.
    pub is_settled: bool,
    /// Whether the claim was settled after the previous failover. That holds again if this era's
    /// failover proves lossless.
    #[serde(default)]
    pub was_settled_before: bool,
    /// Whether the task has skipped attempt numbers and told its readers to start over.
    pub has_restarted: bool,
    /// Whether the task has been held for a restart. Later reports of a loss do not hold it again.
    #[serde(default)]
    pub was_held: bool,
    /// Set if the task keeps its output although nobody could verify its claim.
    pub possible_loss_at: Option<Timestamp>,
}

/// The kind of commit that a task has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostCommit {
    /// Something that another attempt can produce again, such as a claim, a chunk or a step record.
    Work,
    /// Output of a provider that works without asking for a claim.
    UnclaimedOutput,
    /// An answer, an event or a message, whose sender believes that it has arrived.
    Input,
    Cancellation,
    /// Anything or nothing. The task has no claim, and nobody can tell what it has lost.
    Unknown,
}

/// A witness's report about one task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskLoss {
    pub commit: LostCommit,
    /// The attempt to which the commit belonged.
    pub attempt: u32,
    /// The task's `updated_at` after the commit. If this is set, the witness does not know whether
    /// the commit survived, and the version decides.
    pub version: Option<Timestamp>,
}

impl TaskLoss {
    /// Returns whether a task with this status has completed before the report could stop it. Such
    /// a task only gets a `possible_loss_at`.
    #[must_use]
    pub fn is_overtaken_by(self, status: TaskStatus) -> bool {
        let is_irreparable = matches!(
            self.commit,
            LostCommit::Cancellation | LostCommit::UnclaimedOutput
        );
        is_irreparable && status == TaskStatus::Completed
    }
}
