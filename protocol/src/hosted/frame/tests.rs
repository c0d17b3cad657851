//! Tests of valid and invalid host frames.

use serde_json::json;

use super::*;
use crate::hosted::edge::ClientProfile;
use crate::hosted::sizes::HostedSizeLimits;

fn read(text: &str) -> Result<FromHost, String> {
    let sizes = HostedSizeLimits {
        message_bytes_max: 1024 * 1024,
        database_bytes_max: 10 * 1024 * 1024,
    };
    super::parse(text, sizes)
}

#[test]
fn half_a_character_and_a_code_that_cannot_be_sent_end_no_link() {
    let sent = InstanceFrame::Send {
        to: MessageRecipients::One(2),
        body: HostedBody::Text("a\u{fffd}".into()),
    };
    assert_eq!(
        read(r#"{"t":"send","i":1,"to":2,"text":"a\ud83d","new":1}"#),
        Ok(FromHost::Instance(1, sent))
    );

    let closed = InstanceFrame::Close {
        client: 2,
        code: 1000,
        reason: String::new(),
        is_replaced: false,
    };
    assert_eq!(
        read(r#"{"t":"close","i":1,"c":2,"code":1006}"#),
        Ok(FromHost::Instance(1, closed))
    );
}

#[test]
fn frames_beyond_their_bounds_are_refused() {
    let class = json!({ "class": "a", "marketplace": "b" });
    let large = "x".repeat(1024 * 1024 + 1);
    for (frame, problem) in [
        (
            json!({ "t": "hello", "classes": vec![&class; 101] }),
            "100 classes",
        ),
        (
            json!({ "t": "hello", "classes": [class, class] }),
            "only one class",
        ),
        (
            json!({ "t": "hello", "classes": [{ "class": "a/b" }] }),
            "a class name must",
        ),
        (
            json!({ "t": "send", "i": 1, "to": 1, "text": large }),
            "a message must be at most",
        ),
        (
            json!({ "t": "state", "i": 1, "value": large }),
            "a state must be at most",
        ),
        (
            json!({ "t": "connection", "i": 1, "c": 1, "state": large[..65_536] }),
            "connection's state",
        ),
        (
            json!({ "t": "connection", "i": 1, "c": 1, "tags": vec!["a"; 11] }),
            "10 tags",
        ),
        (
            json!({ "t": "connection", "i": 1, "c": 1, "tags": [large[..257]] }),
            "256 characters",
        ),
        (json!({ "t": "pages", "i": 1, "size": 2_561 }), "2560 pages"),
        (
            json!({ "t": "pages", "i": 1, "size": 1, "put": { "0": "AA==" } }),
            "4096 bytes",
        ),
        (json!({ "t": "idle" }), "`i` (run id) is missing"),
        (json!({ "t": "fly", "i": 1 }), "unknown frame type"),
    ] {
        let error = read(&frame.to_string()).unwrap_err();
        assert!(error.contains(problem), "{problem}: {error}");
    }

    assert!(matches!(
        read(r#"{"t":"hello","slots":99999}"#),
        Ok(FromHost::Hello(Hello { slots: 10_000, .. }))
    ));
}

#[test]
fn a_wrong_question_is_answered_and_ends_no_link() {
    for (fields, problem) in [
        (
            r#""what":"wake","class":"a/b","name":"x""#,
            "a class name must",
        ),
        (
            r#""what":"wake","class":"a","name":"""#,
            "an agent name must",
        ),
        (
            r#""what":"call","class":"a","name":"x","args":{}"#,
            "`args` must be a list",
        ),
        (
            r#""what":"call","class":"a","name":"x","args":[],"level":9"#,
            "8 levels",
        ),
        (r#""what":"fly""#, "does not support the request type"),
    ] {
        let read = read(&format!(r#"{{"t":"ask","q":1,{fields}}}"#));
        assert!(
            matches!(&read, Ok(FromHost::Request(1, HostRequest::Invalid(why))) if why.contains(problem)),
            "{read:?}"
        );
    }
}

#[test]
fn the_largest_connections_and_database_come_in_frames_that_fit() {
    let profile = ClientProfile {
        state: Some(Json::from_value(&"x".repeat(16_000))),
        ..ClientProfile::default()
    };
    let lists = connection_frames(1, (0..500).map(|number| (number, &profile)));
    let listed = lists
        .iter()
        .map(|frame| frame.as_str().matches("\"c\":").count());
    assert_eq!(listed.sum::<usize>(), 500);

    let all = DatabasePages {
        size: 2_560,
        put: (0..2_560_u32)
            .map(|number| (number, number.to_be_bytes().repeat(1_024)))
            .collect(),
    };
    let frames = page_frames(1, &all);
    let mut again = DatabasePages::default();

    for frame in &frames {
        let Ok(FromHost::Instance(1, InstanceFrame::Pages { pages, .. })) = read(frame.as_str())
        else {
            panic!("no pages")
        };
        again.merge(pages);
    }

    assert!(
        again == all
            && frames
                .iter()
                .chain(&lists)
                .all(|frame| frame.as_bytes().len() < 512 * 1024)
    );
}
