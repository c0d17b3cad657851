//! The status that an agent reports with a `status_update` message. It is stored under the key
//! `status` in the agent's metadata, so everyone who can see the agent also sees its status. That
//! key is reserved, so only a `status_update` can set it.
//!
//! An update changes only the fields that it names. The status is kept when the agent reconnects.
//! The time of the last update is stored with the status, so that resending an old message cannot
//! restore an old status. If a connected agent reports `offline`, it is listed as offline, but can
//! still be hired.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::agent::set_protected;
use super::discovery::Availability;
use crate::base::error_code::Refusal;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::limits::Limits;

/// The key under which the status is stored in an agent's metadata.
const STATUS_KEY: &str = "status";
/// The field that holds the update's time.
const UPDATED_AT_FIELD: &str = "updated_at";
/// The payload fields that are stored.
const STORED_FIELDS: [&str; 5] = [
    "availability",
    "load_percent",
    "health",
    "active_tasks",
    "progress",
];

type StatusFields = BTreeMap<String, Json>;

fn parse_status(metadata: &Json) -> StatusFields {
    let mut metadata: StatusFields = metadata.parse().unwrap_or_default();
    metadata
        .remove(STATUS_KEY)
        .and_then(|status| status.parse().ok())
        .unwrap_or_default()
}

/// Returns the availability that an agent has reported, which is online by default.
#[must_use]
pub fn availability(metadata: &Json) -> Availability {
    #[derive(Deserialize)]
    struct Metadata {
        status: Option<Status>,
    }
    #[derive(Deserialize)]
    struct Status {
        availability: Option<Availability>,
    }

    // Most agents report no availability, so search for the field's name before parsing the
    // metadata.
    if memchr::memmem::find(metadata.as_bytes(), b"\"availability\"").is_none() {
        return Availability::Online;
    }

    let reported = metadata
        .parse::<Metadata>()
        .ok()
        .and_then(|metadata| metadata.status?.availability);
    reported.unwrap_or(Availability::Online)
}

/// Returns the metadata with a status update merged in. Fields that the update omits are unchanged,
/// and `null` removes a field.
///
/// Returns `None` if the message is a resend (`is_repeat`) that has already been applied or
/// superseded. A new update is always applied. If this node's clock is behind, the new update could
/// look older than the previous one, so it is given a time just after the previous update's.
///
/// # Errors
/// Fails if the merged metadata is too large.
pub fn apply_update(
    metadata: &Json,
    payload: &Json,
    updated_at: Timestamp,
    is_repeat: bool,
    limits: &Limits,
) -> Result<Option<Json>, Refusal> {
    let mut status = parse_status(metadata);
    let previous_time: Option<Timestamp> = status
        .get(UPDATED_AT_FIELD)
        .and_then(|time| time.parse().ok());
    if is_repeat && previous_time.is_some_and(|previous_time| previous_time >= updated_at) {
        return Ok(None);
    }

    let updated_at = previous_time.map_or(updated_at, |previous_time| {
        updated_at.max(previous_time.plus_ms(1))
    });
    let mut payload: StatusFields = payload
        .parse()
        .map_err(|_| Refusal::invalid("payload: expected an object"))?;

    for name in STORED_FIELDS {
        match payload.remove(name) {
            None => {}
            Some(value) if value == Json::null() => {
                status.remove(name);
            }
            Some(value) => {
                status.insert(name.to_owned(), value);
            }
        }
    }

    status.insert(UPDATED_AT_FIELD.to_owned(), Json::from_value(&updated_at));
    let too_large = |refusal: Refusal| refusal.for_field("payload");
    set_protected(metadata, STATUS_KEY, Json::from_value(&status), limits)
        .map(Some)
        .map_err(too_large)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn json(text: &str) -> Json {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn what_is_said_is_merged_and_the_newest_stands() {
        let limits = Limits::default();
        let at = Timestamp::from_unix_ms;
        let first =
            json(r#"{"availability":"busy","load_percent":99.5,"extra":1,"progress":{"n": 1.0}}"#);
        let metadata = apply_update(
            &json(r#"{"region":"eu"}"#),
            &first,
            at(2_000),
            false,
            &limits,
        )
        .unwrap()
        .unwrap();

        assert_eq!(availability(&metadata), Availability::Busy);
        assert_eq!(
            metadata.as_str(),
            r#"{"region":"eu","status":{"availability":"busy","load_percent":99.5,"progress":{"n": 1.0},"updated_at":"1970-01-01T00:00:02.000Z"}}"#
        );
        let late = json(r#"{"availability":"online"}"#);
        assert_eq!(
            apply_update(&metadata, &late, at(1_999), true, &limits),
            Ok(None)
        );
        assert_eq!(
            apply_update(&metadata, &first, at(2_000), true, &limits),
            Ok(None),
            "the same again is the same"
        );

        let next = json(r#"{"availability":"away","progress":null,"active_tasks":2}"#);
        let metadata = apply_update(&metadata, &next, at(2_001), false, &limits)
            .unwrap()
            .unwrap();
        assert_eq!(
            metadata.as_str(),
            r#"{"region":"eu","status":{"active_tasks":2,"availability":"away","load_percent":99.5,"updated_at":"1970-01-01T00:00:02.001Z"}}"#
        );

        assert_eq!(availability(&metadata), Availability::Away);
        let large = json(&format!(
            r#"{{"progress":"{}"}}"#,
            "x".repeat(limits.agent_metadata_bytes_max)
        ));
        assert_eq!(
            apply_update(&metadata, &large, at(3_000), false, &limits)
                .unwrap_err()
                .field
                .as_deref(),
            Some("payload")
        );
    }

    #[test]
    fn what_is_said_at_a_node_whose_clock_is_behind_counts() {
        let limits = Limits::default();
        let at = Timestamp::from_unix_ms;
        let say = |metadata: &Json, availability: &str, said_at, is_repeat| {
            let payload = json(&format!(r#"{{"availability":"{availability}"}}"#));
            apply_update(metadata, &payload, said_at, is_repeat, &limits).unwrap()
        };
        let busy = say(&json("{}"), "busy", at(30_000), false).unwrap();
        let away = say(&busy, "away", at(1_000), false).unwrap();
        assert_eq!(availability(&away), Availability::Away);
        assert_eq!(
            say(&away, "busy", at(30_000), true),
            None,
            "an old one that is repeated brings nothing back"
        );
    }

    #[test]
    fn who_has_said_nothing_is_online() {
        for metadata in [
            "{}",
            r#"{"availability":"busy"}"#,
            r#"{"status":{}}"#,
            r#"{"x":{"availability":"busy"}}"#,
        ] {
            assert_eq!(
                availability(&json(metadata)),
                Availability::Online,
                "{metadata}"
            );
        }

        for (said, availability_is) in [
            ("online", Availability::Online),
            ("offline", Availability::Offline),
            ("busy", Availability::Busy),
            ("away", Availability::Away),
        ] {
            let metadata = json(&format!(r#"{{"status":{{"availability":"{said}"}}}}"#));
            assert_eq!(availability(&metadata), availability_is);
        }
    }
}
