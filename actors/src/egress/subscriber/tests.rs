//! Tests of outlets, and the outlets that other tests use.

use muster_protocol::wire::websocket::encoder;

use super::super::sink::tests::{Pipe, sink};
use super::*;

struct Nobody;

impl JoinOwner for Nobody {
    fn join_failed(&self, _outlet: SubscriberId) {}
}

fn nobody() -> Weak<dyn JoinOwner> {
    Weak::<Nobody>::new()
}

pub(crate) fn outlet(
    sink: &Arc<Sink>,
    id: SubscriberId,
    join_ref: &str,
    replaces: Option<&str>,
) -> Arc<SubscriberHandle> {
    let join_ref = Ref::from_text(join_ref);
    Arc::new(SubscriberHandle::new(
        id,
        nobody(),
        sink.clone(),
        SerializerVersion::V2,
        "t".into(),
        JoinRefs {
            join_ref: &join_ref,
            reference: &join_ref,
        },
        replaces.map(Ref::from_text),
    ))
}

/// The text messages in what a pipe took.
pub(crate) fn messages(pipe: &Pipe) -> Vec<String> {
    let bytes = pipe.taken();
    let mut rest = bytes.as_slice();
    let mut out = Vec::new();
    while let [0x81, len, tail @ ..] = rest {
        let (len, tail) = match len {
            126 => (
                usize::from(u16::from_be_bytes([tail[0], tail[1]])),
                &tail[2..],
            ),
            short => (usize::from(*short), tail),
        };
        out.push(String::from_utf8(tail[..len].to_vec()).unwrap());
        rest = &tail[len..];
    }

    assert!(rest.is_empty(), "{rest:?}");
    out
}

pub(crate) fn open_pipe() -> (Pipe, Arc<Sink>) {
    let pipe = Pipe::default();
    pipe.allow(100_000);
    let sink = sink(&pipe, 100_000);
    (pipe, sink)
}

#[test]
fn the_reply_comes_first_and_nothing_after_the_end() {
    let (pipe, sink) = open_pipe();
    let outlet = outlet(&sink, 1, "1", None);
    let payload = Json::empty_object();
    assert_eq!(
        outlet.push(WriteClass::Broadcast, "early", &payload),
        WriteOutcome::Accepted
    );

    assert_eq!(messages(&pipe), Vec::<String>::new());
    outlet.open(&Ref::from_text("1"), &payload);
    outlet.push(WriteClass::Broadcast, "later", &payload);
    outlet.leave(&Ref::from_text("2"));
    assert_eq!(
        outlet.push(WriteClass::Broadcast, "never", &payload),
        WriteOutcome::Closed
    );

    outlet.fail("never");
    outlet.reply(&Ref::from_text("3"), ReplyStatus::Ok, &payload);
    assert_eq!(
        messages(&pipe),
        [
            r#"["1","1","t","phx_reply",{"status":"ok","response":{}}]"#,
            r#"["1",null,"t","early",{}]"#,
            r#"["1",null,"t","later",{}]"#,
            r#"["1","2","t","phx_reply",{"status":"ok","response":{}}]"#,
            r#"["1","1","t","phx_close",{}]"#,
            r#"["1","3","t","phx_reply",{"status":"ok","response":{}}]"#,
        ]
    );
}

#[test]
fn the_close_of_a_replaced_join_follows_the_new_reply() {
    let (pipe, sink) = open_pipe();
    let old = outlet(&sink, 1, "5", None);
    old.open(&Ref::from_text("5"), &Json::empty_object());
    old.close_silently();
    let new = outlet(&sink, 2, "6", Some("5"));
    new.refuse(&Ref::from_text("6"), &Json::empty_object());
    assert_eq!(
        messages(&pipe)[1..],
        [
            r#"["6","6","t","phx_reply",{"status":"error","response":{}}]"#,
            r#"["5","5","t","phx_close",{}]"#,
        ]
    );
    assert!(new.is_closed());
}

#[test]
fn a_join_without_a_join_ref_pushes_with_its_ref() {
    let (pipe, sink) = open_pipe();
    let outlet = SubscriberHandle::new(
        1,
        nobody(),
        sink,
        SerializerVersion::V2,
        "t".into(),
        JoinRefs {
            join_ref: &Ref::NULL,
            reference: &Ref::from_text("9"),
        },
        None,
    );

    outlet.open(&Ref::from_text("9"), &Json::empty_object());
    outlet.push(WriteClass::Broadcast, "e", &Json::empty_object());
    assert_eq!(
        messages(&pipe),
        [
            r#"[null,"9","t","phx_reply",{"status":"ok","response":{}}]"#,
            r#"["9",null,"t","e",{}]"#
        ]
    );
}

#[test]
fn nothing_precedes_the_reply_or_follows_the_end_of_its_own_join() {
    let (pipe, sink) = open_pipe();
    let own = outlet(&sink, 1, "1", None);
    let other = outlet(&sink, 2, "2", None);

    let write = |text: &str| own.write(WriteClass::Stream, &[encoder::text(text.as_bytes())]);
    assert_eq!([write("a"), write("b")], [WriteOutcome::Accepted; 2]);
    assert!(messages(&pipe).is_empty(), "held while the join is pending");
    own.open(&Ref::from_text("1"), &Json::empty_object());
    assert_eq!(messages(&pipe)[1..], ["a", "b"]);
    assert_eq!([write("c"), write("d")], [WriteOutcome::Accepted; 2]);
    other.close_silently();
    assert_eq!([write("e"), write("f")], [WriteOutcome::Accepted; 2]);
    own.close_silently();
    assert_eq!([write("g"), write("h")], [WriteOutcome::Closed; 2]);
    assert_eq!(messages(&pipe), ["c", "d", "e", "f"]);
}
