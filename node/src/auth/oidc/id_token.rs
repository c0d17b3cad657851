//! Checks that an ID token was issued for this console and this attempt to sign in.
//!
//! These checks are stricter than those for end users' tokens, which also have to accept the access
//! tokens of many providers.

use muster_protocol::base::time::Timestamp;
use serde_json::Value;

/// How far the provider's clock may be ahead of the node's.
const CLOCK_SKEW_S: f64 = 60.0;
/// The limit that OpenID Connect sets.
const SUBJECT_BYTES_MAX: usize = 255;

pub(super) struct ExpectedClaims<'a> {
    pub issuer: &'a str,
    pub client_id: &'a str,
    pub nonce: &'a str,
}

/// Returns the token's subject. The error names the claim that is wrong.
pub(super) fn check<'a>(
    claims: &'a Value,
    expected: &ExpectedClaims<'_>,
    now: Timestamp,
) -> Result<&'a str, String> {
    if claims["iss"] != expected.issuer {
        return Err("The ID token's issuer (`iss`) does not match `oidc.issuer`.".into());
    }

    let audiences = match &claims["aud"] {
        Value::Array(audiences) => audiences.as_slice(),
        audience => std::slice::from_ref(audience),
    };
    if !audiences.iter().any(|id| *id == expected.client_id) {
        return Err("The ID token's audience (`aud`) does not match `oidc.client_id`.".into());
    }

    // A token for several clients must say that it was issued to this one.
    let needs_authorized_party = audiences.len() > 1 || !claims["azp"].is_null();
    if needs_authorized_party && claims["azp"] != expected.client_id {
        return Err(
            "The ID token's authorized party (`azp`) does not match `oidc.client_id`.".into(),
        );
    }

    if claims["nonce"] != expected.nonce {
        return Err("The ID token's `nonce` belongs to another attempt to sign in.".into());
    }

    let now_s = now.unix_ms() as f64 / 1_000.0;
    if claims["exp"].as_f64().is_none_or(|end_s| end_s <= now_s) {
        return Err("The ID token has expired (`exp`). Check the node's clock.".into());
    }
    if claims["nbf"]
        .as_f64()
        .is_some_and(|start_s| start_s > now_s + CLOCK_SKEW_S)
    {
        return Err("The ID token is not valid yet (`nbf`). Check the node's clock.".into());
    }

    claims["sub"]
        .as_str()
        .filter(|subject| (1..=SUBJECT_BYTES_MAX).contains(&subject.len()))
        .ok_or_else(|| "The ID token has no valid subject (`sub`).".into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check_with(changes: &Value) -> Result<String, String> {
        let mut claims = json!({
            "iss": "https://login.example", "aud": "muster", "nonce": "n", "exp": 1_001, "sub": "s",
        });
        for (name, value) in changes.as_object().unwrap() {
            claims[name] = value.clone();
        }

        let expected = ExpectedClaims {
            issuer: "https://login.example",
            client_id: "muster",
            nonce: "n",
        };
        check(&claims, &expected, Timestamp::from_unix_ms(1_000_000)).map(str::to_owned)
    }

    #[test]
    fn a_token_for_this_attempt_gives_its_subject() {
        for changes in [
            json!({}),
            json!({ "aud": ["muster"] }),
            json!({ "aud": ["api", "muster"], "azp": "muster" }),
            json!({ "nbf": 1_060 }),
        ] {
            assert_eq!(check_with(&changes), Ok("s".to_owned()), "{changes}");
        }
    }

    #[test]
    fn a_wrong_or_missing_claim_is_named() {
        for (changes, claim) in [
            (json!({ "iss": "https://login.example/" }), "`iss`"),
            (json!({ "iss": null }), "`iss`"),
            (json!({ "aud": "other", "azp": "muster" }), "`aud`"),
            (json!({ "aud": [] }), "`aud`"),
            (json!({ "aud": null }), "`aud`"),
            (json!({ "aud": ["api", "muster"] }), "`azp`"),
            (json!({ "azp": "other" }), "`azp`"),
            (json!({ "nonce": "other" }), "`nonce`"),
            (json!({ "nonce": null }), "`nonce`"),
            (json!({ "exp": 1_000 }), "`exp`"),
            (json!({ "exp": null }), "`exp`"),
            (json!({ "nbf": 1_061 }), "`nbf`"),
            (json!({ "sub": "" }), "`sub`"),
        ] {
            let problem = check_with(&changes).unwrap_err();
            assert!(problem.contains(claim), "{changes}: {problem}");
        }
    }
}
