//! Signs and verifies the JWTs of realtime clients and end users. A token is signed with HS256,
//! using the secret of the key that its `kid` header names.

use jsonwebtoken::{
    Algorithm, DecodingKey, EncodingKey, Header, Validation, decode, decode_header, encode,
};
use muster_protocol::base::ids::AppKeyId;
use muster_protocol::realtime::app::parse_token_key_id;
use muster_protocol::realtime::grant::RealtimeTokenClaims;

/// The key id in a token's header, not yet verified.
#[must_use]
pub fn unverified_key_id(token: &str) -> Option<AppKeyId> {
    parse_token_key_id(&decode_header(token).ok()?.kid?)
}

/// The token's claims, if its signature is valid.
#[must_use]
pub fn verify(token: &str, secret: &str) -> Option<RealtimeTokenClaims> {
    // The algorithm is fixed, never taken from the token. Times are checked later, with the other
    // claims.
    let mut validation = Validation::new(Algorithm::HS256);
    validation.required_spec_claims.clear();
    validation.validate_exp = false;
    validation.validate_nbf = false;
    validation.validate_aud = false;
    let key = DecodingKey::from_secret(secret.as_bytes()).ok()?;
    decode(token, &key, &validation)
        .ok()
        .map(|token| token.claims)
}

pub fn sign(
    claims: &RealtimeTokenClaims,
    kid: String,
    secret: &str,
) -> Result<String, jsonwebtoken::errors::Error> {
    let header = Header {
        kid: Some(kid),
        ..Header::new(Algorithm::HS256)
    };
    encode(
        &header,
        claims,
        &EncodingKey::from_secret(secret.as_bytes())?,
    )
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use serde_json::json;

    use super::*;

    const KID: &str = "sk_id_01010101010101010101010101010101";

    fn claims() -> RealtimeTokenClaims {
        serde_json::from_value(json!({ "sub": "a", "exp": 1.5, "metadata": { "n": 1.10 } }))
            .unwrap()
    }

    #[test]
    fn only_what_was_signed_with_the_secret_counts() {
        let token = sign(&claims(), KID.into(), "secret").unwrap();
        assert_eq!(
            unverified_key_id(&token),
            Some(AppKeyId::from_bytes([1; 16]))
        );
        let read = verify(&token, "secret").unwrap();
        assert_eq!((read.sub.as_deref(), read.exp), (Some("a"), Some(1.5)));
        assert!(verify(&token, "other").is_none());
        assert!(verify(&token[..token.len() - 1], "secret").is_none());

        let part = |value: &serde_json::Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let signature = token.rsplit('.').next().unwrap();
        for algorithm in ["none", "HS384", "RS256"] {
            let header = part(&json!({ "alg": algorithm, "typ": "JWT", "kid": KID }));
            let forged = format!("{header}.{}.", part(&json!({ "sub": "a", "exp": 1e10 })));
            assert!(verify(&forged, "secret").is_none(), "{algorithm}");
            assert!(
                verify(&format!("{forged}{signature}"), "secret").is_none(),
                "{algorithm}"
            );
        }

        for nothing in ["", "a.b.c", "pk_live_01010101010101010101010101010101"] {
            assert_eq!(unverified_key_id(nothing), None, "{nothing}");
        }
    }
}
