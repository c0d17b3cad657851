//! Finds the questions of formats 0 and 1, whose digests cover the default answer.

use serde_json::Value;

use crate::worker::replay::digests::digest;
use crate::worker::replay::records::Records;

/// Returns the digests that an old record of this question may have.
pub fn old_question_digests(question: &Value) -> Vec<String> {
    let mut digests = vec![digest(question.clone())];
    // An approval has only two possible defaults, so it is found even if its default has changed.
    if question["kind"] == "approval" {
        for default in [true, false] {
            let mut variant = question.clone();
            variant["default"] = default.into();
            digests.push(digest(variant));
        }
    }
    digests
}

/// Returns the name in the record key of a question that has no id, if it has an old record.
pub fn old_question_name(records: &Records, parent: &str, question: &Value) -> Option<String> {
    records.oldest_format?;
    old_question_digests(question).into_iter().find(|name| {
        let stem = format!("{parent}/question:{name}");
        records.with_stem(&stem).next().is_some()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_old_approval_is_found_after_its_default_has_changed() {
        let approval =
            |default: bool| json!({ "kind": "approval", "prompt": "Go?", "default": default });
        let name = digest(approval(true));
        let stored = json!([{ "number": 1, "key": format!("/question:{name}#1") }]);
        let records = Records::new(serde_json::from_value(stored).unwrap(), Default::default());
        assert_eq!(
            old_question_name(&records, "", &approval(false)),
            Some(name)
        );
    }
}
