//! Settings for signing staff in to the console with OpenID Connect.

use std::fmt;
use std::net::IpAddr;

use http::Uri;
use muster_platform::error::ConfigError;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const RECHECK_MS_MIN: i64 = 60_000;
/// No console session lasts longer than this.
const RECHECK_MS_MAX: i64 = 12 * 3_600_000;

/// `[oidc]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OidcConfig {
    /// The issuer URL of your identity provider, such as `https://login.example/realms/staff`. It
    /// must use HTTPS, unless the provider is on the same machine.
    pub issuer: Option<String>,
    /// The id of the client that you registered at the provider for the console.
    pub client_id: Option<String>,
    /// The client's secret. It is required, because it also protects the console's sessions, and
    /// changing it ends them. Set it in the environment or a file instead of a flag.
    pub client_secret: Option<ClientSecret>,
    /// Who may see and change everything. Each entry is `group:NAME` or `email:ADDRESS`. An address
    /// counts only if the provider has verified it. At Google, it must belong to a Gmail or Workspace
    /// account.
    pub operators: Vec<StaffSelector>,
    /// Who may use the console without changing anything. The entries have the same form as in
    /// `oidc.operators`.
    pub viewers: Vec<StaffSelector>,
    /// The scopes to request. Add `groups` if your provider sends groups only with that scope.
    pub scopes: Vec<String>,
    /// The name of the claim that lists a person's groups.
    pub groups_claim: String,
    /// How long the provider's confirmation of a person is valid. A person who is removed from a
    /// group loses access within this time.
    pub recheck_ms: i64,
}

impl Default for OidcConfig {
    fn default() -> Self {
        Self {
            issuer: None,
            client_id: None,
            client_secret: None,
            operators: Vec::new(),
            viewers: Vec::new(),
            scopes: vec!["openid".into(), "email".into(), "profile".into()],
            groups_claim: "groups".into(),
            recheck_ms: 300_000,
        }
    }
}

impl OidcConfig {
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        let invalid =
            |name: &str, problem: &str| Err(ConfigError(format!("oidc.{name}: {problem}")));

        if !(RECHECK_MS_MIN..=RECHECK_MS_MAX).contains(&self.recheck_ms) {
            let problem = format!("must be from {RECHECK_MS_MIN} to {RECHECK_MS_MAX}");
            return invalid("recheck_ms", &problem);
        }
        if !self.scopes.iter().any(|scope| scope == "openid") {
            return invalid("scopes", "must include `openid`, as an entry of its own");
        }

        let admits_somebody = self.selectors().next().is_some();
        let Some(issuer) = &self.issuer else {
            if admits_somebody || self.client_id.is_some() || self.client_secret.is_some() {
                return invalid("issuer", "must be set if other `oidc` settings are");
            }
            return Ok(());
        };

        if !is_secure_url(issuer) || issuer.contains('?') {
            return invalid(
                "issuer",
                "must be an HTTPS URL such as https://login.example, without a query string",
            );
        }
        if self.client_id.as_deref().is_none_or(str::is_empty) {
            return invalid("client_id", "must be set together with `oidc.issuer`");
        }
        if !admits_somebody {
            return invalid(
                "operators",
                "nobody could sign in. Add an entry such as `group:platform` here or to `oidc.viewers`",
            );
        }
        Ok(())
    }

    /// Returns the entries of both roles.
    pub fn selectors(&self) -> impl Iterator<Item = &StaffSelector> {
        self.operators.iter().chain(&self.viewers)
    }
}

/// Returns whether secrets may be sent to this URL: it uses HTTPS, or stays on this machine.
#[must_use]
pub fn is_secure_url(url: &str) -> bool {
    let Ok(uri) = url.parse::<Uri>() else {
        return false;
    };
    let Some(authority) = uri.authority() else {
        return false;
    };
    if url.contains('#') || authority.as_str().contains('@') {
        return false;
    }

    let host = authority.host().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    match uri.scheme_str() {
        Some("https") => true,
        Some("http") => is_loopback,
        _ => false,
    }
}

/// Selects the people who get a role. The kind is always written out, because a group's name can
/// look like an address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum StaffSelector {
    Group(String),
    Email(String),
}

impl TryFrom<String> for StaffSelector {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let (kind, value) = text.split_once(':').unwrap_or_default();
        let value = value.trim();
        let is_address = value.contains('@') && !value.starts_with(['@', '*']);
        match kind {
            "group" if !value.is_empty() => Ok(Self::Group(value.to_owned())),
            "email" if is_address => Ok(Self::Email(value.to_owned())),
            _ => Err(format!(
                "{text:?} must be `group:NAME`, or `email:ADDRESS` with one person's address"
            )),
        }
    }
}

impl From<StaffSelector> for String {
    fn from(selector: StaffSelector) -> Self {
        match selector {
            StaffSelector::Group(name) => format!("group:{name}"),
            StaffSelector::Email(address) => format!("email:{address}"),
        }
    }
}

/// The client's secret, which is redacted wherever it is printed.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ClientSecret(String);

const REDACTED: &str = "***";

impl ClientSecret {
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for ClientSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(REDACTED)
    }
}

impl Serialize for ClientSecret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(REDACTED)
    }
}

impl<'de> Deserialize<'de> for ClientSecret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // The deserializer's own error would quote the value.
        String::deserialize(deserializer)
            .map(Self)
            .map_err(|_| serde::de::Error::custom("must be a string"))
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Config, combine};
    use super::*;

    const COMPLETE: [(&str, &str); 4] = [
        ("oidc.issuer", "https://login.example"),
        ("oidc.client_id", "muster"),
        ("oidc.client_secret", "Very-Secret"),
        ("oidc.operators", "group:platform, email:a@example.com"),
    ];

    fn load(settings: &[(&str, &str)]) -> Result<Config, ConfigError> {
        let flags: Vec<(String, String)> = settings
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        combine(None, &[], &flags)
    }

    #[test]
    fn the_secret_is_kept_exactly_and_never_printed() {
        let config = load(&COMPLETE).unwrap();
        let secret = config.oidc.client_secret.as_ref().unwrap();
        assert_eq!(secret.reveal(), "Very-Secret");
        assert!(!format!("{config:?}").contains("Very-Secret"));
        assert!(!toml::to_string(&config).unwrap().contains("Very-Secret"));
    }

    #[test]
    fn an_invalid_setting_is_named() {
        for (name, value) in [
            ("oidc.issuer", "http://login.example"),
            ("oidc.issuer", "login.example"),
            ("oidc.client_id", ""),
            ("oidc.operators", "[]"),
            ("oidc.operators", "platform"),
            ("oidc.viewers", "email:*@example.com"),
            ("oidc.scopes", "email"),
            ("oidc.recheck_ms", "1s"),
        ] {
            let settings = [&COMPLETE[..], &[(name, value)]].concat();
            let error = load(&settings).unwrap_err().0;
            assert!(error.contains(name), "{name}={value}: {error}");
        }

        let without_issuer = load(&COMPLETE[1..]).unwrap_err().0;
        assert!(without_issuer.starts_with("oidc.issuer"));
    }

    #[test]
    fn plain_http_is_secure_only_on_this_machine() {
        for (url, is_secure) in [
            ("https://10.0.0.1/token?tenant=a", true),
            ("http://localhost:8080", true),
            ("http://[::1]:8080", true),
            ("http://10.0.0.1", false),
            ("http://localhost.example", false),
            ("https://user:password@login.example", false),
            ("javascript:alert(1)", false),
        ] {
            assert_eq!(is_secure_url(url), is_secure, "{url}");
        }
    }
}
