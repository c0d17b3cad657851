//! Tests of statuses, chunks and endings.

use super::*;
use crate::streams::chunk::{ChunkKind, NewChunk};
use crate::tasks::fixture::TaskBuilder;

#[test]
fn final_states_are_final_and_begun_work_stays_where_it_is() {
    use TaskAction::*;
    use TaskStatus::*;
    for action in [Emit, Complete, Fail, Cancel, Reassign] {
        for status in [Completed, Failed, Cancelled] {
            let refusal = status.after(action).unwrap_err();
            assert_eq!((refusal.code, refusal.status), (ErrorCode::TaskNotActive, Some(status.as_str())));
        }
        assert!(Pending.after(action).is_ok());
    }
    assert_eq!(Pending.after(Emit), Ok(InProgress));
    assert!(InProgress.after(Reassign).is_err());
    assert_eq!(InProgress.after(Fail), Ok(Failed));
}

#[test]
fn a_final_state_stands_whatever_the_clocks_show() {
    let at = Timestamp::from_unix_ms;
    let task = |status, ms| {
        let builder = TaskBuilder::new(TaskId::from_bytes([1; 16]), AgentId::from_bytes([1; 16]));
        Task { status, updated_at: at(ms), ..builder.direct(AgentId::from_bytes([2; 16])) }
    };
    let (pending, begun) = (task(TaskStatus::Pending, 30_000), task(TaskStatus::InProgress, 30_001));
    assert!(begun.supersedes(&pending) && !pending.supersedes(&begun));
    for status in [TaskStatus::Completed, TaskStatus::Failed, TaskStatus::Cancelled] {
        let ended = task(status, 10);
        assert!(ended.supersedes(&begun) && !begun.supersedes(&ended), "{status:?}");
    }
}

fn chunk(json: &str) -> Result<NewChunk, ErrorCode> {
    let request: ChunkRequest = serde_json::from_str(json).map_err(|_| ErrorCode::MalformedRequest)?;
    request.into_chunk(Some("header"), &Limits::default()).map_err(|refusal| refusal.code)
}

#[test]
fn chunks_are_checked_alike_on_every_path() {
    let good = chunk(r#"{"content":"a\ud800b","kind":"chat","metadata":{"n":1}}"#).unwrap();
    assert_eq!((good.content, good.kind), ("a\u{FFFD}b".to_owned().into(), ChunkKind::Chat));
    assert!(chunk(r#"{"content":""}"#).unwrap().content.is_empty());
    assert_eq!(good.idempotency_key.as_deref(), Some("header"));
    assert_eq!(chunk(r#"{"content":"a","kind":null}"#).unwrap().kind, ChunkKind::Artifact);
    assert_eq!(
        chunk(r#"{"content":"a","idempotency_key":"k"}"#).unwrap().idempotency_key.as_deref(),
        Some("k")
    );
    let long = format!("{{\"content\":\"{}\"}}", "é".repeat(32 * 1024 + 1));
    for (json, code) in [
        ("{}", ErrorCode::InvalidContent),
        (long.as_str(), ErrorCode::InvalidContent),
        (r#"{"content":"a","kind":"video"}"#, ErrorCode::InvalidKind),
        (r#"{"content":"a","kind":7}"#, ErrorCode::InvalidKind),
        (r#"{"content":"a","metadata":[]}"#, ErrorCode::InvalidPayload),
        (r#"{"content":"a","idempotency_key":""}"#, ErrorCode::InvalidPayload),
        (r#"{"content":7}"#, ErrorCode::MalformedRequest),
    ] {
        assert_eq!(chunk(json).unwrap_err(), code, "{json}");
    }
}

#[test]
fn endings_name_their_event() {
    let (event, payload) = Ending::cancelled(None).event();
    assert_eq!((event, payload.as_str()), ("stream.error", r#"{"error":{"type":"cancelled"}}"#));
    let (event, payload) = Ending::completed(Json::null()).event();
    assert_eq!((event, payload.as_str()), ("stream.done", r#"{"result":null}"#));
}
