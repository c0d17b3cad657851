//! Writes a file piece by piece. Its record comes first, so whatever a killed node leaves behind
//! falls due.

use bytes::Bytes;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::FileId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::files::file::{StoredFile, stored_name, stored_type};
use muster_protocol::files::pieces::{self, CHECKSUM_BYTES};
use sha2::{Digest, Sha256};

use super::Files;
use crate::ports::store::files::{FileSelection, NewPiece, Sameness};
use crate::ports::store::{StoreError, StoreResult};

/// An upload that writes no piece for so long has lost its node.
const ABANDONED_AFTER_MS: i64 = 3_600_000;

/// What a sender says of a file.
pub struct NewFile {
    pub name: String,
    pub media_type: String,
    pub size: Option<u64>,
}

pub(crate) struct Upload<'a> {
    files: &'a Files,
    /// Its size is what has been written.
    file: StoredFile,
    unwritten: Vec<u8>,
    hash: Sha256,
}

fn unless_discarded(error: StoreError) -> Refusal {
    match error {
        StoreError::NotFound => Refusal::saying(
            ErrorCode::NotFound,
            "the upload was discarded, because it took too long or the file's owner was deleted",
        ),
        other => other.into(),
    }
}

impl Files {
    fn record(&self, owner: &ConversationOwner, new: &NewFile) -> StoredFile {
        let environment = &self.context.environment;
        let now = environment.now();
        StoredFile {
            id: FileId::new(now, environment.id_entropy()),
            client: owner.client,
            external_client: owner.external_client.clone(),
            name: stored_name(&new.name),
            media_type: stored_type(&new.media_type),
            size: new.size.unwrap_or(0),
            sha256: [0; 32],
            piece_bytes: self.piece_bytes(),
            is_in_bucket: self.bucket.is_some(),
            created_at: now,
        }
    }

    fn abandoned_at(&self) -> Timestamp {
        self.context.environment.now().plus_ms(ABANDONED_AFTER_MS)
    }

    fn kept_until(&self) -> Timestamp {
        self.context.environment.now().plus_ms(
            self.context
                .limits
                .file_unattached_ms
                .try_into()
                .unwrap_or(i64::MAX),
        )
    }

    pub(crate) async fn begin(
        &self,
        owner: &ConversationOwner,
        new: &NewFile,
    ) -> StoreResult<Upload<'_>> {
        let file = self.record(owner, new);
        self.context
            .store
            .begin_upload(file.clone(), self.abandoned_at())
            .await?;
        Ok(Upload {
            files: self,
            file: StoredFile { size: 0, ..file },
            unwritten: Vec::new(),
            hash: Sha256::new(),
        })
    }

    /// The owner's file with this content, if there is one.
    pub(crate) async fn reuse(
        &self,
        owner: &ConversationOwner,
        new: &NewFile,
        content: &[u8],
        sameness: Sameness,
    ) -> StoreResult<Option<StoredFile>> {
        let file = StoredFile {
            sha256: Sha256::digest(content).into(),
            ..self.record(owner, new)
        };
        self.context
            .store
            .reuse_file(file, sameness, self.kept_until())
            .await
    }
}

impl Upload<'_> {
    pub const fn received(&self) -> u64 {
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
                self.write_piece().await.map_err(unless_discarded)?;
            }
        }

        Ok(())
    }

    async fn write_piece(&mut self) -> StoreResult<()> {
        let files = self.files;
        let id = self.file.id;
        let number = self.file.piece_count();
        self.file.size = self.received();
        let stored = Bytes::from(pieces::encode(
            id,
            number,
            std::mem::take(&mut self.unwritten),
        ));

        let piece = NewPiece {
            number,
            end: self.file.size,
            stored: None,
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
        files
            .context
            .store
            .add_piece(
                id,
                NewPiece {
                    stored: Some(stored),
                    ..piece
                },
                files.abandoned_at(),
            )
            .await
    }

    pub async fn finish(&mut self) -> Result<StoredFile, Refusal> {
        if !self.unwritten.is_empty() {
            self.write_piece().await.map_err(unless_discarded)?;
        }

        let file = StoredFile {
            sha256: std::mem::take(&mut self.hash).finalize().into(),
            ..self.file.clone()
        };
        self.files
            .context
            .store
            .finish_upload(file, self.files.kept_until())
            .await
            .map_err(unless_discarded)
    }

    /// Deletes what was written. If that fails too, the upload falls due later.
    pub async fn abandon(self) -> StoreResult<()> {
        let store = &self.files.context.store;
        store
            .discard_files(FileSelection::Unfinished(self.file.id))
            .await?;
        // The commit that has finished the upload may only have lost its reply.
        if store.file(self.file.id, None).await?.is_some() {
            return Ok(());
        }
        // An erasure may have deleted the record while this upload was writing to the bucket.
        self.files.delete(std::slice::from_ref(&self.file)).await
    }
}
