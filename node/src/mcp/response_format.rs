//! Negotiates the response format: JSON or an event stream. Some clients accept only one of the
//! two, but `rmcp` requires every request to accept both. So this module tells `rmcp` that the
//! client accepts both, and then converts the response.

use axum::body::Body;
use http::header::{ACCEPT, CONTENT_TYPE, HeaderMap, HeaderValue};
use http::{Method, Response};
use http_body_util::BodyExt;

use super::envelope;

const JSON: &str = "application/json";
const EVENTS: &str = "text/event-stream";
/// The `Accept` value that rmcp requires.
const ACCEPT_BOTH: HeaderValue = HeaderValue::from_static("application/json, text/event-stream");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum McpResponseFormat {
    Json,
    /// An event stream, whose last event is the JSON-RPC response.
    Events,
}

/// Picks the format from `Accept`, or returns `None` if the client accepts neither format. A client
/// gets events only if it lists them explicitly or cannot get JSON. A client that sends `*/*` gets
/// JSON, because it is probably too simple to read events.
fn preferred_format(method: &Method, headers: &HeaderMap) -> Option<McpResponseFormat> {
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
        return Some(McpResponseFormat::Events);
    }
    if !only_events && accepts_any(&[JSON, "application/*", "*/*"]) {
        return Some(McpResponseFormat::Json);
    }
    (!only_events && accepts_any(&["text/*"])).then_some(McpResponseFormat::Events)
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

/// Picks the response format, and rewrites `Accept` to list both formats, as rmcp requires. If the
/// client accepts neither format, the header is left unchanged, so that rmcp rejects the request.
pub(super) fn negotiate(method: &Method, headers: &mut HeaderMap) -> McpResponseFormat {
    let preferred = preferred_format(method, headers);
    if preferred.is_some() {
        headers.insert(ACCEPT, ACCEPT_BOTH);
    }
    preferred.unwrap_or(McpResponseFormat::Events)
}

pub(super) fn is_stream(headers: &HeaderMap) -> bool {
    headers
        .get(CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(EVENTS.as_bytes()))
}

/// Converts the response to a POST request into `format`. To turn an event stream into JSON, it
/// waits for the stream's last event. To turn JSON into a stream, it wraps the JSON in one event.
pub(super) async fn convert_response(
    response: Response<Body>,
    format: McpResponseFormat,
) -> Response<Body> {
    let is_stream = is_stream(response.headers());
    if !response.status().is_success() || is_stream == (format == McpResponseFormat::Events) {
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
        McpResponseFormat::Events => (EVENTS, format!("event: message\ndata: {text}\n\n")),
        McpResponseFormat::Json => match last_event_data(&text) {
            Some(json) => (JSON, json.to_owned()),
            None => return envelope::shutdown_response(),
        },
    };
    head.headers
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    Response::from_parts(head, Body::from(body))
}

/// Returns the data of the stream's last event, skipping events without data. An event's data is
/// always on one line, because JSON escapes line breaks.
fn last_event_data(stream: &str) -> Option<&str> {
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
        let json = Some(McpResponseFormat::Json);
        let events = Some(McpResponseFormat::Events);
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
            assert_eq!(
                preferred_format(&Method::POST, &headers),
                to_post,
                "{accept}"
            );
            assert_eq!(preferred_format(&Method::GET, &headers), to_get, "{accept}");
        }

        assert_eq!(preferred_format(&Method::POST, &HeaderMap::new()), json);
        let mut two = HeaderMap::new();
        two.append(ACCEPT, HeaderValue::from_static(JSON));
        two.append(ACCEPT, HeaderValue::from_static(EVENTS));
        assert_eq!(preferred_format(&Method::POST, &two), events);
    }

    #[test]
    fn the_answer_is_the_last_event_with_data() {
        let stream = "id: 1\nretry: 3000\ndata:\n\ndata: {\"a\":1}\n\n: alive\n\nid: 2\ndata: {\"b\":\"data:\"}\n\n";
        assert_eq!(last_event_data(stream), Some("{\"b\":\"data:\"}"));
        assert_eq!(last_event_data("id: 1\ndata:\n\n"), None);
    }
}
