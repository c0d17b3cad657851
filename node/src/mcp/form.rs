//! Negotiates the response format: JSON or an event stream. `rmcp` requires clients to accept both,
//! so responses are converted here for those that accept only one.

use axum::body::Body;
use http::header::{ACCEPT, CONTENT_TYPE, HeaderMap, HeaderValue};
use http::{Method, Response};
use http_body_util::BodyExt;

use super::envelope;

const JSON: &str = "application/json";
const EVENTS: &str = "text/event-stream";
/// The `Accept` value that rmcp requires.
const BOTH: HeaderValue = HeaderValue::from_static("application/json, text/event-stream");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Json,
    /// An event stream, whose last event is the JSON-RPC response.
    Events,
}

/// Picks the format from `Accept`; `None` if neither is acceptable. A client gets events only if it
/// lists them or accepts nothing else: `*/*` suggests a simple client.
fn wanted(method: &Method, headers: &HeaderMap) -> Option<Form> {
    let accept_values = headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let mut ranges: Vec<String> = accept_values
        .flat_map(|value| value.split(','))
        .filter(|range| !is_excluded(range))
        .map(|range| {
            range
                .split(';')
                .next()
                .unwrap_or_default()
                .trim()
                .to_ascii_lowercase()
        })
        .filter(|range| !range.is_empty())
        .collect();

    if headers
        .get_all(ACCEPT)
        .iter()
        .all(|value| value.as_bytes().trim_ascii().is_empty())
    {
        ranges.push("*/*".to_owned());
    }

    let accepts_any = |names: &[&str]| {
        names
            .iter()
            .any(|name| ranges.iter().any(|range| range == name))
    };

    // A GET can only be answered with an event stream.
    let only_events = method == Method::GET;
    if accepts_any(&[EVENTS]) || only_events && accepts_any(&["text/*", "*/*"]) {
        return Some(Form::Events);
    }
    if !only_events && accepts_any(&[JSON, "application/*", "*/*"]) {
        return Some(Form::Json);
    }
    (!only_events && accepts_any(&["text/*"])).then_some(Form::Events)
}

/// Whether a media range is excluded by `q=0`.
fn is_excluded(range: &str) -> bool {
    range.split(';').skip(1).any(|parameter| {
        let (name, weight) = parameter.split_once('=').unwrap_or((parameter, ""));
        name.trim().eq_ignore_ascii_case("q")
            && weight
                .trim()
                .parse::<f32>()
                .is_ok_and(|weight| weight == 0.0)
    })
}

/// Picks the format and rewrites `Accept` for rmcp. A request that accepts neither is left for rmcp
/// to reject.
pub(super) fn choose(method: &Method, headers: &mut HeaderMap) -> Form {
    let preferred = wanted(method, headers);
    if preferred.is_some() {
        headers.insert(ACCEPT, BOTH);
    }
    preferred.unwrap_or(Form::Events)
}

pub(super) fn is_stream(headers: &HeaderMap) -> bool {
    headers
        .get(CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(EVENTS.as_bytes()))
}

/// Converts the response to a POST to `format`. It either waits for the last event of a stream, or
/// wraps JSON in an event.
pub(super) async fn fit(response: Response<Body>, format: Form) -> Response<Body> {
    let is_stream = is_stream(response.headers());
    if !response.status().is_success() || is_stream == (format == Form::Events) {
        return response;
    }

    let (mut head, body) = response.into_parts();
    // The body is produced locally in memory, so only a shutdown can truncate it.
    let bytes = body
        .collect()
        .await
        .map(http_body_util::Collected::to_bytes)
        .unwrap_or_default();
    if bytes.is_empty() {
        // An accepted notification has no body.
        return Response::from_parts(head, Body::empty());
    }

    let text = String::from_utf8_lossy(&bytes);
    let (content_type, body) = match format {
        Form::Events => (EVENTS, format!("event: message\ndata: {text}\n\n")),
        Form::Json => match answer_in(&text) {
            Some(json) => (JSON, json.to_owned()),
            None => return envelope::unanswered(),
        },
    };
    head.headers
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    Response::from_parts(head, Body::from(body))
}

/// The data of the last event that has any. Each event's data is one line: JSON has its line breaks
/// escaped.
fn answer_in(stream: &str) -> Option<&str> {
    let data = stream
        .lines()
        .rev()
        .filter_map(|line| line.strip_prefix("data:"));
    data.map(str::trim).find(|data| !data.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_gets_a_form_that_it_takes() {
        let json = Some(Form::Json);
        let events = Some(Form::Events);
        for (accept, to_post, to_get) in [
            ("application/json, text/event-stream", events, events),
            ("Text/Event-Stream", events, events),
            ("application/json", json, None),
            ("application/json;q=0.9;x=y", json, None),
            ("*/*", json, events),
            ("", json, events),
            ("application/*", json, None),
            ("application/*, text/*", json, events),
            ("text/*", events, events),
            ("application/json, text/event-stream;q=0", json, None),
            (
                "application/json;q=0, text/event-stream;q=0.1",
                events,
                events,
            ),
            ("text/html", None, None),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT, accept.parse().unwrap())]);
            assert_eq!(wanted(&Method::POST, &headers), to_post, "{accept}");
            assert_eq!(wanted(&Method::GET, &headers), to_get, "{accept}");
        }

        assert_eq!(wanted(&Method::POST, &HeaderMap::new()), json);
        let mut two = HeaderMap::new();
        two.append(ACCEPT, HeaderValue::from_static(JSON));
        two.append(ACCEPT, HeaderValue::from_static(EVENTS));
        assert_eq!(wanted(&Method::POST, &two), events);
    }

    #[test]
    fn the_answer_is_the_last_event_with_data() {
        let stream = "id: 1\nretry: 3000\ndata:\n\ndata: {\"a\":1}\n\n: alive\n\nid: 2\ndata: {\"b\":\"data:\"}\n\n";
        assert_eq!(answer_in(stream), Some("{\"b\":\"data:\"}"));
        assert_eq!(answer_in("id: 1\ndata:\n\n"), None);
    }
}
