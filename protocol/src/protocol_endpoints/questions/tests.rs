//! Questions and answers among parts.

use serde_json::json;

use super::*;
use crate::protocol_endpoints::fixture::*;

#[test]
fn only_yes_approves_and_other_text_is_the_reason() {
    let answer = |text| answer_fields(&text_answer(&parsed(approval()), text));
    for text in ["yes", " Yes! ", "YES."] {
        assert_eq!(answer(text), json!({ "question": "ok", "value": true }));
    }
    for text in [
        "sure",
        "true",
        "approve",
        "Approved.",
        "I confirm",
        "yes, do it",
    ] {
        assert_eq!(answer(text), json!({ "question": "ok", "value": text }));
    }
    for text in [
        "no",
        "yes, but less",
        "",
        "not approved",
        "approved budget is used up",
        r#"{"approve":false}"#,
    ] {
        assert_eq!(
            answer(text),
            json!({ "question": "ok", "value": false, "reason": text })
        );
    }
}

#[test]
fn text_is_read_as_json_only_for_a_schema_that_is_not_a_string() {
    for (schema, text, expected) in [
        (json!(null), "7", json!("7")),
        (json!({ "type": "string" }), "7", json!("7")),
        (json!({ "type": "number" }), "7", json!(7)),
        (json!({ "type": "number" }), "seven", json!("seven")),
        (json!({ "type": "boolean" }), "no", json!(false)),
    ] {
        let question = parsed(json!({ "id": "q", "kind": "input", "schema": schema }));
        assert_eq!(
            value(text_answer(&question, text).value),
            expected,
            "{schema}"
        );
    }
}

#[test]
fn an_answer_closes_only_its_own_question() {
    let parts = parts(json!([
        wait(approval()),
        wait(input()),
        wait(client_tool()),
        answered("city", json!(1))
    ]));
    assert_eq!(
        value(open_questions(&parts)),
        json!([approval(), client_tool()])
    );
}

#[test]
fn a_question_without_a_prompt_names_its_call_unless_a_descendant_asks() {
    let of_child = json!({ "id": "x", "kind": "approval", "call": "c", "task_id": EARLIER_ID });
    let questions: Vec<TaskQuestion> = parsed(json!([approval(), input(), of_child]));
    assert_eq!(
        describe_questions(&questions, &parts(json!([call("c")]))),
        "Do you approve? pay({\"eur\":10})\nWhich city?\nDo you approve?"
    );
}

#[test]
fn a_text_answers_the_first_question_that_is_for_its_sender() {
    let open: Vec<TaskQuestion> =
        parsed(json!([{ "id": "staff", "kind": "approval", "to": "owner" }, input()]));
    assert_eq!(
        first_question_for(&open, Respondent::Client).unwrap().id,
        "city"
    );
    assert_eq!(
        first_question_for(&open, Respondent::Owner).unwrap().id,
        "staff"
    );
}

#[test]
fn a_call_is_closed_by_a_result_or_by_the_clients_answer_but_not_by_an_approval() {
    let open_after = |last: [_; 2]| {
        calls_without_result(&parts(json!([call("b"), call("c"), last[0], last[1]])))
    };
    assert_eq!(open_after([step(), result("c", "paid")]), ["b"]);
    assert_eq!(
        open_after([wait(client_tool()), answered("run", json!("Oslo"))]),
        ["b"]
    );

    assert_eq!(
        open_after([wait(approval()), answered("ok", json!(true))]),
        ["b", "c"]
    );
}

#[test]
fn a_result_as_text_is_its_denial_its_error_or_its_output() {
    for (part, expected) in [
        (
            json!({ "type": "tool_result", "denied": true }),
            "The call was denied.",
        ),
        (json!({ "type": "tool_result", "error": "No." }), "No."),
        (
            json!({ "type": "tool_result", "error": null, "output": "paid" }),
            "paid",
        ),
        (
            json!({ "type": "tool_result", "output": { "n": 1 } }),
            r#"{"n":1}"#,
        ),
    ] {
        assert_eq!(result_text(&parsed(part)), expected);
    }
}
