//! Finds out whether a database failover has lost commits of this process. The *witness* remembers
//! the process's newest commits, and the database server that confirmed them (reported them as
//! committed). When a pool reaches another server, those commits are looked for there before any
//! other statement runs. That search is called an *inspection*.
//!
//! A standby or a backup always has all of its primary's commits up to some point. Suppose that
//! commit A was confirmed before commit B began. If B has survived, so has A, so only B is
//! remembered. The remembered commits therefore all overlapped in time, and there are about as many
//! of them as there are connections.
//!
//! A commit is recognised by a row that it has inserted anyway. The alternative would be to compare
//! positions in the write-ahead log. But reading the position would need a further statement after
//! each commit. The position would also include other clients' writes, which even a synchronous
//! standby may lack.

use std::fmt;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use parking_lot::Mutex;

use crate::sql::failure::SqlFailure;

/// An SQL expression that names the current run of the database server. The time is only compared
/// for equality.
pub const SERVER_START_TIME: &str = "extract(epoch FROM pg_postmaster_start_time())::text";

/// Identifies one database on one server, until that server restarts.
#[derive(Debug, PartialEq, Eq)]
pub struct ServerName {
    /// The value of [`SERVER_START_TIME`].
    pub started_at: String,
    pub database_oid: i64,
}

/// A commit of this process, named by a row that the commit has inserted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnCommit {
    /// The number of a row in the table `writes`.
    Ticket(i64),
    /// A row of stream chunks. Any node may delete such a row, so it is weaker evidence.
    JournalRow { journal: i64, number: i64 },
}

/// Looks for this process's commits on a server that the process has not used before. `C` is the
/// type of a connection.
#[async_trait]
pub trait ServerInspector<C>: Send + Sync {
    /// Returns whether the node may rely on what it has committed before.
    async fn inspect(&self, connection: &C, commits: &[OwnCommit]) -> Result<bool, SqlFailure>;
}

/// What the witness knew when a connection was borrowed.
#[derive(Clone, Copy, Debug, Default)]
pub struct WitnessMark {
    inspections: u64,
    confirmed_count: u64,
    /// How often this process has lost commits.
    pub losses: u64,
}

impl WitnessMark {
    /// Returns the mark to use for a commit that may have begun before the connection was borrowed.
    #[must_use]
    pub const fn for_earlier_commit(self) -> Self {
        Self {
            confirmed_count: 0,
            ..self
        }
    }
}

struct ConfirmedCommit {
    commit: OwnCommit,
    /// The commit's place in the order of confirmations, counted from 1.
    rank: u64,
}

#[derive(Default)]
struct WitnessState {
    /// The server that calls may use. It is `None` from the start of an inspection to its success.
    server: Option<Arc<ServerName>>,
    mark: WitnessMark,
    newest_commits: Vec<ConfirmedCommit>,
}

pub struct Witness<C> {
    state: Mutex<WitnessState>,
    inspector: OnceLock<Box<dyn ServerInspector<C>>>,
    /// Locked during an inspection.
    inspecting: tokio::sync::Mutex<()>,
}

impl<C> Default for Witness<C> {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            inspector: OnceLock::new(),
            inspecting: tokio::sync::Mutex::new(()),
        }
    }
}

impl<C> fmt::Debug for Witness<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Witness")
    }
}

impl<C> Witness<C> {
    /// Starts to watch for a change of server. From now on, any server other than `server` is
    /// inspected before it is used.
    pub fn watch(&self, server: ServerName, inspector: Box<dyn ServerInspector<C>>) {
        let mut state = self.state.lock();
        if self.inspector.set(inspector).is_ok() {
            state.server = Some(Arc::new(server));
        }
    }

    pub fn is_watching(&self) -> bool {
        self.inspector.get().is_some()
    }

    pub fn mark(&self) -> WitnessMark {
        self.state.lock().mark
    }

    /// Returns the server that calls may use, unless an inspection has begun since `mark`.
    pub fn server_since(&self, mark: WitnessMark) -> Option<Arc<ServerName>> {
        let state = self.state.lock();
        let is_unchanged =
            state.mark.inspections == mark.inspections && state.mark.losses == mark.losses;
        state.server.clone().filter(|_| is_unchanged)
    }

    /// Remembers a confirmed commit. Fails if an inspection has begun since `mark`, because the
    /// confirmation may then come from a server that has been replaced.
    pub fn record(&self, mark: WitnessMark, commit: OwnCommit) -> Result<(), SqlFailure> {
        let mut state = self.state.lock();
        if state.mark.inspections != mark.inspections {
            return Err(SqlFailure::ServerChanged);
        }

        let is_ticket = |commit: OwnCommit| matches!(commit, OwnCommit::Ticket(_));
        state.newest_commits.retain(|earlier| {
            let is_concurrent = earlier.rank > mark.confirmed_count;
            is_concurrent || (is_ticket(earlier.commit) && !is_ticket(commit))
        });

        state.mark.confirmed_count += 1;
        let rank = state.mark.confirmed_count;
        state.newest_commits.push(ConfirmedCommit { commit, rank });
        Ok(())
    }

    /// Inspects `server` through `connection`, unless another call has just done so.
    /// `retire_connections` must keep the existing connections from being borrowed again.
    pub async fn inspect(
        &self,
        server: ServerName,
        connection: &C,
        retire_connections: impl FnOnce(),
    ) -> Result<(), SqlFailure> {
        let _inspecting = self.inspecting.lock().await;
        let is_inspected = self.state.lock().server.as_deref() == Some(&server);
        let Some(inspector) = self.inspector.get().filter(|_| !is_inspected) else {
            return Ok(());
        };

        let commits = self.begin_inspection(retire_connections);
        let is_intact = inspector.inspect(connection, &commits).await?;

        let mut state = self.state.lock();
        state.server = Some(Arc::new(server));
        if !is_intact {
            state.mark.losses += 1;
            state.newest_commits.clear();
        }
        Ok(())
    }

    fn begin_inspection(&self, retire_connections: impl FnOnce()) -> Vec<OwnCommit> {
        let mut state = self.state.lock();
        retire_connections();
        state.server = None;
        state.mark.inspections += 1;
        let confirmed = state.newest_commits.iter();
        confirmed.map(|confirmed| confirmed.commit).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::OwnCommit::{JournalRow, Ticket};
    use super::*;

    fn remembered(witness: &Witness<()>) -> Vec<OwnCommit> {
        witness.begin_inspection(|| ())
    }

    #[test]
    fn a_commit_replaces_only_those_that_were_confirmed_before_it_began() {
        let witness = Witness::default();
        witness.record(witness.mark(), Ticket(1)).unwrap();
        let both_began = witness.mark();
        witness.record(both_began, Ticket(3)).unwrap();
        witness.record(both_began, Ticket(2)).unwrap();

        assert_eq!(remembered(&witness), [Ticket(3), Ticket(2)]);
    }

    #[test]
    fn a_journal_row_does_not_replace_a_ticket() {
        let witness = Witness::default();
        let row = |number| JournalRow { journal: 7, number };
        for commit in [Ticket(1), row(1), row(2)] {
            witness.record(witness.mark(), commit).unwrap();
        }

        assert_eq!(remembered(&witness), [Ticket(1), row(2)]);
    }

    #[test]
    fn a_confirmation_that_arrives_after_an_inspection_has_begun_does_not_count() {
        let witness = Witness::default();
        let began = witness.mark();
        assert_eq!(remembered(&witness), []);

        let recorded = witness.record(began, Ticket(1));
        assert!(matches!(recorded, Err(SqlFailure::ServerChanged)));
    }
}
