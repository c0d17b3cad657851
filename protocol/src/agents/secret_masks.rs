//! Masks Muster's own secrets and JSON Web Tokens (JWTs) in text.
//!
//! The store keeps only hashes of credentials, but applications put secrets into their data. For
//! example, a handler saves its callback URL in a step record, and anybody who has that URL can
//! send events to the task.

use super::account::BASE62_DIGITS;
use crate::base::text::GAP;

/// The prefixes of secrets. Some are also the end of ordinary words, such as `last_` or `map_`.
const PREFIXES: [&str; 9] = [
    "ap_",
    "as_",
    "cb_",
    "op_",
    "sf_",
    "st_",
    "sk_secret_",
    "sk_live_",
    "whsec_",
];
/// The parameter of a signed file URL, which works without any credential.
const SIGNATURE_PARAMETER: &[u8] = b"signature=";

/// The header and the payload of a JWT are encoded JSON objects, which begin like this.
const JWT_START: &[u8] = b"eyJ";

/// A preview may have cut a secret short, so this many digits after a prefix are already masked.
const DIGITS_MIN: usize = 12;
/// A prefix that does not start a word needs this many digits, so that ordinary names stay
/// readable. If fewer digits are visible, the missing ones are too many to guess.
const DIGITS_INSIDE_WORD_MIN: usize = 30;

/// Overwrites the digits of each secret with asterisks. The text keeps its length, and valid JSON
/// or HTML stays valid.
pub fn mask_secrets(text: &mut [u8]) {
    mask_jwts(text);
    mask_prefixed_secrets(text);
    mask_digits_after(text, SIGNATURE_PARAMETER, DIGITS_MIN);
    // A text that lost its middle may continue with the digits of a secret whose prefix is gone.
    mask_digits_after(text, GAP.as_bytes(), DIGITS_INSIDE_WORD_MIN);
}

/// Masks each JWT after its first letters. Encoded JSON that no dot follows is not a token.
fn mask_jwts(text: &mut [u8]) {
    let mut position = 0;
    while let Some(offset) = memchr::memmem::find(&text[position..], JWT_START) {
        position += offset + JWT_START.len();
        let length = text[position..]
            .iter()
            .take_while(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte))
            .count();
        let token = &mut text[position..position + length];
        position += length;

        let first_dot = memchr::memchr(b'.', token);
        if first_dot.is_some_and(|dot| length - dot > DIGITS_MIN) {
            token.fill(b'*');
        }
    }
}

fn mask_digits_after(text: &mut [u8], marker: &[u8], digits_min: usize) {
    let mut position = 0;
    while let Some(offset) = memchr::memmem::find(&text[position..], marker) {
        position += offset + marker.len();
        let after = &mut text[position..];
        let digit_count = after
            .iter()
            .take_while(|&&byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
            .count();
        if digit_count >= digits_min {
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
        if is_secret(before, digit_count) {
            after[..digit_count].fill(b'*');
        }
    }
}

/// Returns whether the digits that follow the text `before` belong to a secret.
fn is_secret(before: &[u8], digit_count: usize) -> bool {
    let Some(prefix) = PREFIXES
        .iter()
        .find(|prefix| before.ends_with(prefix.as_bytes()))
    else {
        return false;
    };

    let previous_byte = before[..before.len() - prefix.len()].last();
    let starts_word = previous_byte.is_none_or(|byte| !byte.is_ascii_alphanumeric());
    let could_end_word = prefix.len() == "ap_".len();
    if starts_word || !could_end_word {
        return digit_count >= DIGITS_MIN;
    }

    // An escape, such as `%2F` or `\n`, looks like the start of a word.
    (DIGITS_INSIDE_WORD_MIN..=BASE62_DIGITS).contains(&digit_count)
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
    fn a_jwt_is_masked_but_other_encoded_json_is_not() {
        let token = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhZGEifQ.c2lnbmF0-XJl_c2lnbmF0dXJl";
        let mask = format!("eyJ{}", "*".repeat(token.len() - 3));
        assert_eq!(
            masked(&format!("\"Bearer {token}\" ?token={token}&a")),
            format!("\"Bearer {mask}\" ?token={mask}&a")
        );

        let cursor = "eyJzdWIiOiJhZGEiLCJwYWdlIjoyfQ. And keyJar.open";
        assert_eq!(masked(cursor), cursor);
    }

    #[test]
    fn a_secret_that_was_cut_is_masked() {
        assert_eq!(masked("/cb_123456789012"), "/cb_************");
        assert_eq!(
            masked(&format!("start{GAP}{}", "7".repeat(43))),
            format!("start{GAP}{}", "*".repeat(43))
        );
    }

    #[test]
    fn other_text_is_unchanged() {
        let text = format!(
            "_ last_modificationtime map_{} whsec_short _",
            "0".repeat(64)
        );
        assert_eq!(masked(&text), text);
    }
}
