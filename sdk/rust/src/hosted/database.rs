//! An instance's SQLite database. It lives in memory, and Muster stores the pages that change.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use rusqlite::{Connection, MAIN_DB, TransactionState};

use super::frame::OutgoingFrame;
use super::sender::InstanceSender;
use crate::error::{Error, Result};
use crate::limits::check_size;

const PAGE_BYTES: usize = 4_096;

const PAGES_PER_FRAME: usize = 512;

pub struct Database {
    /// A copy of the database file, including every change that has been sent to Muster.
    image: Vec<u8>,
    /// The connection is opened on first use, because most instances do not use SQL.
    connection: Option<Connection>,
}

impl Database {
    pub fn new(pages: BTreeMap<usize, String>) -> Result<Self> {
        let mut image = Vec::with_capacity(pages.len() * PAGE_BYTES);
        for (number, page) in pages {
            BASE64.decode_vec(page, &mut image)?;
            if image.len() != (number + 1) * PAGE_BYTES {
                return Err(Error::new(format_args!(
                    "the stored database is damaged at page {number}"
                )));
            }
        }

        Ok(Self {
            image,
            connection: None,
        })
    }

    fn open(&self, bytes_max: usize) -> Result<Connection> {
        let mut connection = Connection::open_in_memory()?;
        let empty;

        // To find changed pages cheaply, this module reads SQLite's in-memory file without copying
        // it. SQLite allows that only for a database that was loaded with `deserialize`. So for a
        // new database, create an empty file first, and load that.
        let image = if self.image.is_empty() {
            connection.pragma_update(None, "page_size", PAGE_BYTES)?;
            connection.pragma_update(None, "user_version", 0)?;
            empty = connection.serialize(MAIN_DB)?.to_vec();
            &empty
        } else {
            &self.image
        };
        connection.deserialize_read_exact(MAIN_DB, image.as_slice(), image.len(), false)?;
        connection.pragma_update(None, "max_page_count", bytes_max / PAGE_BYTES)?;
        // A deleted row that stays in its page keeps the files that it names. `ON` would also
        // rewrite every freed page.
        connection.pragma_update(None, "secure_delete", "FAST")?;
        Ok(connection)
    }

    pub fn transact<T>(
        &mut self,
        sender: &InstanceSender,
        work: impl FnOnce(&Connection) -> Result<T>,
    ) -> Result<T> {
        sender.link.check_capacity()?;
        let mut connection = self
            .connection
            .take()
            .map_or_else(|| self.open(sender.link.sizes().database_bytes_max), Ok)?;
        // Hold back the messages that `work` sends, so that they reach Muster after the changed
        // pages. Clients then never see a change that is not stored.
        sender.start_buffering();

        let mut only_read = false;
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let changes = connection.total_changes();
            let transaction = connection.transaction()?;
            let result = work(&transaction)?;
            only_read = transaction.transaction_state(Some(MAIN_DB))? == TransactionState::Read
                && transaction.total_changes() == changes;
            transaction.commit()?;
            Ok(result)
        }));

        // Look for changes even after a failure, because `work` may have run its own SQL `COMMIT`.
        let pages = if only_read {
            Ok(Vec::new())
        } else {
            self.changed_pages(&mut connection, sender)
        };

        // If the changes cannot be sent, drop the connection to undo them. The next call reopens
        // `self.image`, which is unchanged.
        self.connection = pages.is_ok().then_some(connection);
        let released = sender.flush_buffered(pages.clone().unwrap_or_default());
        outcome
            .unwrap_or_else(|panic| resume_unwind(panic))
            .and_then(|result| pages.and(released).map(|()| result))
    }

    /// Updates the image, and returns the frames that carry the changed pages to Muster.
    fn changed_pages(
        &mut self,
        connection: &mut Connection,
        sender: &InstanceSender,
    ) -> Result<Vec<Bytes>> {
        if !connection.is_autocommit() {
            return Err(Error::new(
                "the SQLite transaction of this sql() call could not be committed or rolled back, so \
                 its changes were discarded",
            ));
        }

        let file = connection.serialize(MAIN_DB)?;
        check_size(
            "the database",
            file.len(),
            sender.link.sizes().database_bytes_max,
        )?;

        if file.len() % PAGE_BYTES != 0 {
            return Err(Error::new(
                "the page size cannot be changed in an agent's SQLite database",
            ));
        }

        let mut before = self.image.chunks(PAGE_BYTES);
        let changed: Vec<_> = file
            .chunks(PAGE_BYTES)
            .enumerate()
            .filter(|(_, page)| before.next() != Some(page))
            .collect();

        let mut frames = Vec::new();
        let mut groups = changed.chunks(PAGES_PER_FRAME).peekable();
        while let Some(group) = groups.next() {
            let put: BTreeMap<_, _> = group
                .iter()
                .map(|(number, page)| (number, BASE64.encode(page)))
                .collect();
            let frame = OutgoingFrame::new("pages")
                .with("size", file.len() / PAGE_BYTES)
                .with("put", put);
            frames.push(sender.encode(frame.with("more", groups.peek().is_some()))?);
        }

        self.image.resize(file.len(), 0);
        for (number, page) in changed {
            self.image[number * PAGE_BYTES..][..PAGE_BYTES].copy_from_slice(page);
        }
        Ok(frames)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::hosted::frame::IncomingFrame;

    #[test]
    fn only_changed_pages_go_out_and_before_what_the_transaction_sent() {
        let sender = InstanceSender::new(Arc::default(), 1, Arc::new(|_| ()));
        let mut database = Database::new(BTreeMap::new()).unwrap();
        let mut run = |sql| {
            let _ = database.transact(&sender, |db| {
                sender.send(OutgoingFrame::new("send"))?;
                Ok(db.execute_batch(sql)?)
            });
            let frames = sender
                .link
                .next_batch()
                .into_iter()
                .map(|frame| IncomingFrame::read(&frame).unwrap());
            frames
                .map(|frame| format!("{} {:?}", frame.t, frame.put.keys()))
                .collect::<Vec<_>>()
        };

        assert_eq!(
            run("CREATE TABLE a (x); CREATE TABLE b (x)"),
            ["pages [0, 1, 2]", "send []"]
        );
        assert_eq!(run("SELECT * FROM b"), ["send []"]);
        assert_eq!(
            run("INSERT INTO a VALUES (1); INSERT INTO missing VALUES (1)"),
            ["send []"]
        );

        assert_eq!(
            run("PRAGMA max_page_count = 9999; INSERT INTO a VALUES (zeroblob(11000000))"),
            ["send []"]
        );
        assert_eq!(run("INSERT INTO b VALUES (1)"), ["pages [0, 2]", "send []"]);
    }
}
