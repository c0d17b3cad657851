//! Keeps a seller's tracebacks and step names from its buyer. A *seller* is a worker whose owner is
//! not the client's owner.
//!
//! An error is split when the seller reports it. Only the public part enters the task's state, from
//! which it reaches streams, webhooks, timelines and parent tasks. No reader has to remember to
//! hide anything. The whole error is kept in the queue record for the seller's side.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::questions::fingerprint;
use super::side::Side;
use super::underlying_error;
use crate::base::json::Json;
use crate::step_records::record::failed_step;

/// The details that describe the worker's code. A worker writes all other details for its client.
const PRIVATE_DETAILS: [&str; 3] = ["stack", "step", "traceback"];

/// The details in which an error quotes another error. A library's `strict_stop` has a `cause`, and
/// the error of a task that has run out of tries or time has a `last_error`.
const QUOTED_ERRORS: [&str; 2] = ["cause", "last_error"];
/// Each level of quotation is parsed again, so the depth is bounded. Muster's own errors need two.
const QUOTATION_DEPTH_MAX: usize = 4;

type Fields = BTreeMap<String, Json>;

/// Returns the error without its private details, or `None` if the error has none.
#[must_use]
pub fn without_private_details(error: &Json) -> Option<Json> {
    public_error_at_depth(error, 0)
}

fn public_error_at_depth(error: &Json, depth: usize) -> Option<Json> {
    let mut fields: Fields = error.parse().ok()?;

    // A JavaScript worker that serializes an `Error` puts `stack` beside `message`.
    let mut has_changed = remove_private_fields(&mut fields);
    if let Some(all_details) = fields.get("details") {
        // Oversized details were cut and stored as text, so they can no longer be taken apart.
        if all_details.as_str().starts_with("\"{") {
            fields.remove("details");
            has_changed = true;
        } else if let Ok(mut details) = all_details.parse::<Fields>()
            && remove_private_details(&mut details, depth)
        {
            fields.insert("details".into(), Json::from_value(&details));
            has_changed = true;
        }
    }

    has_changed.then(|| Json::from_value(&fields))
}

/// Returns whether there was a field to remove.
fn remove_private_fields(fields: &mut Fields) -> bool {
    let count = fields.len();
    fields.retain(|name, _| !PRIVATE_DETAILS.contains(&name.as_str()));
    fields.len() < count
}

/// Like [`remove_private_fields`], but also looks into the errors that the details quote.
fn remove_private_details(details: &mut Fields, depth: usize) -> bool {
    let mut has_changed = remove_private_fields(details);
    if depth == QUOTATION_DEPTH_MAX {
        return has_changed;
    }

    for name in QUOTED_ERRORS {
        if let Some(quoted) = details.get_mut(name)
            && let Some(public_error) = public_error_at_depth(quoted, depth + 1)
        {
            *quoted = public_error;
            has_changed = true;
        }
    }
    has_changed
}

/// An error with its private details. While the task is open, this is the last error that a seller
/// has reported. Afterwards, it is the seller's version of the task's error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateError {
    pub seller: Side,
    pub error: Json,
}

/// The fields of a library's error that show for whom its message was written.
#[derive(Deserialize)]
struct LibraryError {
    r#type: String,
    message: String,
    details: LibraryErrorDetails,
}

#[derive(Deserialize)]
struct LibraryErrorDetails {
    traceback: Option<String>,
    step: Option<Json>,
    user_message: Option<String>,
    #[serde(default)]
    client_fault: bool,
}

impl PrivateError {
    /// Returns whether the error's message, which the buyer receives, was probably not written for
    /// the buyer. `is_plain_failure` says that the handler has neither ruled out another try nor
    /// chosen its time, as happens with an uncaught exception.
    #[must_use]
    pub fn has_internal_message(&self, is_plain_failure: bool) -> bool {
        let Ok(error) = self.error.parse::<LibraryError>() else {
            return false;
        };
        // A worker without a library composes its errors for the client. A hosted agent's library also
        // sends no traceback, and reports a step's uncaught exception with the type `failed`.
        if error.details.traceback.is_none() {
            return error.r#type == "failed" && error.details.step.is_some();
        }
        if let Some(user_message) = error.details.user_message {
            return user_message != error.message;
        }

        match error.r#type.as_str() {
            "Fatal" | "Retry" | "RetryLater" => false,
            // The handler has passed on a child's error, which quotes the child's exception.
            "tries_exhausted" => true,
            _ => is_plain_failure && !error.details.client_fault,
        }
    }

    /// Returns the seller's version of the error with which the task has ended. Returns `None` if the
    /// task has ended for another reason than this error.
    #[must_use]
    pub fn for_ending(self, task_error: &Json) -> Option<Self> {
        let public_error = without_private_details(&self.error)?;
        let is_reported_error = |error: &Json| fingerprint(error) == fingerprint(&public_error);
        if is_reported_error(task_error) {
            return Some(self);
        }
        if !is_reported_error(&underlying_error(task_error)) {
            return None;
        }

        // The task has run out of tries or time, and its error quotes the last reported error.
        let mut fields: Fields = task_error.parse().ok()?;
        let mut details: Fields = fields.get("details")?.parse().ok()?;
        if let Some(step) = failed_step(&self.error) {
            details.insert("step".into(), Json::from_value(&step));
        }
        details.insert("last_error".into(), self.error);
        fields.insert("details".into(), Json::from_value(&details));
        Some(Self {
            seller: self.seller,
            error: Json::from_value(&fields),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::base::error_truncation::truncate_error;
    use crate::base::ids::AgentId;

    fn reported() -> Value {
        let details = json!({ "traceback": "line 7", "step": "cost", "field": "topic" });
        json!({ "type": "Fatal", "message": "no", "details": details })
    }

    fn public(error: &Value) -> Option<Value> {
        without_private_details(&Json::from_value(error)).map(|error| error.parse().unwrap())
    }

    #[test]
    fn only_the_details_about_the_code_are_private() {
        let for_buyer =
            json!({ "type": "Fatal", "message": "no", "details": { "field": "topic" } });

        assert_eq!(public(&reported()), Some(for_buyer.clone()));
        assert_eq!(public(&for_buyer), None);
        assert_eq!(public(&json!({ "type": "odd", "details": [1] })), None);

        let serialized = json!({ "type": "TypeError", "stack": "line 7" });
        assert_eq!(public(&serialized), Some(json!({ "type": "TypeError" })));
    }

    #[test]
    fn the_traceback_of_a_quoted_error_is_private() {
        let strict_stop = |cause| json!({ "type": "strict_stop", "details": { "cause": cause } });

        let for_buyer = strict_stop(public(&reported()).unwrap());
        assert_eq!(public(&strict_stop(reported())), Some(for_buyer));
    }

    #[test]
    fn a_truncated_traceback_stays_private() {
        let long = json!({ "type": "Fatal", "details": { "traceback": "line ".repeat(500) } });
        let truncated = truncate_error(Json::from_value(&long), 300);

        let for_buyer = public(&truncated.parse().unwrap());
        assert_eq!(for_buyer, Some(json!({ "type": "Fatal" })));
    }

    #[test]
    fn the_seller_gets_its_details_back_only_in_the_error_that_they_caused() {
        let for_seller = |task_error: Value| {
            let private = PrivateError {
                seller: Side {
                    agent: AgentId::from_bytes([1; 16]),
                    owner: None,
                },
                error: Json::from_value(&reported()),
            };
            let ending = private.for_ending(&Json::from_value(&task_error))?;
            ending.error.parse::<Value>().ok()
        };
        let for_buyer = without_private_details(&Json::from_value(&reported())).unwrap();
        let for_buyer: Value = for_buyer.parse().unwrap();

        let exhausted =
            json!({ "type": "tries_exhausted", "details": { "last_error": for_buyer } });
        let details = json!({ "last_error": reported(), "step": "cost" });
        assert_eq!(
            for_seller(exhausted),
            Some(json!({ "type": "tries_exhausted", "details": details }))
        );
        assert_eq!(for_seller(for_buyer), Some(reported()));
        assert_eq!(for_seller(json!({ "type": "cancelled" })), None);
    }
}
