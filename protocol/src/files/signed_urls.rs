//! Addresses at which a file can be read for a while without a credential.

use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::references::Reference;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::FileId;
use crate::base::text::hex;
use crate::base::time::Timestamp;
use crate::streams::part::Part;

pub const USUAL_MS: i64 = 3_600_000;
pub const LONGEST_MS: i64 = 7 * 24 * USUAL_MS;
const PATH: &str = "/api/v1/files/";

#[derive(Clone)]
pub struct Signer {
    key: [u8; 32],
}

impl Signer {
    #[must_use]
    pub const fn new(key: [u8; 32]) -> Self {
        Self { key }
    }

    /// All three inputs have a fixed length, so a plain hash cannot be extended to another message.
    fn signature(&self, file: FileId, expires_ms: i64) -> String {
        let keyed = Sha256::new().chain_update(self.key);
        hex(&keyed
            .chain_update(file.as_bytes())
            .chain_update(expires_ms.to_le_bytes())
            .finalize())
    }

    fn has_signed(&self, file: FileId, expires_ms: i64, signature: &str) -> bool {
        self.signature(file, expires_ms)
            .as_bytes()
            .ct_eq(signature.as_bytes())
            .into()
    }

    /// `base` is the server's address, without a slash at its end.
    #[must_use]
    pub fn url(&self, base: &str, file: FileId, expires_at: Timestamp) -> String {
        let expires_ms = expires_at.unix_ms();
        format!(
            "{base}{PATH}{file}/content?expires={expires_ms}&signature={}",
            self.signature(file, expires_ms)
        )
    }

    /// An address for a page. It lasts one to two hours, and stays the same for one, so that
    /// browsers can cache the file.
    #[must_use]
    pub fn url_for_page(&self, base: &str, file: FileId, now: Timestamp) -> String {
        self.url(
            base,
            file,
            Timestamp::from_unix_ms((now.unix_ms() / USUAL_MS + 2) * USUAL_MS),
        )
    }

    /// Replaces a `file` part's reference with an address for a page.
    pub fn sign_part(&self, base: &str, part: &mut Part, now: Timestamp) {
        if let Some(reference) = Reference::in_part(part) {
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
        if !self.has_signed(file, expires_ms, signature) {
            return Err(ErrorCode::NotFound.into());
        }
        if now.unix_ms() >= expires_ms {
            let message = "this file URL has expired. Reload the page, or request a new URL";
            return Err(Refusal::saying(ErrorCode::Forbidden, message));
        }
        Ok(())
    }

    /// The file of an address that this server has signed, also if that has expired.
    #[must_use]
    pub fn file_of(&self, url: &str) -> Option<FileId> {
        let (_, rest) = url.rsplit_once(PATH)?;
        let (file, query) = rest.split_once("/content?expires=")?;
        let (expires_ms, signature) = query.split_once("&signature=")?;
        let file = file.parse().ok()?;
        self.has_signed(file, expires_ms.parse().ok()?, signature)
            .then_some(file)
    }
}
