//! Restricts the paths and sizes of the cookies that a hosted agent sets. The restricted paths
//! ensure that a browser sends such a cookie only to hosted agents that have the same owner.
//!
//! The hosted agents of all users share one web origin with the console. Without the path
//! restriction, a cookie with the path `/` would be sent to other users' code. Without the size
//! restriction, one hosted agent could set such large cookies that the node would reject every
//! request from that browser.
//!
//! A hosted agent serves HTTP requests at `/agents/{class}/{name}`. `PREFIX` is `/agents/`.

use std::borrow::Cow;

use muster_platform::failure_log::FailureLog;
use muster_protocol::hosted::names;
use smol_str::SmolStr;

use super::PREFIX;

/// Browsers accept a cookie whose name starts with `__Host-` only if its path is `/`. Hosted agents
/// are not allowed to use that path, so browsers would drop their `__Host-` cookies. Such a cookie
/// is therefore renamed to start with this prefix instead.
const HOST_PREFIX_SUBSTITUTE: &str = "__Secure-Host-";
const HOST_PREFIX: &str = "__Host-";

/// Whether a `Cookie` or `Set-Cookie` entry has a name reserved for the server.
pub fn is_reserved_cookie(cookie: &str) -> bool {
    // A leading `=` could disguise a reserved cookie, so strip it. For example, the header
    // `=muster_x=1` sets a cookie with an empty name and the value `muster_x=1`. The browser sends
    // back only the value, which then looks like a reserved cookie.
    let cookie = cookie
        .trim_start_matches([' ', '\t', '='])
        .to_ascii_lowercase();
    cookie
        .trim_start_matches("__host-")
        .trim_start_matches("__secure-")
        .starts_with("muster_")
}

/// Restores the `__Host-` prefix of a cookie that a browser sent, so that the hosted agent sees the
/// name that it chose.
pub fn restore_host_prefix(cookie: &str) -> Cow<'_, str> {
    cookie
        .strip_prefix(HOST_PREFIX_SUBSTITUTE)
        .map_or(cookie.into(), |rest| format!("{HOST_PREFIX}{rest}").into())
}

fn cookie_name(pair: &str) -> &str {
    pair.split('=').next().unwrap_or_default().trim()
}

/// The paths and sizes within which one response may set cookies.
pub struct CookieScope<'a> {
    /// The class as the request's path spells it.
    pub class: &'a str,
    /// All classes that belong to the owner of `class`.
    pub owner_classes: &'a [SmolStr],
    /// The cookies that the browser sent with the request.
    pub request_cookies: Vec<&'a str>,
    /// The maximum total size of a class's cookies. This value also limits the `Set-Cookie` headers
    /// of one response, which may total 1.75 times this size. Larger headers could exceed what
    /// Node.js clients accept.
    pub bytes_max: usize,
}

impl CookieScope<'_> {
    /// Restricts `Set-Cookie` headers to the allowed paths and sizes, and drops the headers that do
    /// not comply. A cookie for a broad path such as `/` is replaced with several copies: one for
    /// the path of each class that has the same owner.
    #[must_use]
    pub fn confine(&self, headers: &[String]) -> Vec<String> {
        let mut browser_cookies: Vec<String> = self
            .request_cookies
            .iter()
            .map(|pair| (*pair).to_owned())
            .collect();
        let mut primary = Vec::new();
        let mut for_other_classes = Vec::new();
        for header in headers.iter().filter(|header| !is_reserved_cookie(header)) {
            let (cookie, path) = split_off_path(header);
            let pair = cookie.split(';').next().unwrap_or_default();
            let others = browser_cookies
                .iter()
                .filter(|known| cookie_name(known) != cookie_name(pair));
            let is_removal = is_removal(&cookie);
            if !is_removal && others.map(String::len).sum::<usize>() + pair.len() > self.bytes_max {
                self.log_dropped_cookie("the class's cookies would be too large");
                continue;
            }

            browser_cookies.retain(|known| cookie_name(known) != cookie_name(pair));
            browser_cookies.push(pair.to_owned());
            match path {
                // Without a path, the browser uses the request's directory, which is within the
                // class's path.
                None => primary.push(cookie),
                Some(path) if PREFIX.starts_with(path) => {
                    let for_class = |class: &str| format!("{cookie}; Path={PREFIX}{class}");
                    primary.push(for_class(self.class));
                    for_other_classes.extend(
                        self.owner_classes
                            .iter()
                            .filter(|class| *class != self.class)
                            .map(|class| for_class(class)),
                    );
                }
                Some(path) if self.is_owner_path(path) => {
                    primary.push(format!("{cookie}; Path={path}"));
                }
                Some(_) => {
                    self.log_dropped_cookie("its path belongs to no class of the same owner")
                }
            }
        }

        let mut bytes = 0;
        let fits = |header: &String| {
            bytes += header.len() + "set-cookie: ".len();
            let has_room = bytes <= self.bytes_max / 4 * 7;
            if !has_room {
                self.log_dropped_cookie("the response's cookies and their copies are too large");
            }
            has_room
        };
        primary
            .into_iter()
            .chain(for_other_classes)
            .take_while(fits)
            .collect()
    }

    fn log_dropped_cookie(&self, reason: &str) {
        static DROPPED: FailureLog = FailureLog::new("cookies of hosted agents");

        let class = self.class;
        DROPPED.record_failure(&format_args!(
            "a cookie of the class {class} was dropped, because {reason}"
        ));
    }

    fn is_owner_path(&self, path: &str) -> bool {
        let class = path
            .strip_prefix(PREFIX)
            .and_then(|rest| names::normalize_class(rest.split('/').next()?));
        class.is_some_and(|class| self.owner_classes.contains(&class))
    }
}

/// Whether a `Set-Cookie` header deletes its cookie. As in browsers, the last `Max-Age` wins, and
/// `Expires` counts only if there is no `Max-Age`.
fn is_removal(cookie: &str) -> bool {
    let last = |name: &str| {
        let attributes = cookie
            .split(';')
            .skip(1)
            .filter_map(|part| part.split_once('='));
        attributes
            .filter(|(known, _)| known.trim().eq_ignore_ascii_case(name))
            .last()
            .map(|(_, value)| value.trim())
    };

    match last("max-age") {
        Some(age) => age == "0",
        None => last("expires")
            .is_some_and(|date| date.eq_ignore_ascii_case("Thu, 01 Jan 1970 00:00:00 GMT")),
    }
}

/// Splits the path off a `Set-Cookie` header. As in browsers, only the last `Path` attribute
/// counts. If that path is not absolute, the cookie has no path.
fn split_off_path(header: &str) -> (String, Option<&str>) {
    let mut parts = header.split(';').map(str::trim);
    let pair = parts.next().unwrap_or_default();
    let mut cookie = pair
        .strip_prefix(HOST_PREFIX)
        .map_or(pair.to_owned(), |rest| {
            format!("{HOST_PREFIX_SUBSTITUTE}{rest}")
        });
    let mut path = None;
    for attribute in parts.filter(|attribute| !attribute.is_empty()) {
        if cookie_name(attribute).eq_ignore_ascii_case("path") {
            path = attribute
                .split_once('=')
                .map(|(_, path)| path.trim())
                .filter(|path| path.starts_with('/'));
        } else {
            cookie.extend(["; ", attribute]);
        }
    }

    (cookie, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn confine(sent: &[&str], headers: &[&str]) -> Vec<String> {
        let headers: Vec<String> = headers.iter().map(|header| (*header).to_owned()).collect();
        let classes = ["bank".into(), "login".into()];
        CookieScope {
            class: "bank",
            owner_classes: &classes,
            request_cookies: sent.to_vec(),
            bytes_max: 200,
        }
        .confine(&headers)
    }

    #[test]
    fn a_cookie_reaches_its_owners_classes_and_no_other_path() {
        let both = [
            "a=1; HttpOnly; Path=/agents/bank",
            "a=1; HttpOnly; Path=/agents/login",
        ];

        for wide in [
            "a=1; Path=/; HttpOnly",
            "a=1;HttpOnly; path = /agents",
            "a=1; Path=/x; HttpOnly; PATH=/agents/",
        ] {
            assert_eq!(confine(&[], &[wide]), both, "{wide}");
        }

        assert_eq!(
            confine(&[], &["a=1; Path=/agents/login/x", "b=2; Path=/; Path=x"]),
            ["a=1; Path=/agents/login/x", "b=2"]
        );
        assert!(
            confine(
                &[],
                &[
                    "a=1; Path=/console",
                    "a=1; Path=/agents/shop",
                    "muster_session=1"
                ]
            )
            .is_empty()
        );

        assert_eq!(
            confine(&[], &["__Host-a=1; Secure; Path=/"])[0],
            "__Secure-Host-a=1; Secure; Path=/agents/bank"
        );
        assert_eq!(restore_host_prefix("__Secure-Host-a=1"), "__Host-a=1");
    }

    #[test]
    fn a_full_jar_takes_replacements_and_removals_only() {
        let large = |name: &str| format!("{name}={}", "x".repeat(120));
        assert_eq!(
            confine(&[&large("a")], &[&large("b"), &large("a"), "c="]),
            [large("a"), "c=".to_owned()]
        );
    }
}
