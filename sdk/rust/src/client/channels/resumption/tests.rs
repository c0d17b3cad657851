//! Runs the cases of resumption that all libraries share.

use super::*;

fn apply(resumption: &mut Resumption, frame: &str) -> Vec<String> {
    let events = resumption.apply(serde_json::from_str(frame).unwrap());
    events.iter().map(summary).collect()
}

fn summary(event: &ChannelEvent) -> String {
    match event {
        ChannelEvent::Message(ChannelMessage { seq: Some(seq), .. }) => format!("message {seq}"),
        ChannelEvent::Message(_) => "message".to_owned(),
        ChannelEvent::Direct(_) => "direct".to_owned(),
        ChannelEvent::Joined { peer } => format!("joined {}", peer.id),
        ChannelEvent::Left { peer } => format!("left {}", peer.id),
        ChannelEvent::Gap { reason, .. } => format!("gap {}", json!(reason).as_str().unwrap()),
    }
}

#[test]
fn a_subscription_resumes_as_in_the_other_libraries() {
    let cases: BTreeMap<String, Value> =
        serde_json::from_str(include_str!("../../../../../tests/resumption.json")).unwrap();
    for (name, case) in cases {
        let options = &case["options"];
        let mut resumption = Resumption::new(SubscribeOptions {
            channel: case["channel"].as_str().unwrap_or("news").to_owned(),
            since: options["since"].as_u64(),
            last: options["last"].as_u64().unwrap_or(0),
            group: options["group"].as_str().map(str::to_owned),
            presence: options["presence"] == true,
            direct: options["direct"] == true,
        });

        for connection in case["connections"].as_array().unwrap() {
            let mut events = apply(&mut resumption, r#"{"type":"welcome","peerId":"me"}"#);
            let subscribe = resumption.subscribe_frame();
            for field in ["since", "last", "group"] {
                assert_eq!(subscribe[field], connection["start"][field], "{name}");
            }

            for frame in connection["frames"].as_array().unwrap() {
                events.extend(apply(&mut resumption, &frame.to_string()));
            }
            assert_eq!(json!(events), connection["events"], "{name}");
        }
    }
}

#[test]
fn unreadable_data_is_a_gap_and_is_not_requested_again() {
    let mut resumption = Resumption::new(SubscribeOptions::default());
    apply(&mut resumption, r#"{"type":"ack","seq":0}"#);

    // A `Value` can have at most 128 levels.
    let data = format!("{}{}", "[".repeat(200), "]".repeat(200));
    let frame = format!(r#"{{"type":"message","seq":1,"data":{data}}}"#);
    let events = apply(&mut resumption, &frame);
    assert_eq!(events, ["gap unreadable"]);
    assert_eq!(resumption.subscribe_frame()["since"], 1);
}
