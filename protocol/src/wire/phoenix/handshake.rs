//! Checks the version, sub-protocol and origin of a new Phoenix connection. Authentication happens
//! elsewhere.

use base64::engine::general_purpose::GeneralPurpose;
use base64::engine::{DecodePaddingMode, GeneralPurposeConfig};
use base64::{Engine, alphabet};

use super::SerializerVersion;

/// Chooses the serializer from the `vsn` parameter, which defaults to 1.0.0. Returns `None` for any
/// version other than 1.0.x and 2.0.x.
#[must_use]
pub fn parse_version(vsn: Option<&str>) -> Option<SerializerVersion> {
    let Some(vsn) = vsn else {
        return Some(SerializerVersion::V1);
    };

    let mut parts = vsn.split('.');
    let major = parts.next()?;
    let minor = parts.next()?;
    let patch = parts.next()?;
    let is_number = |part: &str| {
        !part.is_empty() && part.len() < 10 && part.bytes().all(|b| b.is_ascii_digit())
    };
    if parts.next().is_some() || !is_number(patch) || minor != "0" {
        return None;
    }

    match major {
        "1" => Some(SerializerVersion::V1),
        "2" => Some(SerializerVersion::V2),
        _ => None,
    }
}

/// Sub-protocol that carries a token: `base64url.bearer.phx.<token>`.
const TOKEN_PREFIX: &str = "base64url.bearer.phx.";
/// The name of Phoenix's WebSocket sub-protocol. If a client offers it, the server's response must
/// select it.
pub const SUBPROTOCOL: &str = "phoenix";

/// The decoder for tokens. Despite the `base64url` in their prefix, tokens use the standard
/// alphabet. Padding is optional.
pub(super) const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The parsed `Sec-WebSocket-Protocol` header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subprotocol {
    pub token: Option<String>,
    /// Whether the response must select the `phoenix` sub-protocol.
    pub offers_phoenix: bool,
}

/// The offered sub-protocols are unacceptable. Like Phoenix, the server responds with 403.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the client offered no supported subprotocol, or its token cannot be decoded")]
pub struct InvalidSubprotocol;

/// Parses the values of `Sec-WebSocket-Protocol`.
///
/// # Errors
/// Fails if the client offers sub-protocols but none is `phoenix` or a token, or if the token
/// cannot be decoded.
pub fn parse_subprotocols<'a>(
    headers: impl Iterator<Item = &'a str>,
) -> Result<Subprotocol, InvalidSubprotocol> {
    let mut has_offers = false;
    let mut offers_phoenix = false;
    let mut tokens = Vec::new();
    for entry in headers
        .flat_map(|header| header.split(','))
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
    {
        has_offers = true;
        if let Some(token) = entry.strip_prefix(TOKEN_PREFIX) {
            tokens.push(token);
        } else if entry == SUBPROTOCOL {
            offers_phoenix = true;
        }
    }

    if has_offers && !offers_phoenix && tokens.is_empty() {
        return Err(InvalidSubprotocol);
    }

    // Like Phoenix, use a token only if there is exactly one.
    let token = match tokens.as_slice() {
        [token] => {
            let bytes = BASE64.decode(token).map_err(|_| InvalidSubprotocol)?;
            Some(String::from_utf8(bytes).map_err(|_| InvalidSubprotocol)?)
        }
        _ => None,
    };
    Ok(Subprotocol {
        token,
        offers_phoenix,
    })
}

/// Which browser origins may connect. Requests without an `Origin` header come from native clients,
/// and are always allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OriginPolicy {
    /// Every origin may connect. This is safe because credentials are never cookies, so another
    /// site gains nothing by connecting.
    Any,
    /// Only origins that match one of the patterns may connect.
    Only(Vec<OriginPattern>),
}

/// A pattern such as `https://example.com`, `//another.com:888` or `//*.other.com`. A pattern
/// without a scheme or port matches any scheme or port. `*.` matches the domain itself and all its
/// subdomains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OriginPattern {
    scheme: Option<String>,
    host: String,
    with_subdomains: bool,
    port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "origin pattern {0:?} is not of the form https://host[:port], //host[:port] or //*.host[:port]"
)]
pub struct InvalidOriginPattern(String);

impl OriginPattern {
    pub fn parse(text: &str) -> Result<Self, InvalidOriginPattern> {
        let invalid = || InvalidOriginPattern(text.to_owned());
        let (scheme, authority) = text.split_once("//").ok_or_else(invalid)?;
        let scheme = match scheme.strip_suffix(':') {
            Some(name) if !name.is_empty() => Some(name.to_ascii_lowercase()),
            None if scheme.is_empty() => None,
            _ => return Err(invalid()),
        };

        let (host, port) = split_authority(authority).ok_or_else(invalid)?;
        let (with_subdomains, host) = match host.strip_prefix("*.") {
            Some(domain) => (true, domain),
            None => (false, host),
        };
        if host.is_empty() || host.contains('*') {
            return Err(invalid());
        }

        Ok(Self {
            scheme,
            host: host.to_ascii_lowercase(),
            with_subdomains,
            port,
        })
    }

    fn matches(&self, scheme: &str, host: &str, port: Option<u16>) -> bool {
        let host_matches = self.host == host
            || self.with_subdomains
                && host
                    .strip_suffix(&self.host)
                    .is_some_and(|sub| sub.ends_with('.'));
        host_matches
            && self
                .scheme
                .as_deref()
                .is_none_or(|required| required == scheme)
            && self.port.is_none_or(|required| Some(required) == port)
    }
}

impl OriginPolicy {
    /// Whether a request with this `Origin` header is allowed.
    #[must_use]
    pub fn allows(&self, origin: Option<&str>) -> bool {
        let (Self::Only(patterns), Some(origin)) = (self, origin) else {
            return true;
        };

        let origin = origin.to_ascii_lowercase();
        let Some((scheme, authority)) = origin.split_once("://") else {
            return false;
        };
        let Some((host, port)) = split_authority(authority) else {
            return false;
        };

        let port = port.or(match scheme {
            "http" | "ws" => Some(80),
            "https" | "wss" => Some(443),
            _ => None,
        });
        patterns
            .iter()
            .any(|pattern| pattern.matches(scheme, host, port))
    }
}

/// Splits `host[:port]` into its parts. The host may be an IPv6 address in brackets.
fn split_authority(authority: &str) -> Option<(&str, Option<u16>)> {
    let host_end = authority.rfind(']').map_or(0, |bracket| bracket + 1);
    let (host, port) = match authority[host_end..].find(':') {
        Some(colon) => {
            let (host, port) = authority.split_at(host_end + colon);
            let port = &port[1..];

            // `parse` alone would also accept a sign.
            if !port.bytes().all(|byte| byte.is_ascii_digit()) {
                return None;
            }
            (host, Some(port.parse().ok()?))
        }
        None => (authority, None),
    };
    (!host.is_empty() && !host.contains('/')).then_some((host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_full_triples_of_1_0_or_2_0() {
        assert_eq!(parse_version(None), Some(SerializerVersion::V1));
        for (vsn, want) in [
            ("1.0.0", Some(SerializerVersion::V1)),
            ("1.0.7", Some(SerializerVersion::V1)),
            ("2.0.0", Some(SerializerVersion::V2)),
            ("3.0.0", None),
            ("2.1.0", None),
            ("2", None),
            ("2.0", None),
            ("2.0.0-rc.1", None),
            ("2.0.0.0", None),
            ("", None),
        ] {
            assert_eq!(parse_version(Some(vsn)), want, "{vsn}");
        }
    }

    #[test]
    fn the_token_is_standard_base64_without_padding() {
        let read = |header: &'static str| parse_subprotocols([header].into_iter());
        let ok = |token: Option<&str>, answer| {
            Ok(Subprotocol {
                token: token.map(Into::into),
                offers_phoenix: answer,
            })
        };
        assert_eq!(
            read("phoenix,base64url.bearer.phx.bXkgdG9rZW4gYWI"),
            ok(Some("my token ab"), true)
        );

        assert_eq!(
            read("phoenix, base64url.bearer.phx.bXkgdG9rZW4gYWI="),
            ok(Some("my token ab"), true)
        );
        assert_eq!(read("base64url.bearer.phx.YQ"), ok(Some("a"), false));
        assert_eq!(read("phoenix"), ok(None, true));
        assert_eq!(
            read("phoenix,base64url.bearer.phx.YQ,base64url.bearer.phx.Yg"),
            ok(None, true)
        );

        assert_eq!(read("mqtt"), Err(InvalidSubprotocol));
        assert_eq!(
            read("phoenix,base64url.bearer.phx._-"),
            Err(InvalidSubprotocol)
        );
        assert_eq!(parse_subprotocols(std::iter::empty()), ok(None, false));
        assert_eq!(
            parse_subprotocols(["phoenix", "base64url.bearer.phx.YQ"].into_iter()),
            ok(Some("a"), true)
        );
    }

    #[test]
    fn origins_match_by_scheme_host_and_port() {
        let patterns = [
            "https://example.com",
            "//another.com:888",
            "//*.other.com",
            "http://[::1]:4000",
        ];
        let only = OriginPolicy::Only(
            patterns
                .iter()
                .map(|text| OriginPattern::parse(text).unwrap())
                .collect(),
        );

        for (origin, allowed) in [
            ("https://example.com", true),
            ("https://EXAMPLE.com:8443", true),
            ("http://example.com", false),
            ("https://sub.example.com", false),
            ("ws://another.com:888", true),
            ("https://another.com", false),
            ("https://other.com", true),
            ("http://a.b.other.com:1", true),
            ("http://another-other.com", false),
            ("http://[::1]:4000", true),
            ("null", false),
            ("", false),
            ("https://", false),
            ("https://example.com/path", false),
        ] {
            assert_eq!(only.allows(Some(origin)), allowed, "{origin}");
        }

        assert!(only.allows(None));
        assert!(OriginPolicy::Any.allows(Some("null")));
        for bad in [
            "example.com",
            "https:/x",
            "//",
            "//*",
            "//*.*.com",
            "://x",
            "//x:99999",
            "//x:+80",
        ] {
            assert!(OriginPattern::parse(bad).is_err(), "{bad}");
        }
    }
}
