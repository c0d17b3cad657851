//! Stores uploaded files. A file has a row in `files`. Its content is split into numbered pieces,
//! which are either in `file_pieces` or in an object storage bucket. The table `task_files` records
//! which tasks the file is attached to, and `file_holds` records what else needs the file.
//!
//! `files.due_at` is the next time to check whether the file is still needed. Until `kept_until`, a
//! file is retained even if it is not attached to a task.
//!
//! To avoid deadlocks, a transaction locks tasks first, then the file's row, and then rows of
//! `task_files` or `file_holds`.

mod attachments;
pub mod deletion;
pub mod holds;

use bytes::Bytes;
use muster_protocol::base::ids::{AgentId, FileId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::files::file::StoredFile;

use crate::sql::row::damaged_row_error;
use crate::sql::{Dialect, Row, Sql, SqlFailure, transaction, values};
use crate::types::{
    DUE_IMMEDIATELY, DuplicateCriteria, FileAttachment, FileReader, FileSelection, FilesToHold,
    HolderId, NewPiece,
};
use crate::{Store, StoreError, StoreResult};

const COLUMNS: &str = "id, client, external_client, name, media_type, size, sha256, piece_bytes, is_in_bucket, created_at";

fn read_file(row: &mut Row<'_>) -> Result<StoredFile, SqlFailure> {
    Ok(StoredFile {
        id: row.take()?,
        client: row.take()?,
        external_client: row.take()?,
        name: row.take()?,
        media_type: row.take()?,
        size: row.take()?,
        sha256: row
            .cell()?
            .bytes()
            .try_into()
            .map_err(|_| damaged_row_error())?,
        piece_bytes: row.take()?,
        is_in_bucket: row.take()?,
        created_at: row.take()?,
    })
}

async fn insert_upload(
    sql: &Sql<'_>,
    file: &StoredFile,
    due_at: Timestamp,
) -> Result<(), SqlFailure> {
    let insert = format!(
        "INSERT INTO files ({COLUMNS}, due_at, state, is_attached, kept_until)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, 'uploading', false, 0)"
    );
    let row = values![
        file.id,
        file.client,
        file.external_client.as_ref(),
        &file.name,
        &file.media_type,
        file.size,
        &file.sha256,
        file.piece_bytes,
        file.is_in_bucket,
        file.created_at,
        due_at
    ];
    sql.execute(&insert, &row).await.map(drop)
}

async fn add_piece(
    sql: &Sql<'_>,
    file_id: FileId,
    piece: &NewPiece,
    due_at: Timestamp,
) -> Result<(), SqlFailure> {
    let update_size = "UPDATE files SET size = CASE WHEN size < ?2 THEN ?2 ELSE size END, due_at = ?3 WHERE id = ?1 AND state = 'uploading'";
    if sql
        .execute(update_size, &values![file_id, piece.end, due_at])
        .await?
        == 0
    {
        return Err(StoreError::NotFound.into());
    }

    let Some(content) = &piece.content else {
        return Ok(());
    };

    if sql.dialect() == Dialect::Postgres {
        // Make PostgreSQL flush this data as it writes. Otherwise the next checkpoint syncs
        // gigabytes at once, and every commit waits for the disk.
        sql.execute_batch("SET LOCAL backend_flush_after = '256kB'")
            .await?;
    }

    let insert = "INSERT INTO file_pieces (file, number, data) VALUES (?1, ?2, ?3)";
    sql.execute(insert, &values![file_id, piece.number, &content[..]])
        .await
        .map(drop)
}

/// Finds the oldest duplicate of `file` that has the same owner, and retains it until
/// `retain_until`.
async fn reuse_duplicate(
    sql: &Sql<'_>,
    file: &StoredFile,
    sameness: DuplicateCriteria,
    retain_until: Timestamp,
) -> Result<Option<StoredFile>, SqlFailure> {
    let end_user_comparison = if file.external_client.is_some() {
        "= ?2"
    } else {
        "IS NULL AND ?2::text IS NULL"
    };
    let query = format!(
        "SELECT {COLUMNS} FROM files WHERE client = ?1 AND external_client {end_user_comparison} AND sha256 = ?3 AND state = 'ready'
            AND (?4 OR name = ?5 AND media_type = ?6) ORDER BY id LIMIT 1 FOR UPDATE"
    );

    let ignores_name = sameness == DuplicateCriteria::Content;
    let params = values![
        file.client,
        file.external_client.as_ref(),
        &file.sha256,
        ignores_name,
        &file.name,
        &file.media_type
    ];
    let duplicate = sql.optional(&query, &params, read_file).await?;
    if let Some(duplicate) = &duplicate {
        sql.execute(
            "UPDATE files SET kept_until = ?2 WHERE id = ?1",
            &values![duplicate.id, retain_until],
        )
        .await?;
    }

    Ok(duplicate)
}

/// Makes an uploaded file readable. If the owner already has an identical file, discards the upload
/// and returns the existing file.
async fn complete_upload(
    sql: &Sql<'_>,
    file: &StoredFile,
    retain_until: Timestamp,
) -> Result<StoredFile, SqlFailure> {
    let duplicate = reuse_duplicate(
        sql,
        file,
        DuplicateCriteria::ContentNameAndType,
        retain_until,
    )
    .await?;
    if let Some(duplicate) = &duplicate {
        sql.execute(
            "UPDATE files SET is_attached = false WHERE id = ?1",
            &values![duplicate.id],
        )
        .await?;
    }

    let (state, due_at) = if duplicate.is_some() {
        ("discarded", DUE_IMMEDIATELY)
    } else {
        ("ready", retain_until.unix_ms())
    };
    let update = "UPDATE files SET state = ?2, size = ?3, sha256 = ?4, kept_until = ?5, due_at = ?6 WHERE id = ?1 AND state = 'uploading'";
    let params = values![
        file.id,
        state,
        file.size,
        &file.sha256,
        retain_until,
        due_at
    ];
    if sql.execute(update, &params).await? == 0 {
        return Err(StoreError::NotFound.into());
    }

    Ok(duplicate.unwrap_or_else(|| file.clone()))
}

/// Returns a completely uploaded file. If a `reader` is given, the reader must be allowed to read
/// the file.
async fn find_readable_file(
    sql: &Sql<'_>,
    id: FileId,
    reader: Option<&FileReader>,
) -> Result<Option<StoredFile>, SqlFailure> {
    let query = format!("SELECT {COLUMNS} FROM files WHERE id = ?1 AND state = 'ready'");
    let Some(file) = sql.optional(&query, &values![id], read_file).await? else {
        return Ok(None);
    };

    if let Some(reader) = reader
        && !attachments::may_read(sql, &file, reader).await?
    {
        return Ok(None);
    }
    Ok(Some(file))
}

async fn raise_bucket_mark(sql: &Sql<'_>, time: Timestamp) -> Result<Timestamp, SqlFailure> {
    let create =
        "INSERT INTO meta (key, value) VALUES ('bucket_mark', ?1) ON CONFLICT (key) DO NOTHING";
    sql.execute(create, &values![&0_i64.to_be_bytes()]).await?;

    let lock = "SELECT value FROM meta WHERE key = 'bucket_mark' FOR UPDATE";
    let read_time = |row: &mut Row<'_>| {
        let bytes = row.cell()?.bytes().try_into().unwrap_or_default();
        Ok(Timestamp::from_unix_ms(i64::from_be_bytes(bytes)))
    };
    let earlier_time = sql.one(lock, &[], read_time).await?;

    let update = "UPDATE meta SET value = ?1 WHERE key = 'bucket_mark'";
    let latest_ms = time.max(earlier_time).unix_ms();
    sql.execute(update, &values![&latest_ms.to_be_bytes()])
        .await?;
    Ok(earlier_time)
}

impl Store {
    /// Records an upload before any of its content is written. The upload is deleted at `due_at`
    /// unless it makes progress.
    pub async fn begin_upload(&self, file: StoredFile, due_at: Timestamp) -> StoreResult<()> {
        self.write(transaction!(|sql| insert_upload(sql, &file, due_at).await))
            .await
    }

    /// Adds a piece to an upload. Fails with `NotFound` if the upload has been discarded.
    pub async fn add_piece(
        &self,
        file: FileId,
        piece: NewPiece,
        due_at: Timestamp,
    ) -> StoreResult<()> {
        self.write(transaction!(
            |sql| add_piece(sql, file, &piece, due_at).await
        ))
        .await
    }

    /// Makes the file readable. If its owner already has an identical file, the upload is discarded
    /// and the existing file is returned.
    pub async fn finish_upload(
        &self,
        file: StoredFile,
        retain_until: Timestamp,
    ) -> StoreResult<StoredFile> {
        self.write(transaction!(|sql| complete_upload(
            sql,
            &file,
            retain_until
        )
        .await))
            .await
    }

    /// Returns the owner's oldest file that is identical to `file`, and extends that file's
    /// retention to `retain_until`. The file can still be deleted earlier, if it is attached to a
    /// task and that task is deleted.
    pub async fn reuse_file(
        &self,
        file: StoredFile,
        sameness: DuplicateCriteria,
        retain_until: Timestamp,
    ) -> StoreResult<Option<StoredFile>> {
        self.write(transaction!(|sql| reuse_duplicate(
            sql,
            &file,
            sameness,
            retain_until
        )
        .await))
            .await
    }

    /// Returns a completely uploaded file, if the reader may read it. Without a reader, access is
    /// not checked.
    pub async fn file(
        &self,
        id: FileId,
        reader: Option<FileReader>,
    ) -> StoreResult<Option<StoredFile>> {
        self.read(transaction!(|sql| find_readable_file(
            sql,
            id,
            reader.as_ref()
        )
        .await))
            .await
    }

    /// Returns one of the agent's open tasks, if the agent has access to the file as a worker but has
    /// no open task of the file's client. That task's client may have supplied the file's id.
    pub async fn open_task_foreign_to_file(
        &self,
        file: FileId,
        agent: AgentId,
    ) -> StoreResult<Option<TaskId>> {
        self.read(transaction!(|sql| attachments::open_task_foreign_to_file(
            sql, file, agent
        )
        .await))
            .await
    }

    /// Raises the time that this database last wrote into the bucket, and returns the earlier time.
    pub async fn raise_bucket_mark(&self, time: Timestamp) -> StoreResult<Timestamp> {
        self.write(transaction!(|sql| raise_bucket_mark(sql, time).await))
            .await
    }

    pub async fn file_piece(&self, id: FileId, number: u64) -> StoreResult<Option<Bytes>> {
        let query = "SELECT data FROM file_pieces WHERE file = ?1 AND number = ?2";
        let read = |row: &mut Row<'_>| Ok(Bytes::copy_from_slice(row.cell()?.bytes()));
        self.read(transaction!(|sql| sql
            .optional(query, &values![id, number], read)
            .await))
            .await
    }

    /// Attaches files to a task. If the reader may not read one of the files, nothing changes and
    /// that file's id is returned. Fails with `LimitReached` if the task would have too many files.
    pub async fn attach_files(
        &self,
        attachment: FileAttachment,
        reader: FileReader,
    ) -> StoreResult<Option<FileId>> {
        self.write(transaction!(|sql| attachments::attach(
            sql,
            &attachment,
            &reader
        )
        .await))
            .await
    }

    /// Makes each holder hold the files. Until `stored_by`, a holder need not exist.
    pub async fn hold_files(
        &self,
        holders: Vec<HolderId>,
        files: FilesToHold,
        stored_by: Timestamp,
    ) -> StoreResult<()> {
        // A task usually has the files already, so find that out without a write.
        let mut missing = Vec::new();
        for holder in holders {
            let files = files.clone();
            let found = self
                .read(transaction!(|sql| holds::missing(sql, holder, &files).await))
                .await?;
            missing.extend(found);
        }

        let is_task_input = files.is_task_input;
        for batch in missing.chunks(holds::HOLDS_PER_TRANSACTION) {
            let batch = batch.to_vec();
            self.write(transaction!(|sql| holds::insert(
                sql,
                &batch,
                is_task_input,
                stored_by
            )
            .await))
                .await?;
        }
        Ok(())
    }

    /// Lists the files that are attached to a task, oldest first.
    pub async fn files_of_task(&self, task: TaskId) -> StoreResult<Vec<StoredFile>> {
        let query = format!(
            "SELECT {COLUMNS} FROM task_files JOIN files ON id = file WHERE task = ?1 AND state = 'ready' ORDER BY file"
        );
        self.read(transaction!(|sql| sql
            .many(&query, &values![task], read_file)
            .await))
            .await
    }

    /// Returns the kinds of holders that keep the file at `now`.
    pub async fn holder_kinds(&self, file: FileId, now: Timestamp) -> StoreResult<Vec<String>> {
        self.read(transaction!(|sql| holds::holder_kinds(sql, file, now).await))
            .await
    }

    /// Makes files unreadable, and marks them for immediate deletion. Returns their number.
    pub async fn discard_files(&self, selection: FileSelection) -> StoreResult<usize> {
        self.write(transaction!(|sql| deletion::discard(sql, &selection).await))
            .await
    }

    pub async fn due_files(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<FileId>> {
        let query = "SELECT id FROM files WHERE due_at IS NOT NULL AND due_at <= ?1 ORDER BY due_at LIMIT ?2";
        self.read(transaction!(|sql| sql
            .many(query, &values![now, limit], |row| row.take())
            .await))
            .await
    }

    /// Lists the files of these agents that may be ready for deletion. A file is listed if its due
    /// time is `DUE_IMMEDIATELY`, for example because its task was deleted. It is also listed if
    /// its deletion has begun but not finished.
    pub async fn released_files(
        &self,
        clients: Vec<AgentId>,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<FileId>> {
        self.read(transaction!(|sql| deletion::files_awaiting_deletion(
            sql, &clients, now, limit
        )
        .await))
            .await
    }

    /// Checks whether these due files are still needed, and returns the ones that the caller must
    /// delete. If the caller fails to delete a file, the file becomes due again after a minute.
    pub async fn review_files(
        &self,
        ids: Vec<FileId>,
        now: Timestamp,
    ) -> StoreResult<Vec<StoredFile>> {
        self.write(transaction!(|sql| deletion::discard_unneeded(
            sql, &ids, now
        )
        .await))
            .await
    }

    /// Deletes a few pieces of each of these discarded files. When no pieces are left, deletes the
    /// files' records. Returns whether the files are completely gone.
    pub async fn delete_file_rows(&self, ids: Vec<FileId>) -> StoreResult<bool> {
        self.write(transaction!(
            |sql| deletion::delete_next_rows(sql, &ids).await
        ))
        .await
    }
}
