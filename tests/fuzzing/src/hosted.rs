//! Frames of the clients of hosted agents, and of their hosts.

use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::hosted::client::{self, ClientFrame};
use muster_protocol::hosted::frame::{self, FromHost, HostRequest, InstanceFrame};
use muster_protocol::hosted::names;
use muster_protocol::hosted::sizes::Sizes;
use muster_protocol::hosted::storage::Command;
use muster_protocol::hosted::timer::Timer;
use serde::de::IgnoredAny;

/// What is read is passed on as JSON that says the same, and a timer that repeats moves on.
pub fn hosted(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };

    if let Some(class) = names::class(text) {
        assert!(!class.contains(['/', '_']));
    }

    let is_read_again = |value: Json| {
        assert_eq!(
            client::read(client::state(&value).as_str()),
            Some(ClientFrame::Write {
                value,
                prefixed: false
            })
        );
    };

    match client::read(text) {
        Some(ClientFrame::Write { value, .. }) => is_read_again(value),
        Some(ClientFrame::Call { id, args, .. }) => {
            assert!(
                client::result(&id, Some(&args), true)
                    .parse::<IgnoredAny>()
                    .is_ok()
            )
        }
        Some(ClientFrame::Resume { .. }) | None => {}
    }

    match frame::read(text, Sizes::OF_OLDER_NODES) {
        Ok(FromHost::Of(_, InstanceFrame::State { value, .. })) => is_read_again(value),
        Ok(FromHost::Of(_, InstanceFrame::Ask(_, HostRequest::Store(Command::Schedule(wish))))) => {
            let Ok(timer) = Timer::new(
                *wish,
                Timestamp::from_unix_ms(1_764_000_000_123),
                "t".into(),
            ) else {
                return;
            };

            assert_eq!(Json::of(&timer).parse::<Timer>().unwrap().at, timer.at);
            assert!(timer.pause_after_ms(100) <= 3_600_000);
            let at = timer.at;
            assert!(
                timer
                    .after_run(Timestamp::from_unix_ms(at))
                    .is_none_or(|next| next.at > at)
            );
        }
        _ => {}
    }
}
