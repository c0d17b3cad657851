//! What clients of the realtime channels send, and the names and patterns in it.

use muster_protocol::realtime::bridge::{ServerMessage, agent_of, topic_of};
use muster_protocol::realtime::names::{check_channel, check_peer};
use muster_protocol::realtime::namespace::split_options;
use muster_protocol::realtime::pattern::Pattern;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::realtime::request::{ClientRequest, data_bytes, parse};
use muster_protocol::realtime::{DATA_BYTES_MAX, frame};
use serde_json::Value;
use serde_json::value::RawValue;

/// A frame; behind a `p`, a pattern and a name.
pub fn realtime(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    match text.strip_prefix('p') {
        Some(rest) => patterns(rest),
        None => frames(&text),
    }
}

/// What is taken is within its bounds, and every refusal can be told.
fn frames(text: &str) {
    let request = parse(text, 64);
    let id = request.id.map(RawValue::get);
    let problem = match request.request {
        Ok(ClientRequest::Subscribe {
            channel,
            options: wishes,
            ..
        }) => {
            assert_eq!(check_channel(&channel), Ok(()));
            assert!(
                wishes
                    .group
                    .is_none_or(|group| !group.is_empty() && group.len() <= 64)
            );
            None
        }
        Ok(ClientRequest::Publish { channel, data, key }) => {
            assert_eq!(check_channel(&channel), Ok(()));
            assert!(
                data_bytes(data.get()) <= DATA_BYTES_MAX && key.is_none_or(|key| !key.is_empty())
            );
            None
        }
        Ok(ClientRequest::Send { to, .. }) => {
            assert_eq!(check_peer(&to), Ok(()));
            None
        }
        Ok(_) => None,
        Err(problem) => Some(problem),
    };

    let told = frame::error(problem.unwrap_or(Problem::InternalError), id);
    let told: Value =
        serde_json::from_slice(&told).expect("a refusal is JSON, whatever it answers");
    assert_eq!(
        told["requestId"].as_str(),
        id.and_then(|id| serde_json::from_str::<String>(id).ok())
            .as_deref()
    );
    let _heard = ServerMessage::parse(text);
}

/// A pattern covers itself, and what it covers has no name that it does not match.
fn patterns(text: &str) {
    let (pattern, name) = text.split_once('\n').unwrap_or((text, text));
    if let Some((channel, _)) = split_options(name) {
        assert!(name.starts_with(channel) && !channel.is_empty());
    }

    assert!(agent_of(name).is_none() || name[..6].eq_ignore_ascii_case("agent-"));
    let _topic = topic_of(name, true);
    let Ok(pattern) = Pattern::parse(pattern) else {
        return;
    };

    assert!(pattern.covers(&pattern));
    if let Ok(other) = Pattern::parse(name)
        && pattern.covers(&other)
        && other.literal().is_some()
    {
        assert!(pattern.matches(&name.replace('\\', "")) || name.contains('\\'));
    }
}
