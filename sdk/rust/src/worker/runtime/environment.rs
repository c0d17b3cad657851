//! Reads the worker's options that a deployment can set with environment variables.

use std::time::Duration;

use crate::error::{Error, Result};
use crate::settings::{setting, unquoted};

/// The server's limit on the length of a worker's name.
const NAME_CHARS_MAX: usize = 200;

pub fn invalid_option(message: String) -> Error {
    Error::coded("invalid_option", message)
}

fn parse_setting<T>(name: &str, expected: &str, parse: fn(&str) -> Option<T>) -> Result<Option<T>> {
    let read = |value: String| {
        parse(unquoted(&value)).ok_or_else(|| {
            invalid_option(format!("{name} must be {expected}, but it is {value:?}."))
        })
    };
    setting(name)?.map(read).transpose()
}

pub fn drain_timeout() -> Result<Option<Duration>> {
    parse_setting("MUSTER_DRAIN_SECONDS", "a number of seconds", |seconds| {
        Duration::try_from_secs_f64(seconds.parse().ok()?).ok()
    })
}

pub fn probe_port(configured: Option<u16>) -> Result<Option<u16>> {
    if configured.is_some() {
        Ok(configured)
    } else {
        parse_setting("MUSTER_PROBE_PORT", "a port number", |port| {
            port.parse().ok()
        })
    }
}

pub fn worker_name(configured: Option<String>) -> Result<String> {
    let name = match configured {
        Some(name) => Some(name),
        None => setting("MUSTER_WORKER_NAME")?,
    };
    let name = name.unwrap_or_else(|| format!("{}:{}", hostname(), std::process::id()));
    let name = name.trim();
    if name.is_empty() || name.chars().count() > NAME_CHARS_MAX || name.contains(char::is_control) {
        return Err(invalid_option(format!(
            "A worker's name must have 1 to {NAME_CHARS_MAX} characters and no control characters, but it is {name:?}."
        )));
    }
    Ok(name.to_owned())
}

#[cfg(unix)]
fn hostname() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

#[cfg(not(unix))]
fn hostname() -> String {
    let name = setting("COMPUTERNAME").unwrap_or_default();
    name.unwrap_or_else(|| "localhost".into())
}
