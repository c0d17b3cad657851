//! Takes the [`AppOptions`] from one request, and gives them to another.

use std::collections::BTreeMap;

use super::TaskRequest;
use super::app_options::AppOptions;
use crate::base::json::{Json, is_default};

impl AppOptions {
    /// Takes the options from the request of an end user's turn. Returns `None` if it has none.
    #[must_use]
    pub fn of(request: &TaskRequest) -> Option<Box<Self>> {
        let options = Self {
            tags: request.tags.clone().unwrap_or_default(),
            metadata: request.metadata.clone(),
            max_price: request.max_price,
            priority: request.priority.clone(),
            deadline_ms: request.deadline_ms,
            hard_deadline: request.hard_deadline,
            tries_max: request.tries_max,
            lease_ms: request.lease_ms,
            quiet_ms: request.quiet_ms,
            review_ms: request.review_ms,
        };
        (!is_default(&options)).then(|| Box::new(options))
    }

    /// Gives a request each option that it does not set itself.
    pub fn pass_on_to(&self, request: &mut TaskRequest) {
        if !self.tags.is_empty() {
            let own_tags = request.tags.take().unwrap_or_default();
            request.tags = Some(self.tags.clone().with(&own_tags));
        }
        if request.deadline_ms.is_none() {
            // A deadline counts from the submission, and the app's was not meant to cover a delay.
            let delay_ms = request.delay_ms.unwrap_or(0);
            request.deadline_ms = self.deadline_ms.map(|ms| ms.saturating_add(delay_ms));
            request.hard_deadline = request.hard_deadline.or(self.hard_deadline);
        }

        request.metadata = request.metadata.take().or_else(|| self.metadata.clone());
        request.priority = request.priority.take().or_else(|| self.priority.clone());
        request.max_price = request.max_price.or(self.max_price);
        request.tries_max = request.tries_max.or(self.tries_max);
        request.lease_ms = request.lease_ms.or(self.lease_ms);
        request.quiet_ms = request.quiet_ms.or(self.quiet_ms);
        request.review_ms = request.review_ms.or(self.review_ms);
    }

    /// Like [`Self::pass_on_to`], for the JSON of a schedule's task, whose tags are inherited when the
    /// schedule is declared. Returns `None` if the task is not an object.
    #[must_use]
    pub fn added_to_json(&self, task: &Json) -> Option<Json> {
        let own_fields: BTreeMap<String, Json> = task.parse().ok()?;
        let mut fields: BTreeMap<String, Json> = Json::from_value(self).parse().ok()?;
        fields.remove("tags");
        if own_fields.contains_key("deadline_ms") {
            fields.remove("hard_deadline");
        }

        fields.extend(own_fields);
        Some(Json::from_value(&fields))
    }
}
