//! What an outsider reads of a task's error.
//!
//! A seller's error is reduced when the seller reports it. Only the result enters the task's state,
//! from which it reaches streams, webhooks, timelines and parent tasks. Everybody else who is not
//! on the client's side gets the error reduced when they read it.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::base::json::Json;
use crate::tasks::record::budget::BUDGET_SPENT;
use crate::tasks::record::task_hold::REPLAY_DIVERGED;
use crate::tasks::record::warnings::STRICT_STOP;
use crate::tasks::record::{TaskOutcome, error_type, underlying_error};

/// An error with one of these fields describes an exception, or has a separate text for its readers.
/// The libraries put `traceback` into every error.
const EXCEPTION_FIELDS: [&str; 5] = ["last_error", "stack", "step", "traceback", "user_message"];
/// The errors with which a library stops a task. Their messages name steps.
const LIBRARY_STOPS: [&str; 2] = [REPLAY_DIVERGED, STRICT_STOP];
/// The type of an error whose `field` is a part of the client's own input.
const INVALID_INPUT: &str = "invalid_input";

type Fields = BTreeMap<String, Json>;

/// All that an outsider can read of an error.
#[derive(Serialize)]
struct ShownError {
    r#type: String,
    message: String,
    #[serde(skip_serializing_if = "ShownDetails::is_empty")]
    details: ShownDetails,
}

#[derive(Default, PartialEq, Serialize)]
struct ShownDetails {
    /// The text for the buyer's end user.
    #[serde(skip_serializing_if = "Option::is_none")]
    user_message: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    client_fault: bool,
    /// The code of the warning that has stopped a strict worker.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    field: Option<String>,
}

impl ShownDetails {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

fn field<T: DeserializeOwned>(object: &Json, name: &str) -> Option<T> {
    object.parse::<Fields>().ok()?.get(name)?.parse().ok()
}

fn detail<T: DeserializeOwned>(error: &Json, name: &str) -> Option<T> {
    field(&field::<Json>(error, "details")?, name)
}

fn type_of(error: &Json) -> String {
    error_type(error).unwrap_or_else(|| "failed".into())
}

/// Returns whether an agent without a library has composed this error. Such an agent writes its
/// errors for its client.
#[must_use]
pub fn is_composed_for_client(error: &Json) -> bool {
    let describes_exception = |object: &Json| {
        let fields: Fields = object.parse().unwrap_or_default();
        EXCEPTION_FIELDS
            .iter()
            .any(|name| fields.contains_key(*name))
    };
    let details = field(error, "details").unwrap_or_else(Json::null);
    // Oversized details were cut and stored as text, so their fields are unknown.
    let are_details_cut = details.as_str().starts_with("\"{");

    !are_details_cut
        && !describes_exception(error)
        && !describes_exception(&details)
        && !LIBRARY_STOPS.contains(&type_of(error).as_str())
}

/// Returns the text that a handler has written for its client, if it has written one. A library sets
/// `for_client` on a `Fatal` or a `Retry` that the handler has raised itself.
#[must_use]
pub fn text_for_client(error: &Json) -> Option<String> {
    let is_for_client = detail(error, "for_client") == Some(true);
    detail(error, "user_message").or_else(|| field(error, "message").filter(|_| is_for_client))
}

fn generic_message_for_buyer(error_type: &str) -> &'static str {
    match error_type {
        "invalid_amount" => {
            "The provider could not complete the task. If it charges for usage, `up_to` may be missing or too low."
        }
        _ => "The provider could not complete the task.",
    }
}

/// Returns what a buyer gets instead of a seller's error, or `None` if the buyer may read all of it.
#[must_use]
pub fn error_for_buyer(error: &Json) -> Option<Json> {
    if is_composed_for_client(error) {
        return None;
    }

    let error_type = type_of(error);
    let details = ShownDetails {
        user_message: detail(error, "user_message"),
        client_fault: detail(error, "client_fault") == Some(true),
        warning: detail(error, "warning").filter(|_| error_type == STRICT_STOP),
        field: detail(error, "field").filter(|_| error_type == INVALID_INPUT),
    };
    let generic_message = generic_message_for_buyer(&error_type);
    Some(Json::from_value(&ShownError {
        r#type: error_type,
        message: text_for_client(error).unwrap_or_else(|| generic_message.into()),
        details,
    }))
}

fn without_workers_text(error: &Json) -> ShownError {
    let error_type = type_of(error);
    let message = match error_type.as_str() {
        "cancelled" | "superseded" => "The answer was stopped.",
        BUDGET_SPENT => "The spending limit has been reached.",
        _ => "The answer could not be completed.",
    };
    ShownError {
        r#type: error_type,
        message: message.into(),
        details: ShownDetails::default(),
    }
}

fn with_user_message(error: &Json) -> ShownError {
    let mut shown = without_workers_text(error);
    if let Some(user_message) = detail(&underlying_error(error), "user_message") {
        shown.message = user_message;
    }
    shown
}

/// Returns an error with the same type and a generic message.
#[must_use]
pub fn generic_error(error: &Json) -> Json {
    Json::from_value(&without_workers_text(error))
}

/// Returns an error for somebody who is not on the side of the task's client, such as an end user,
/// or a buyer that reads the stream of a seller's child.
#[must_use]
pub fn error_for_outsider(error: &Json) -> Json {
    Json::from_value(&with_user_message(error))
}

/// Like [`error_for_outsider`], for a seller that reads another worker's turn of a conversation. The
/// seller must also know whether that worker has refused the turn's message.
pub(super) fn error_of_other_worker(error: &Json) -> Json {
    let mut shown = with_user_message(error);
    shown.details.client_fault = detail(error, "client_fault") == Some(true);
    Json::from_value(&shown)
}

/// Applies [`error_for_outsider`] to the outcome of a task that has not completed.
#[must_use]
pub fn outcome_for_outsider(outcome: TaskOutcome) -> TaskOutcome {
    let shown_error = outcome.output_and_error().1.map(error_for_outsider);
    let TaskOutcome { status, document } = outcome;
    TaskOutcome {
        status,
        document: shown_error.unwrap_or(document),
    }
}
