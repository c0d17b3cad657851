//! Implements `Context::sql`, with which a hosted agent runs an SQL transaction.
//!
//! Each instance of an agent has its own SQLite database.

use rusqlite::Connection;

use super::agent::{Agent, Context};
use crate::error::{Error, Result};

impl<A: Agent> Context<A> {
    /// Runs a transaction in the instance's database.
    ///
    /// The transaction is committed if the closure returns `Ok`, and rolled back if the closure
    /// fails or panics. Messages that the instance sends during or after the transaction are
    /// delayed until the change is stored.
    ///
    /// ```
    /// # fn add<A: muster_agents::Agent>(context: &muster_agents::Context<A>) -> muster_agents::Result<i64> {
    /// context.sql(|db| {
    ///     db.execute("INSERT INTO notes (text) VALUES (?1)", ["hello"])?;
    ///     Ok(db.last_insert_rowid())
    /// })
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the closure or the commit fails, the database is full, or the instance has stopped.
    /// Nested calls also fail.
    pub fn sql<T>(&self, work: impl FnOnce(&Connection) -> Result<T>) -> Result<T> {
        let writing = self.shared.writing.lock();
        let mut database = writing
            .database
            .try_borrow_mut()
            .map_err(|_| Error::new("calls to sql() cannot be nested"))?;
        database.transact(self.sender(), work)
    }
}
