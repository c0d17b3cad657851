//! Finds the server's URL and a key, in the environment or `./.env`.

use std::io;
use std::net::IpAddr;

use crate::charset::without_byte_order_mark;
use crate::error::{Error, Result};

pub const ENV_FILE: &str = ".env";

/// Returns the text of an env file without its byte order mark. Fails unless the file is UTF-8.
pub fn env_file_text(stored: &[u8]) -> io::Result<&str> {
    // Without a byte order mark, UTF-16 can be valid UTF-8, but it has null bytes.
    let text = str::from_utf8(without_byte_order_mark(stored)).ok();
    text.filter(|text| !text.contains('\0'))
        .ok_or_else(|| io::Error::other("has another encoding than UTF-8; save it as UTF-8"))
}

/// Returns the last value that an env file assigns to a variable, without quotes or a trailing
/// comment.
#[must_use]
pub fn value_in(lines: &[u8], name: &str) -> Option<String> {
    let text = String::from_utf8_lossy(lines);
    let mut assignments = text
        .rsplit(['\r', '\n'])
        .filter_map(|line| line.split_once('='));
    let (_, value) = assignments
        .find(|(variable, _)| variable.trim().trim_start_matches("export").trim() == name)?;
    let value = value.trim();
    let value = match value.chars().next() {
        Some(quote @ ('"' | '\'')) => value.split(quote).nth(1)?,
        _ => value.split('#').next()?,
    };

    // Most values, such as a URL, a key or a port, end at the first space. There are two
    // exceptions. A `*_NAME` variable keeps its whole value, because a name may contain spaces. So
    // does a `*_SECONDS` variable, because `5 min` would otherwise silently be read as five
    // seconds.
    let is_word = !name.ends_with("_NAME") && !name.ends_with("_SECONDS");
    let value = if is_word {
        unquoted(value).split([' ', '\t', '"', '\'', '#']).next()?
    } else {
        value.trim()
    };
    Some(value.to_owned())
}

#[allow(
    clippy::disallowed_methods,
    reason = "workers and clients have no other configuration"
)]
pub(crate) fn setting(name: &str) -> Result<Option<String>> {
    let is_set = |value: &String| !value.is_empty();
    if let Some(exported) = std::env::var(name).ok().filter(is_set) {
        return Ok(Some(exported));
    }

    // The file may be missing, or `.env` may be the folder of a Python environment.
    let stored = std::fs::read(ENV_FILE).unwrap_or_default();
    let text = env_file_text(&stored)
        .map_err(|error| Error::coded("invalid_option", format!("The file {ENV_FILE} {error}.")))?;
    Ok(value_in(text.as_bytes(), name).filter(is_set))
}

/// Returns the URL in `MUSTER_URL`, or else that of a local server.
pub fn url() -> Result<String> {
    Ok(setting("MUSTER_URL")?.unwrap_or_else(|| "http://127.0.0.1:4000".into()))
}

/// Returns the key in the variable `name`, or else in `MUSTER_KEY`.
pub fn key(name: &str) -> Result<String> {
    match setting(name)? {
        Some(key) => Ok(key),
        None => setting("MUSTER_KEY")?.ok_or_else(|| missing_key_error(name)),
    }
}

pub(crate) fn missing_key_error(name: &str) -> Error {
    let message =
        format!("Set {name} to an agent key, or run `muster dev` in this folder to create one.");
    Error::coded("unauthenticated", message)
}

/// Removes the whitespace and quotes that often surround a pasted value.
pub(crate) fn unquoted(value: &str) -> &str {
    value.trim().trim_matches(['"', '\''])
}

pub(crate) fn is_key(value: &str) -> bool {
    !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Trims the URL, and adds a scheme if it has none. Local and private addresses get `http`. All
/// others get `https`, so that the token is not sent unencrypted.
#[must_use]
pub fn base_url(base: &str) -> String {
    let base = base.trim().trim_end_matches('/');
    let base = base
        .strip_suffix("/api/v1")
        .unwrap_or(base)
        .trim_end_matches('/');
    if let Some((scheme, rest)) = base.split_once("://") {
        return format!("{}://{rest}", scheme.to_lowercase());
    }

    let authority = base.split('/').next().unwrap_or_default();
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    };
    let is_private = match host.trim_matches(['[', ']']).parse() {
        Ok(IpAddr::V4(address)) => address.is_loopback() || address.is_private(),
        Ok(IpAddr::V6(address)) => address.is_loopback() || address.is_unique_local(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    };
    format!("{}://{base}", if is_private { "http" } else { "https" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_env_file_must_be_utf8() {
        assert_eq!(env_file_text("\u{feff}A=ü".as_bytes()).unwrap(), "A=ü");
        for stored in [&b"A=\xfc"[..], b"\xff\xfeA\0=\0", b"A\0=\0"] {
            let error = env_file_text(stored).unwrap_err();
            assert!(error.to_string().contains("save it as UTF-8"));
        }
    }

    #[test]
    fn addresses_are_taken_as_they_are_typed() {
        for (typed, meant) in [
            ("http://127.0.0.1:4000", "http://127.0.0.1:4000"),
            ("http://127.0.0.1:4000/", "http://127.0.0.1:4000"),
            (
                " HTTPS://muster.example/api/v1/\r\n",
                "https://muster.example",
            ),
            ("localhost:4000", "http://localhost:4000"),
            ("[::1]:4000", "http://[::1]:4000"),
            ("10.0.0.7:4000", "http://10.0.0.7:4000"),
            ("muster.example", "https://muster.example"),
            (
                "muster.example:4000/agents",
                "https://muster.example:4000/agents",
            ),
            ("8.8.8.8", "https://8.8.8.8"),
        ] {
            assert_eq!(base_url(typed), meant, "{typed}");
        }
    }
}
