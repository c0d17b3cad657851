//! Frames of the clients of hosted agents, and of their hosts.

use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::hosted::client::{self, AgentClientFrame};
use muster_protocol::hosted::frame::{self, FromHost, HostRequest, InstanceFrame};
use muster_protocol::hosted::names;
use muster_protocol::hosted::sizes::HostedSizeLimits;
use muster_protocol::hosted::storage::InstanceStoreCommand;
use muster_protocol::hosted::timer::HostedTimer;
use muster_protocol::limits::Limits;
use serde::de::IgnoredAny;

/// What is read is passed on as JSON that says the same, and a timer that repeats moves on.
pub fn hosted(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };

    if let Some(class) = names::normalize_class(text) {
        assert!(!class.contains(['/', '_']));
    }

    let is_read_again = |value: Json| {
        assert_eq!(
            client::parse_frame(client::state_frame(&value).as_str()),
            Some(AgentClientFrame::SetState {
                value,
                prefixed: false
            })
        );
    };

    match client::parse_frame(text) {
        Some(AgentClientFrame::SetState { value, .. }) => is_read_again(value),
        Some(AgentClientFrame::Call { id, args, .. }) => {
            assert!(
                client::call_result_frame(&id, Some(&args), true)
                    .parse::<IgnoredAny>()
                    .is_ok()
            )
        }
        Some(AgentClientFrame::Resume { .. }) | None => {}
    }

    match frame::parse(text, HostedSizeLimits::from_limits(&Limits::default())) {
        Ok(FromHost::Instance(_, InstanceFrame::State { value, .. })) => is_read_again(value),
        Ok(FromHost::Instance(
            _,
            InstanceFrame::Request(_, HostRequest::Store(InstanceStoreCommand::SetTimer(wish))),
        )) => {
            let Ok(timer) = HostedTimer::new(
                *wish,
                Timestamp::from_unix_ms(1_764_000_000_123),
                "t".into(),
            ) else {
                return;
            };

            assert_eq!(
                Json::from_value(&timer).parse::<HostedTimer>().unwrap().at,
                timer.at
            );
            assert!(timer.pause_after_ms(100) <= 3_600_000);
            let at = timer.at;
            assert!(
                timer
                    .next_run(Timestamp::from_unix_ms(at))
                    .is_none_or(|next| next.at > at)
            );
        }
        _ => {}
    }
}
