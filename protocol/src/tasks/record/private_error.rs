//! Keeps a seller's whole error for the seller's side. A *seller* is a worker whose owner is not the
//! client's owner. The task's own error has only what `outsiders::errors` shows to the buyer.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::questions::fingerprint;
use super::side::Side;
use super::{error_type, underlying_error};
use crate::base::json::Json;
use crate::step_records::record::failed_step;

type Fields = BTreeMap<String, Json>;

/// An error with its private details. While the task is open, this is the last error that a seller
/// has reported. Afterwards, it is the seller's version of the task's error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateError {
    pub seller: Side,
    pub error: Json,
    /// The hash of what the buyer got instead of `error`. Without it, only the types are compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    shown_fingerprint: Option<u64>,
}

impl PrivateError {
    #[must_use]
    pub fn new(seller: Side, error: Json, shown_error: &Json) -> Self {
        Self {
            seller,
            error,
            shown_fingerprint: Some(fingerprint(shown_error)),
        }
    }

    fn is_shown_as(&self, error: &Json) -> bool {
        match self.shown_fingerprint {
            Some(shown) => shown == fingerprint(error),
            None => error_type(error) == error_type(&self.error),
        }
    }

    /// Returns the seller's version of the error with which the task has ended. Returns `None` if the
    /// task has ended for another reason than this error.
    #[must_use]
    pub fn for_ending(self, task_error: &Json) -> Option<Self> {
        if self.is_shown_as(task_error) {
            return Some(self);
        }
        if !self.is_shown_as(&underlying_error(task_error)) {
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
        Some(Self::new(
            self.seller,
            Json::from_value(&fields),
            task_error,
        ))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::base::ids::AgentId;

    #[test]
    fn the_seller_gets_its_details_back_only_in_the_error_that_they_caused() {
        let details = json!({ "traceback": "line 7", "step": "cost" });
        let reported = json!({ "type": "Fatal", "message": "no", "details": details });
        let for_buyer = json!({ "type": "Fatal" });
        let for_seller = |task_error: Value| {
            let seller = Side {
                agent: AgentId::from_bytes([1; 16]),
                owner: None,
            };
            let shown_error = Json::from_value(&for_buyer);
            let private = PrivateError::new(seller, Json::from_value(&reported), &shown_error);
            let ending = private.for_ending(&Json::from_value(&task_error))?;
            ending.error.parse::<Value>().ok()
        };

        let exhausted =
            json!({ "type": "tries_exhausted", "details": { "last_error": for_buyer } });
        let details = json!({ "last_error": reported, "step": "cost" });
        assert_eq!(
            for_seller(exhausted),
            Some(json!({ "type": "tries_exhausted", "details": details }))
        );
        assert_eq!(for_seller(for_buyer.clone()), Some(reported.clone()));
        assert_eq!(for_seller(json!({ "type": "cancelled" })), None);
    }
}
