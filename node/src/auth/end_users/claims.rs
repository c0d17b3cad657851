//! Checks that a token was issued by the app's identity provider (`iss`), and for this app (`aud`).

use muster_protocol::base::json::Json;
use muster_protocol::conversations::end_user::IdentityProvider;
use serde_json::Value;

/// The JWT claims that can name the app for which a token was issued, in order of precedence. Only
/// the first claim that is present is checked. For example, a token with the wrong `aud` is
/// rejected even if its `azp` matches.
const AUDIENCE_CLAIMS: [&str; 3] = ["aud", "azp", "client_id"];

/// Checks the issuer and the audience. The error message names the claim that is wrong.
pub(super) fn check(provider: &IdentityProvider, claims: &Json) -> Result<(), String> {
    let claims: Value = claims.parse().unwrap_or_default();
    let is_issuer = |given: &str| {
        accepted_values(&provider.issuer)
            .any(|issuer| normalize_issuer(issuer) == normalize_issuer(given))
    };
    if !strings(&claims["iss"]).any(is_issuer) {
        return Err(
            "the token's `iss` claim does not match the app's `jwks.issuer` setting".into(),
        );
    }

    let default_claim = AUDIENCE_CLAIMS
        .into_iter()
        .find(|name| !claims[*name].is_null());
    let Some(name) = provider.audience_claim.as_deref().or(default_claim) else {
        return Err("the token must have an `aud`, `azp` or `client_id` claim".into());
    };

    if !strings(&claims[name])
        .any(|given| accepted_values(&provider.audience).any(|audience| audience == given))
    {
        return Err(format!(
            "the token's `{name}` claim does not match the app's `jwks.audience` setting"
        ));
    }

    Ok(())
}

/// Returns the values that a setting accepts: each comma-separated item, and the entire text.
fn accepted_values(setting: &str) -> impl Iterator<Item = &str> {
    setting
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .chain([setting])
}

/// Returns the strings in a claim, which is either a string or an array.
fn strings(claim: &Value) -> impl Iterator<Item = &str> {
    claim
        .as_array()
        .map_or(std::slice::from_ref(claim), Vec::as_slice)
        .iter()
        .filter_map(Value::as_str)
}

/// Removes the scheme and trailing slashes, because the same issuer can be written in several ways.
/// For example, Auth0's issuer ends with a slash that its dashboard does not show, and Google's
/// issuer comes with or without the scheme.
fn normalize_issuer(issuer: &str) -> &str {
    issuer
        .strip_prefix("https://")
        .unwrap_or(issuer)
        .trim_end_matches('/')
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const ISSUER: &str = "https://idp.example";

    fn checked(audience: &str, audience_claim: Option<&str>, claims: &Value) -> Result<(), String> {
        let provider = json!({ "url": "u", "issuer": ISSUER, "audience": audience, "audience_claim": audience_claim });
        check(
            &serde_json::from_value(provider).unwrap(),
            &Json::from_value(claims),
        )
    }

    #[test]
    fn the_tokens_of_common_providers_are_accepted() {
        let origins = "https://app.example, http://localhost:3000";
        for (provider, audience, claim, claims) in [
            (
                "Clerk",
                origins,
                None,
                json!({ "iss": ISSUER, "azp": "http://localhost:3000" }),
            ),
            (
                "Cognito",
                "app",
                None,
                json!({ "iss": ISSUER, "client_id": "app", "token_use": "access" }),
            ),
            (
                "Auth0",
                "api",
                None,
                json!({ "iss": "https://idp.example/", "aud": ["api", "info"], "azp": "app" }),
            ),
            (
                "Google",
                "web,ios",
                None,
                json!({ "iss": "idp.example", "aud": "ios", "azp": "ios" }),
            ),
            (
                "Keycloak",
                "app",
                Some("azp"),
                json!({ "iss": ISSUER, "aud": "account", "azp": "app" }),
            ),
            (
                "Okta",
                "app",
                Some("cid"),
                json!({ "iss": ISSUER, "aud": "api://default", "cid": "app" }),
            ),
            (
                "a comma in aud",
                "CN=a,O=b",
                None,
                json!({ "iss": ISSUER, "aud": "CN=a,O=b" }),
            ),
        ] {
            assert_eq!(checked(audience, claim, &claims), Ok(()), "{provider}");
        }
    }

    #[test]
    fn a_token_for_another_is_refused_by_its_claim() {
        for (claim, claims, expected) in [
            (
                None,
                json!({ "iss": "https://idp.example/other", "aud": "app" }),
                "token's `iss`",
            ),
            (
                None,
                json!({ "iss": "http://idp.example", "aud": "app" }),
                "token's `iss`",
            ),
            (None, json!({ "aud": "app" }), "token's `iss`"),
            (None, json!([ISSUER]), "token's `iss`"),
            (None, json!({ "iss": ISSUER }), "must have an `aud`"),
            (None, json!({ "iss": ISSUER, "aud": "" }), "token's `aud`"),
            (
                None,
                json!({ "iss": ISSUER, "aud": [], "azp": "app" }),
                "token's `aud`",
            ),
            (
                None,
                json!({ "iss": ISSUER, "aud": "other", "azp": "app", "client_id": "app" }),
                "token's `aud`",
            ),
            (
                None,
                json!({ "iss": ISSUER, "azp": "other", "client_id": "app" }),
                "token's `azp`",
            ),
            (
                None,
                json!({ "iss": ISSUER, "client_id": "other" }),
                "token's `client_id`",
            ),
            (
                Some("azp"),
                json!({ "iss": ISSUER, "aud": "app" }),
                "token's `azp`",
            ),
        ] {
            let problem = checked("app,", claim, &claims).unwrap_err();
            assert!(problem.contains(expected), "{claims}: {problem}");
        }
    }
}
