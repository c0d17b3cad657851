//! Checks the options of `task.call`, `task.start` and `task.map`, and finds their records in a
//! retry.

use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::json::replace_text;
use crate::worker::attempt::handle::Attempt;

/// Rejects the `key` option, because a replay finds a child by a key that the library generates.
/// `field` returns a field of the child's request, or null.
pub fn check_child_options<'a>(
    attempt: &Attempt,
    method: &str,
    field: impl Fn(&str) -> &'a Value,
) -> Result {
    let parent_id = field("parent_task_id");
    if !parent_id.is_null() && parent_id.as_str() != Some(attempt.id()) {
        let message = "The option `parent_task_id` has no effect, because a child belongs to the \
             task that creates it. Remove it.";
        attempt.fail_if_new(Error::coded("invalid_payload", message))?;
    }
    if field("key").is_null() {
        return Ok(());
    }

    let message = format!(
        "task.{method}() does not accept `key`, because a child belongs to one parent. A replay never \
         repeats a child, so you can remove `key`. To share one task between several parents, submit it \
         with a client and that `key` inside a step"
    );
    Err(Error::coded("invalid_payload", message)
        .with_details(json!({ "field": "key" }))
        .into_fatal())
}

/// The values from which the record key of a child or a cleanup is computed.
#[derive(Debug, PartialEq, Eq)]
pub struct ChildIdentity {
    pub id: Option<String>,
    pub input: Value,
}

impl ChildIdentity {
    /// Returns the values under which an earlier task of the same work recorded the operation.
    ///
    /// A retry has a new task id. If the handler has put that id into the input, the record has an
    /// earlier id in its place. Without such a record, the values are returned unchanged.
    pub fn into_recorded(self, attempt: &Attempt, has_record: impl Fn(&Self) -> bool) -> Self {
        self.with_earlier_id(attempt.id(), &attempt.task.earlier_task_ids, &has_record)
    }

    fn with_earlier_id(
        self,
        own_id: &str,
        earlier_ids: &[String],
        has_record: &dyn Fn(&Self) -> bool,
    ) -> Self {
        let mentions_own_id = || json!([self.id, self.input]).to_string().contains(own_id);
        if earlier_ids.is_empty() || !mentions_own_id() || has_record(&self) {
            return self;
        }

        for earlier_id in earlier_ids.iter().rev() {
            let earlier = Self {
                id: self.id.as_ref().map(|id| id.replace(own_id, earlier_id)),
                input: replace_text(&self.input, own_id, earlier_id),
            };
            if has_record(&earlier) {
                return earlier;
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(task_id: &str) -> ChildIdentity {
        ChildIdentity {
            id: Some(format!("pay {task_id}")),
            input: json!({ task_id: [format!("order {task_id}"), 0.1] }),
        }
    }

    fn found_with(recorded: &[&str]) -> ChildIdentity {
        let earlier_ids = ["t1".to_owned(), "t2".to_owned()];
        let has_record =
            |identity: &ChildIdentity| recorded.iter().any(|id| order(id) == *identity);
        order("t3").with_earlier_id("t3", &earlier_ids, &has_record)
    }

    #[test]
    fn a_retry_uses_the_newest_task_id_that_has_a_record() {
        assert_eq!(found_with(&["t1"]), order("t1"));
        assert_eq!(found_with(&["t1", "t2"]), order("t2"));
        assert_eq!(found_with(&["t1", "t3"]), order("t3"));
        assert_eq!(found_with(&[]), order("t3"));
    }
}
