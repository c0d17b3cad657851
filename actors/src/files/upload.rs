//! Writes a file piece by piece. The file's record is stored first, so that a periodic job can find
//! and delete an upload that a killed node left behind.
//!
//! A `ConversationOwner` is an agent, together with the name of an end user (`external_client`) if
//! the agent acts for one.

use bytes::Bytes;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::FileId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::files::file::{StoredFile, stored_name, stored_type};
use muster_protocol::files::pieces::{self, CHECKSUM_BYTES};
use muster_store::types::{DuplicateCriteria, FileSelection, NewPiece};
use muster_store::{StoreError, StoreResult};
use sha2::{Digest, Sha256};

use super::Files;

/// An upload that has written no piece for this long counts as abandoned.
const ABANDONED_AFTER_MS: i64 = 3_600_000;

/// The name, type and size that a sender declares for a file.
pub struct NewFile {
    pub name: String,
    pub media_type: String,
    pub size: Option<u64>,
}

pub(crate) struct FileUpload<'a> {
    files: &'a Files,
    /// The file's record. Its `size` is the number of bytes that have been written so far.
    file: StoredFile,
    unwritten: Vec<u8>,
    hash: Sha256,
}

fn upload_error(error: StoreError) -> Refusal {
    match error {
        StoreError::NotFound => Refusal::with_message(
            ErrorCode::NotFound,
            "the upload was discarded, because it took too long or the file's owner was deleted",
        ),
        other => other.into(),
    }
}

impl Files {
    fn new_record(&self, owner: &ConversationOwner, new_file: &NewFile) -> StoredFile {
        let environment = &self.context.environment;
        let now = environment.now();
        StoredFile {
            id: FileId::new(now, environment.id_entropy()),
            client: owner.client,
            external_client: owner.external_client.clone(),
            name: stored_name(&new_file.name),
            media_type: stored_type(&new_file.media_type),
            size: new_file.size.unwrap_or(0),
            sha256: [0; 32],
            piece_bytes: self.piece_bytes(),
            is_in_bucket: self.bucket.is_some(),
            created_at: now,
        }
    }

    fn abandoned_at(&self) -> Timestamp {
        self.context.environment.now().plus_ms(ABANDONED_AFTER_MS)
    }

    fn unattached_expiry(&self) -> Timestamp {
        self.context.environment.now().plus_ms(
            self.context
                .limits
                .file_unattached_ms
                .try_into()
                .unwrap_or(i64::MAX),
        )
    }

    pub(crate) async fn begin_upload(
        &self,
        owner: &ConversationOwner,
        new_file: &NewFile,
    ) -> StoreResult<FileUpload<'_>> {
        let file = self.new_record(owner, new_file);
        self.context
            .store
            .begin_upload(file.clone(), self.abandoned_at())
            .await?;
        Ok(FileUpload {
            files: self,
            file: StoredFile { size: 0, ..file },
            unwritten: Vec::new(),
            hash: Sha256::new(),
        })
    }

    /// Returns the owner's existing file with this content, if there is one, and extends its
    /// lifetime.
    pub(crate) async fn find_identical(
        &self,
        owner: &ConversationOwner,
        new_file: &NewFile,
        content: &[u8],
        match_by: DuplicateCriteria,
    ) -> StoreResult<Option<StoredFile>> {
        let file = StoredFile {
            sha256: Sha256::digest(content).into(),
            ..self.new_record(owner, new_file)
        };
        self.context
            .store
            .reuse_file(file, match_by, self.unattached_expiry())
            .await
    }
}

impl FileUpload<'_> {
    pub const fn received_bytes(&self) -> u64 {
        self.file.size + self.unwritten.len() as u64
    }

    pub async fn push(&mut self, mut bytes: &[u8]) -> Result<(), Refusal> {
        let piece_bytes = self.file.piece_bytes as usize;
        while !bytes.is_empty() {
            let (fitting, rest) =
                bytes.split_at(bytes.len().min(piece_bytes - self.unwritten.len()));
            self.unwritten
                .reserve_exact(piece_bytes + CHECKSUM_BYTES - self.unwritten.len());
            self.unwritten.extend_from_slice(fitting);
            self.hash.update(fitting);
            bytes = rest;
            if self.unwritten.len() == piece_bytes {
                self.write_piece().await.map_err(upload_error)?;
            }
        }

        Ok(())
    }

    async fn write_piece(&mut self) -> StoreResult<()> {
        let files = self.files;
        let id = self.file.id;
        let number = self.file.piece_count();
        self.file.size = self.received_bytes();
        let stored = Bytes::from(pieces::encode(
            id,
            number,
            std::mem::take(&mut self.unwritten),
        ));

        let piece = NewPiece {
            number,
            end: self.file.size,
            content: None,
        };
        if self.file.is_in_bucket {
            files
                .context
                .store
                .add_piece(id, piece, files.abandoned_at())
                .await?;
            return files.bucket()?.put(id, number, stored).await;
        }

        let _permit = files.piece_writes.acquire().await;
        let piece = NewPiece {
            content: Some(stored),
            ..piece
        };
        files
            .context
            .store
            .add_piece(id, piece, files.abandoned_at())
            .await
    }

    pub async fn finish(&mut self) -> Result<StoredFile, Refusal> {
        if !self.unwritten.is_empty() {
            self.write_piece().await.map_err(upload_error)?;
        }

        let file = StoredFile {
            sha256: std::mem::take(&mut self.hash).finalize().into(),
            ..self.file.clone()
        };
        self.files
            .context
            .store
            .finish_upload(file, self.files.unattached_expiry())
            .await
            .map_err(upload_error)
    }

    /// Deletes what has been written. If the deletion fails, a periodic job deletes the upload
    /// later.
    pub async fn abandon(self) -> StoreResult<()> {
        let store = &self.files.context.store;
        store
            .discard_files(FileSelection::Unfinished(self.file.id))
            .await?;

        // If the database's reply was lost, for example, `finish` may have stored the file even
        // though it reported an error. The file is then complete, so keep it.
        if store.file(self.file.id, None).await?.is_some() {
            return Ok(());
        }

        // An erasure may have deleted the stored record while this upload was still writing to the
        // bucket. So use this upload's own copy of the record to delete the content.
        self.files.delete(std::slice::from_ref(&self.file)).await
    }
}
