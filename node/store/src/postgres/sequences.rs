//! Keeps PostgreSQL's sequences from issuing a number twice. Logical replication copies rows but
//! not sequences, and a failover that loses commits sets the sequences back.

use crate::StoreError;
use crate::sql::{Sql, SqlFailure, values};

/// How many numbers to skip after a failover. This is more than a standby can plausibly have
/// missed.
const MISSED_NUMBERS_MAX: u64 = 100_000_000;
/// The sequence `writers` has only 34 bits, and issues few numbers, so it skips fewer.
const MISSED_WRITERS_MAX: u64 = 100_000;

const HIGHEST_MESSAGE_SEQ: &str = "SELECT greatest((SELECT max(seq) FROM messages), expired_upto, erased_upto, 0) FROM messages_swept";
/// A writer id holds the sequence's number in bits 20 to 53, and so does a journal's id.
const HIGHEST_WRITER: &str = "SELECT greatest((SELECT max((writer >> 20) & 17179869183) FROM writes),
    (SELECT max(journal) >> 20 FROM stream_journals), (SELECT max(newest_journal) >> 20 FROM streams), 0)";

/// Returns whether the sequences are behind the stored rows, or have never been used.
pub async fn may_be_behind(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    let query = format!(
        "SELECT 1 WHERE ({HIGHEST_MESSAGE_SEQ}) > coalesce(pg_sequence_last_value('message_seqs'), 0)
            OR pg_sequence_last_value('stream_epochs') IS NULL AND EXISTS (SELECT FROM streams WHERE epoch > 1)"
    );
    sql.exists(&query, &[]).await
}

/// Advances each sequence past the numbers in the stored rows. This reads the whole table
/// `streams`.
pub async fn catch_up(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    if !may_advance(sql).await? {
        let problem = "the database's sequences must be advanced after the move, but Muster's role may not \
            change them. Grant the role UPDATE on the sequences `writers`, `stream_epochs` and `message_seqs`";
        return Err(StoreError::Unavailable(problem.into()).into());
    }

    // The sequence must never issue the epoch 1. That epoch is reserved for streams that already
    // have an owner when they are created.
    let highest_epoch = "SELECT greatest(max(epoch), 1) FROM streams";
    for (sequence, highest_stored) in [
        ("message_seqs", HIGHEST_MESSAGE_SEQ),
        ("stream_epochs", highest_epoch),
        ("writers", HIGHEST_WRITER),
    ] {
        let advance = format!(
            "SELECT setval('{sequence}', highest) FROM ({highest_stored}) stored (highest)
            WHERE highest > coalesce(pg_sequence_last_value('{sequence}'), 0)"
        );
        sql.execute(&advance, &[]).await?;
    }
    Ok(())
}

/// Skips the numbers that lost commits may have used. Nodes and clients may still hold them.
pub async fn skip_ahead(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    if !may_advance(sql).await? {
        tracing::warn!(
            "Muster's role may not advance the database's sequences, so numbers can be issued twice after \
             a failover. Grant the role UPDATE on the sequences"
        );
        return Ok(());
    }

    let skip = "SELECT setval('message_seqs', nextval('message_seqs') + ?1),
        setval('stream_epochs', nextval('stream_epochs') + ?1), setval('writers', nextval('writers') + ?2)";
    sql.execute(skip, &values![MISSED_NUMBERS_MAX, MISSED_WRITERS_MAX])
        .await
        .map(drop)
}

async fn may_advance(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    let query = "SELECT 1 WHERE has_sequence_privilege('message_seqs', 'UPDATE')
        AND has_sequence_privilege('stream_epochs', 'UPDATE') AND has_sequence_privilege('writers', 'UPDATE')";
    sql.exists(query, &[]).await
}
