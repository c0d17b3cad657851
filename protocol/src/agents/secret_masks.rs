//! Masks Muster's own secrets in text.
//!
//! The store keeps only hashes of credentials, but applications put secrets into their data. For
//! example, a handler saves its callback URL in a step record, and anybody who has that URL can
//! send events to the task.

use super::account::BASE62_DIGITS;

/// The prefixes of the secrets that have exactly [`BASE62_DIGITS`] digits. They are short enough to
/// be the end of an ordinary word, so the length has to match too.
const SHORT_PREFIXES: [&str; 6] = ["ap_", "as_", "cb_", "op_", "sf_", "st_"];
/// The prefixes of the secrets of app keys and webhooks, which have more digits.
const LONG_PREFIXES: [&str; 3] = ["sk_secret_", "sk_live_", "whsec_"];
const SIGNATURE_PARAMETER: &[u8] = b"signature=";
const SIGNATURE_DIGITS_MIN: usize = 20;

/// Overwrites the digits of each secret with asterisks. The text keeps its length, and valid JSON
/// or HTML stays valid.
pub fn mask_secrets(text: &mut [u8]) {
    mask_prefixed_secrets(text);
    mask_url_signatures(text);
}

/// Masks the signatures of signed file URLs, which work without any credential.
fn mask_url_signatures(text: &mut [u8]) {
    let mut position = 0;
    while let Some(offset) = memchr::memmem::find(&text[position..], SIGNATURE_PARAMETER) {
        position += offset + SIGNATURE_PARAMETER.len();
        let after = &mut text[position..];
        let digit_count = after
            .iter()
            .take_while(|&&byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
            .count();
        if digit_count >= SIGNATURE_DIGITS_MIN {
            after[..digit_count].fill(b'*');
        }
    }
}

fn mask_prefixed_secrets(text: &mut [u8]) {
    let mut position = 0;
    while let Some(offset) = memchr::memchr(b'_', &text[position..]) {
        position += offset + 1;
        let (before, after) = text.split_at_mut(position);
        let digit_count = after
            .iter()
            .take_while(|byte| byte.is_ascii_alphanumeric())
            .count();

        let has_prefix = |prefix: &&str| before.ends_with(prefix.as_bytes());
        let is_short_secret = digit_count == BASE62_DIGITS && SHORT_PREFIXES.iter().any(has_prefix);
        let is_long_secret = digit_count >= BASE62_DIGITS && LONG_PREFIXES.iter().any(has_prefix);
        if is_short_secret || is_long_secret {
            after[..digit_count].fill(b'*');
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agents::account::{CredentialKind, Secret};

    fn masked(text: &str) -> String {
        let mut bytes = text.as_bytes().to_vec();
        mask_secrets(&mut bytes);
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn every_generated_secret_is_masked() {
        let secrets = [
            Secret::generate(CredentialKind::AgentKey, [7; 32]),
            Secret::generate(CredentialKind::Session, [7; 32]),
            Secret::generate_operator([7; 32]),
            Secret::generate_staff([7; 32]),
            Secret::generate_ticket([7; 32]),
            Secret::generate_callback([7; 32]),
        ];

        for secret in secrets {
            let secret = secret.reveal();
            let mask = format!("{}{}", &secret[..3], "*".repeat(BASE62_DIGITS));
            assert_eq!(
                masked(&format!("é %2F{secret}\\n{secret}")),
                format!("é %2F{mask}\\n{mask}")
            );
        }
    }

    #[test]
    fn a_signed_url_loses_its_signature() {
        let url =
            |signature: &str| format!("\"/content?expires=1&signature={}\"", signature.repeat(32));
        assert_eq!(masked(&url("a")), url("*"));
    }

    #[test]
    fn other_text_is_unchanged() {
        let text = format!("_ last_name map_{} whsec_short _", "0".repeat(64));
        assert_eq!(masked(&text), text);
    }
}
