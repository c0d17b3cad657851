//! What the nodes know about the history of their shared database: whether it has failed over, and
//! whether commits were lost.
//!
//! An *era* is a stretch of that history without a failover or a restore. The first node that finds
//! such a change begins a new era, and lists the nodes that were writing before it. Each of those
//! nodes is a *witness*: it looks for its own last commits, and *testifies* whether they survived.
//! Nothing was lost only if every witness says so. A witness that stays silent proves nothing, so
//! the loss then counts as possible.
//!
//! All times here come from the database's clock. They limit how long the nodes wait and warn, and
//! never decide whether a commit survived.

use serde::{Deserialize, Serialize};

/// How long the nodes wait for the witnesses before they report a possible loss.
const TESTIMONY_WAIT_MS: u64 = 15_000;
/// How long a loss keeps its alert active.
const REPORT_DURATION_MS: u64 = 3_600_000;

/// Whether commits were lost at the start of an era.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CommitLoss {
    /// Every witness has found its commits, or the open tasks were reset after a restore.
    #[default]
    None,
    /// Some witnesses may still testify.
    Undecided,
    /// A witness is missing, or could not tell.
    Possible,
    Certain,
}

impl CommitLoss {
    #[must_use]
    pub fn is_excluded(self) -> bool {
        self == Self::None
    }
}

/// The part of the history on which a node's services act.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatabaseHistory {
    /// The number of the current era. It is 0 until the first change. After that, it is at least
    /// the Unix time in milliseconds at which the era began, and is never used again.
    pub era: u64,
    /// Whether commits were lost at the start of the current era.
    pub loss: CommitLoss,
    /// Whether every node that was writing before the current era has testified, and still knows
    /// which tasks its lost commits belonged to.
    pub has_all_witnesses: bool,
    /// Whether the nodes are still waiting for a witness. They also wait after a certain loss.
    pub is_awaiting_witnesses: bool,
    /// The newest era that began with a possible or certain loss, or 0 if there is none.
    pub last_lossy_era: u64,
    /// Whether that era is over, and its loss was certain and had all witnesses.
    pub was_last_loss_witnessed: bool,
}

impl DatabaseHistory {
    /// Returns whether the wait for witnesses is over.
    #[must_use]
    pub const fn is_decided(self) -> bool {
        !self.is_awaiting_witnesses
    }
}

/// What a node has found when it looked for its own last commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Testimony {
    Survived,
    Lost,
    /// The rows that would tell have been deleted.
    Unknown,
    /// The node has committed nothing that it could look for.
    NothingSeen,
}

/// The newest possible or certain loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossReport {
    pub era: u64,
    pub loss: CommitLoss,
    reported_at_ms: u64,
}

/// The state that the nodes share through the database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HistoryRecord {
    era: u64,
    began_at_ms: u64,
    loss: CommitLoss,
    /// The witnesses that have not testified yet.
    awaited_witnesses: Vec<u64>,
    /// Whether the time for testimony is still running.
    is_waiting: bool,
    /// Whether a node that saw the previous era has testified.
    has_testimony: bool,
    /// Whether a witness has lost more changes to tasks than it remembers.
    has_forgetful_witness: bool,
    /// The newest past era whose loss was certain and had all witnesses.
    witnessed_era: Option<u64>,
    last_report: Option<LossReport>,
    /// The newest loss that only a worker or a stream has seen.
    outside_report: Option<LossReport>,
}

impl HistoryRecord {
    #[must_use]
    pub fn history(&self) -> DatabaseHistory {
        DatabaseHistory {
            era: self.era,
            loss: self.loss,
            has_all_witnesses: self.has_testimony
                && self.awaited_witnesses.is_empty()
                && !self.has_forgetful_witness,
            is_awaiting_witnesses: self.is_waiting && !self.awaited_witnesses.is_empty(),
            last_lossy_era: self.last_report.map_or(0, |report| report.era),
            was_last_loss_witnessed: self
                .last_report
                .is_some_and(|report| Some(report.era) == self.witnessed_era),
        }
    }

    /// Returns the loss about which the operator must currently be alerted.
    #[must_use]
    pub fn recent_report(&self, now_ms: u64) -> Option<LossReport> {
        [self.outside_report, self.last_report]
            .into_iter()
            .flatten()
            .filter(|report| now_ms.saturating_sub(report.reported_at_ms) < REPORT_DURATION_MS)
            .max_by_key(|report| (report.era, report.loss))
    }

    #[must_use]
    pub const fn has_testimony(&self) -> bool {
        self.has_testimony
    }

    /// Begins a new era, whose number is higher than `floor`. The floor must cover the newest era
    /// that the calling node has seen, which may be among the lost commits. It must also cover the
    /// creation times of the open tasks, which come from other clocks than `now_ms`.
    pub fn begin_era(&mut self, mut witnesses: Vec<u64>, floor: u64, now_ms: u64) {
        if self.loss == CommitLoss::Undecided {
            witnesses.append(&mut self.awaited_witnesses);
        }
        witnesses.sort_unstable();
        witnesses.dedup();

        if self.loss == CommitLoss::Certain && self.history().has_all_witnesses {
            self.witnessed_era = Some(self.era);
        }

        self.era = now_ms.max(self.era.max(floor) + 1);
        self.began_at_ms = now_ms;
        self.loss = CommitLoss::Undecided;
        self.awaited_witnesses = witnesses;
        self.is_waiting = true;
        self.has_testimony = false;
        self.has_forgetful_witness = false;
    }

    /// Records that a witness cannot name all the tasks that its lost commits have changed. Those
    /// tasks are then judged as if the witness had not survived.
    pub const fn add_forgetful_witness(&mut self) {
        self.has_forgetful_witness = true;
    }

    pub fn testify(&mut self, witness: u64, testimony: Testimony, now_ms: u64) {
        self.awaited_witnesses.retain(|awaited| *awaited != witness);
        self.has_testimony |= testimony != Testimony::NothingSeen;
        match testimony {
            Testimony::Lost => self.report(CommitLoss::Certain, now_ms),
            Testimony::Unknown => self.report(CommitLoss::Possible, now_ms),
            Testimony::Survived | Testimony::NothingSeen => {}
        }
    }

    /// Records that a worker or a stream has seen a commit that the database lacks. Returns whether
    /// the evidence counts. It counts only soon after a change, because a client could otherwise
    /// raise the operator's alert at will. A worker can lie, so the evidence only raises the alert,
    /// and never changes [`Self::history`], on which other tenants' tasks depend.
    pub fn accept_outside_evidence(&mut self, now_ms: u64) -> bool {
        let is_plausible =
            self.era != 0 && now_ms.saturating_sub(self.began_at_ms) < REPORT_DURATION_MS;
        let is_reported = self
            .outside_report
            .is_some_and(|report| report.era == self.era);
        if is_plausible && !is_reported {
            self.outside_report = Some(LossReport {
                era: self.era,
                loss: CommitLoss::Certain,
                reported_at_ms: now_ms,
            });
        }
        is_plausible
    }

    /// Ends the wait for witnesses without a report, because the change was deliberate.
    pub fn excuse_change(&mut self) {
        if self.loss == CommitLoss::Undecided {
            self.loss = CommitLoss::None;
            self.is_waiting = false;
        }
    }

    /// Draws the conclusion once all witnesses have testified, or have had enough time.
    pub fn conclude(&mut self, now_ms: u64) {
        // The absolute difference also ends the wait if the clock is set back.
        let is_overdue = now_ms.abs_diff(self.began_at_ms) >= TESTIMONY_WAIT_MS;
        let is_due = is_overdue || self.awaited_witnesses.is_empty();
        if !self.is_waiting || !is_due {
            return;
        }

        self.is_waiting = false;
        if self.loss == CommitLoss::Undecided && self.history().has_all_witnesses {
            self.loss = CommitLoss::None;
        } else {
            self.report(CommitLoss::Possible, now_ms);
        }
    }

    fn report(&mut self, loss: CommitLoss, now_ms: u64) {
        if loss > self.loss {
            self.loss = loss;
            self.last_report = Some(LossReport {
                era: self.era,
                loss,
                reported_at_ms: now_ms,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn after_failover(witnesses: &[u64]) -> HistoryRecord {
        let mut record = HistoryRecord::default();
        record.begin_era(witnesses.to_vec(), 0, NOW_MS);
        record
    }

    fn loss_after(record: &mut HistoryRecord, witness: u64, testimony: Testimony) -> CommitLoss {
        record.testify(witness, testimony, NOW_MS);
        record.conclude(NOW_MS);
        record.history().loss
    }

    #[test]
    fn a_loss_is_excluded_only_by_all_witnesses() {
        let mut record = after_failover(&[1, 2]);
        let first = loss_after(&mut record, 1, Testimony::Survived);
        assert_eq!(first, CommitLoss::Undecided);

        let second = loss_after(&mut record, 2, Testimony::Survived);
        assert_eq!(second, CommitLoss::None);
        assert!(record.history().has_all_witnesses);
        assert_eq!(record.recent_report(NOW_MS), None);
    }

    #[test]
    fn one_witness_proves_a_loss_whatever_the_others_say() {
        let mut record = after_failover(&[1, 2, 3]);
        for (witness, testimony) in [
            (1, Testimony::Lost),
            (2, Testimony::Unknown),
            (3, Testimony::Survived),
        ] {
            let loss = loss_after(&mut record, witness, testimony);
            assert_eq!(loss, CommitLoss::Certain);
            assert_eq!(record.history().is_decided(), witness == 3);
        }
    }

    #[test]
    fn a_silent_witness_makes_a_loss_possible_and_a_late_one_can_prove_it() {
        let mut record = after_failover(&[1, 2]);
        record.testify(1, Testimony::Survived, NOW_MS);
        record.conclude(NOW_MS + TESTIMONY_WAIT_MS);
        assert_eq!(record.history().loss, CommitLoss::Possible);

        let late = loss_after(&mut record, 2, Testimony::Lost);
        assert_eq!(late, CommitLoss::Certain);
    }

    #[test]
    fn a_forgetful_witness_counts_as_missing_until_the_next_era() {
        let mut record = after_failover(&[1]);
        record.add_forgetful_witness();
        loss_after(&mut record, 1, Testimony::Lost);
        assert!(record.history().is_decided() && !record.history().has_all_witnesses);

        record.begin_era(vec![1], NOW_MS, NOW_MS);
        let loss = loss_after(&mut record, 1, Testimony::Survived);
        assert_eq!(loss, CommitLoss::None);
    }

    #[test]
    fn a_node_that_saw_nothing_cannot_exclude_a_loss() {
        let mut record = after_failover(&[1]);
        let loss = loss_after(&mut record, 1, Testimony::NothingSeen);
        assert_eq!(loss, CommitLoss::Possible);
    }

    #[test]
    fn a_second_failover_still_waits_for_the_witnesses_of_the_first() {
        let mut record = after_failover(&[1, 2]);
        record.begin_era(vec![1], NOW_MS, NOW_MS);
        let loss = loss_after(&mut record, 1, Testimony::Survived);
        assert_eq!(loss, CommitLoss::Undecided);
    }

    #[test]
    fn an_era_is_not_reused_if_its_record_was_lost_and_the_clock_is_behind() {
        let mut record = HistoryRecord::default();
        record.begin_era(Vec::new(), NOW_MS, NOW_MS - 60_000);
        assert!(record.history().era > NOW_MS);
    }

    #[test]
    fn a_report_outlasts_a_lossless_failover_and_then_expires() {
        let mut record = after_failover(&[1]);
        record.testify(1, Testimony::Lost, NOW_MS);
        record.begin_era(vec![1], NOW_MS, NOW_MS + 1_000);
        let loss = loss_after(&mut record, 1, Testimony::Survived);

        assert_eq!(loss, CommitLoss::None);
        assert_eq!(record.history().last_lossy_era, NOW_MS);
        assert!(record.history().was_last_loss_witnessed);
        assert!(record.recent_report(NOW_MS + 2_000).is_some());
        assert_eq!(record.recent_report(NOW_MS + REPORT_DURATION_MS), None);
    }

    #[test]
    fn outside_evidence_counts_only_soon_after_a_change() {
        assert!(!HistoryRecord::default().accept_outside_evidence(NOW_MS));

        let mut record = after_failover(&[1]);
        assert!(!record.accept_outside_evidence(NOW_MS + REPORT_DURATION_MS));
        assert!(record.accept_outside_evidence(NOW_MS + 1_000));
        let report = record.recent_report(NOW_MS + 1_000).unwrap();
        assert_eq!(report.loss, CommitLoss::Certain);
        assert_eq!(record.history(), after_failover(&[1]).history());
    }
}
