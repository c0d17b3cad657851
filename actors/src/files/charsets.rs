//! States the charsets of text files, so that a library need not detect them. A charset is derived
//! from the file's content when somebody asks for it, and is not stored.

use muster_protocol::base::charset;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::conversations::attachments::{has_files, state_charsets};
use muster_protocol::conversations::view::TurnView;
use muster_protocol::files::file::StoredFile;
use muster_protocol::files::text::joined_types;

use super::Files;

/// How much of a file's ASCII beginning is kept. Two bytes show that the file has no byte order
/// mark, and keep the code units of UTF-16 aligned.
const KEPT_ASCII_BYTES: usize = 2;

impl Files {
    /// Returns the charset of a stored file, as [`charset::stated`] defines it. `part_type` is the
    /// media type of the part that refers to the file.
    pub async fn charset(
        &self,
        file: &StoredFile,
        part_type: &str,
    ) -> Result<Option<String>, Refusal> {
        let mut sample = Vec::new();
        let mut number = 0;
        while number < file.piece_count() && !charset::is_decisive(&sample) {
            if sample.is_ascii() {
                sample.truncate(KEPT_ASCII_BYTES);
            }
            sample.extend_from_slice(&self.read_piece(file, number).await?);
            number += 1;
        }

        let declared_types = joined_types(part_type, &file.media_type);
        let is_complete = number == file.piece_count();
        Ok(charset::stated(&sample, Some(&declared_types), is_complete))
    }

    /// States the charsets of the turns' inline files. That runs on a blocking thread, because a
    /// page of turns can have thousands of files.
    pub async fn with_charsets(&self, mut turns: Vec<TurnView>) -> Result<Vec<TurnView>, Refusal> {
        if !turns.iter().any(has_files) {
            return Ok(turns);
        }

        let work = move || {
            turns.iter_mut().for_each(state_charsets);
            turns
        };
        tokio::task::spawn_blocking(work)
            .await
            .map_err(|_| ErrorCode::Internal.into())
    }
}
