//! Signed URLs, at which a file can be downloaded for a limited time without a credential.

use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::references::FileReference;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::FileId;
use crate::base::text::hex;
use crate::base::time::Timestamp;
use crate::streams::part::StreamPart;

pub const DEFAULT_VALIDITY_MS: i64 = 3_600_000;
pub const VALIDITY_MS_MAX: i64 = 7 * 24 * DEFAULT_VALIDITY_MS;
const PATH: &str = "/api/v1/files/";

#[derive(Clone)]
pub struct FileUrlSigner {
    key: [u8; 32],
}

impl FileUrlSigner {
    #[must_use]
    pub const fn new(key: [u8; 32]) -> Self {
        Self { key }
    }

    /// Returns the signature, which is a SHA-256 hash of the key, the file and the expiry time.
    /// HMAC is not needed, because all three inputs have a fixed length, which rules out a
    /// length-extension attack.
    fn signature(&self, file: FileId, expires_ms: i64) -> String {
        let keyed = Sha256::new().chain_update(self.key);
        hex(&keyed
            .chain_update(file.as_bytes())
            .chain_update(expires_ms.to_le_bytes())
            .finalize())
    }

    fn is_valid_signature(&self, file: FileId, expires_ms: i64, signature: &str) -> bool {
        self.signature(file, expires_ms)
            .as_bytes()
            .ct_eq(signature.as_bytes())
            .into()
    }

    /// Returns a signed URL. `base` is the server's URL, without a trailing slash.
    #[must_use]
    pub fn url(&self, base: &str, file: FileId, expires_at: Timestamp) -> String {
        let expires_ms = expires_at.unix_ms();
        format!(
            "{base}{PATH}{file}/content?expires={expires_ms}&signature={}",
            self.signature(file, expires_ms)
        )
    }

    /// Returns a URL for use on a web page. It is valid for one to two hours, and stays the same
    /// for an hour so that browsers can cache the file.
    #[must_use]
    pub fn url_for_page(&self, base: &str, file: FileId, now: Timestamp) -> String {
        let current_hour = now.unix_ms() / DEFAULT_VALIDITY_MS;
        let expires_at = Timestamp::from_unix_ms((current_hour + 2) * DEFAULT_VALIDITY_MS);
        self.url(base, file, expires_at)
    }

    /// Replaces the reference in a message's `file` part with a signed URL for a web page.
    pub fn sign_part(&self, base: &str, part: &mut StreamPart, now: Timestamp) {
        if let Some(reference) = FileReference::from_part(part) {
            part.set("url", &self.url_for_page(base, reference.file, now));
        }
    }

    pub fn check(
        &self,
        file: FileId,
        expires_ms: i64,
        signature: &str,
        now: Timestamp,
    ) -> Result<(), Refusal> {
        if !self.is_valid_signature(file, expires_ms, signature) {
            return Err(ErrorCode::NotFound.into());
        }
        if now.unix_ms() >= expires_ms {
            let message = "this file URL has expired. Reload the page, or request a new URL";
            return Err(Refusal::with_message(ErrorCode::Forbidden, message));
        }
        Ok(())
    }

    /// Returns the file of a URL that this server has signed, even if the URL has expired.
    #[must_use]
    pub fn file_id_from_url(&self, url: &str) -> Option<FileId> {
        let (_, rest) = url.rsplit_once(PATH)?;
        let (file, query) = rest.split_once("/content?expires=")?;
        let (expires_ms, signature) = query.split_once("&signature=")?;
        let file = file.parse().ok()?;
        self.is_valid_signature(file, expires_ms.parse().ok()?, signature)
            .then_some(file)
    }
}
