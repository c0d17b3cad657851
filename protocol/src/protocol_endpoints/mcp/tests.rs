//! Targets as tools, and tasks in the form of the Tasks extension.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{
    ToolCallArguments, needs_output, parse_elicitation_response, target_of, task_state, tool_name,
    tools, typed_turn_request,
};
use crate::base::json::Json;
use crate::protocol_endpoints::fixture::*;
use crate::protocol_endpoints::follower::TaskOutput;
use crate::tasks::record::TaskOutcome;
use crate::tasks::record::questions::Respondent;

/// Whether a schema is an object whose fields are strings or numbers.
fn is_form(schema: &Json) -> bool {
    let is_flat = |field: &Value| field["type"] == "string" || field["type"] == "number";
    value(schema)["properties"]
        .as_object()
        .is_some_and(|fields| fields.values().all(is_flat))
}

fn result_of(outputs: &[Value], ending: Option<&TaskOutcome>) -> Value {
    value(super::call_result(
        TASK,
        &output_of(outputs, ending),
        Respondent::Owner,
    ))
}

fn with_schema(schema: Value) -> Value {
    json!({ "id": "q", "kind": "input", "schema": schema })
}

#[test]
fn a_tools_name_has_only_safe_characters_and_at_most_64() {
    assert_eq!(tool_name("code review/é-2"), "code_review__-2");
    assert_eq!(tool_name(&"x".repeat(65)), "x".repeat(64));
    assert_eq!(tool_name("code.review"), "code_review");
    assert_eq!(tool_name("3d-model"), "3d-model");
}

#[test]
fn each_target_has_one_tool_of_its_own_in_any_order() {
    let long = "x".repeat(64);
    let colliding =
        ["code.review", "code_review", "code review", "翻译", "总结"].map(str::to_owned);
    let mut targets = [
        &colliding[..],
        &[format!("{long}a"), format!("{long}b")][..],
    ]
    .concat();
    let names = |targets: &[String]| -> Vec<String> {
        tools(targets, &BTreeMap::new())
            .iter()
            .map(|tool| tool.required("name").unwrap())
            .collect()
    };

    let mut listed = names(&targets);
    assert_eq!(
        (listed.len(), listed[1].as_str()),
        (targets.len(), "code_review")
    );

    for (name, target) in listed.iter().zip(&targets) {
        assert_eq!(&tool_name(name), name, "it is safe");
        assert_eq!(target_of(&targets, name), Some(target.as_str()));
    }

    targets.reverse();
    targets.push("code.review".into());
    listed.reverse();
    assert_eq!(names(&targets), listed);
}

#[test]
fn other_arguments_reach_the_worker_as_data_and_empty_ones_count_as_absent() {
    let arguments =
        ToolCallArguments::parse(&parsed(json!({ "text": "hi", "task_id": "", "n": 1 }))).unwrap();
    assert_eq!(arguments.task_id, None);
    assert_eq!(
        worker_input(&arguments.to_turn_request())["message"]["parts"],
        json!([text("hi"), { "type": "data", "name": "arguments", "data": { "n": 1 } }])
    );

    assert_eq!(
        invalid_field(ToolCallArguments::parse(&parsed(
            json!({ "conversation": 7 })
        ))),
        "conversation"
    );
}

#[test]
fn a_result_has_the_answers_text_and_each_file_in_its_own_form() {
    let file = |url: &str, media_type: &str| json!({ "type": "file", "url": url, "media_type": media_type });
    let outputs = [
        json!({ "type": "reasoning", "text": "Hm." }),
        json!("See."),
        file(PNG, "image/png"),
        file("data:application/pdf;base64,AA==", "application/pdf"),
        file("https://example.com/a", "text/csv"),
    ];

    let content = json!([
        text("See."),
        { "type": "image", "data": "AA==", "mimeType": "image/png" },
        { "type": "resource", "resource": { "uri": "muster:file/4", "blob": "AA==", "mimeType": "application/pdf" } },
        { "type": "resource_link", "uri": "https://example.com/a", "name": "file", "mimeType": "text/csv" },
    ]);

    assert_eq!(
        result_of(&outputs, Some(&completed())),
        json!({ "resultType": "complete", "isError": false, "content": content })
    );
}

#[test]
fn an_output_that_is_no_string_comes_as_its_json() {
    let ending = TaskOutcome::completed(Json::from_value(&json!({ "total": 3 })));
    assert_eq!(
        result_of(&[], Some(&ending))["content"],
        json!([text(r#"{"total":3}"#)])
    );

    let beside_text = result_of(&[json!("Adding.")], Some(&ending));
    assert_eq!(
        beside_text["content"],
        json!([text("Adding."), text(r#"{"total":3}"#)])
    );
    assert_eq!(beside_text["structuredContent"], json!({ "total": 3 }));

    let list = TaskOutcome::completed(Json::from_value(&[3]));
    assert_eq!(
        result_of(&[], Some(&list))["structuredContent"],
        json!({ "result": [3] })
    );
}

#[test]
fn an_answer_must_name_its_question_once_the_task_has_asked_a_second_one() {
    let is_accepted = |arguments: Value, task| {
        let arguments = ToolCallArguments::parse(&parsed(arguments)).unwrap();
        arguments.check_names_question(task, "ok").is_ok()
    };
    let asking_one = task_asking(json!([approval()]));
    let asking_two = task_asking(json!([approval(), input()]));
    let mut asking_again = asking_one.clone();
    let waits = &mut asking_again.queue.waits;
    waits.answer_fingerprints.insert("first".into(), 1);

    assert!(is_accepted(json!({ "text": "yes" }), &asking_one));
    for task in [&asking_two, &asking_again] {
        let named = json!({ "text": "yes", "task_question_id": "ok" });
        assert!(!is_accepted(json!({ "text": "yes" }), task));
        assert!(is_accepted(named, task));
        assert!(is_accepted(json!({}), task));
    }
}

#[test]
fn a_failed_task_is_an_error_without_its_partial_text() {
    assert_eq!(
        result_of(&[json!("half")], Some(&failed())),
        json!({ "resultType": "complete", "isError": true, "content": [text("It broke.")] })
    );
}

#[test]
fn the_result_of_an_open_task_says_how_to_go_on() {
    let said = |outputs: &[Value]| {
        string(&result_of(outputs, None)["content"][0]["text"]).replace(TASK_ID, "T")
    };
    assert_eq!(
        said(&[]),
        "The task is still running. Call this tool again with task_id \"T\" and no text to wait for it."
    );

    assert_eq!(
        said(&[call("c"), wait(approval())]),
        "Do you approve? pay({\"eur\":10})\n\n\
         Call this tool again with task_id \"T\" and the answer as text. Only \"yes\" approves. \
         Also pass task_question_id \"ok\"."
    );
}

#[test]
fn an_approval_without_a_prompt_is_an_elicitation_that_names_its_call() {
    let asking = task_asking(json!([approval()]));
    assert!(needs_output(&asking));
    let shown = value(task_state(
        &asking,
        &output_of(&[call("c")], None),
        Respondent::Client,
        is_form,
    ));

    let params = json!({
        "mode": "form",
        "message": r#"Do you approve? pay({"eur":10})"#,
        "requestedSchema": { "type": "object", "properties": {} },
    });
    assert_eq!(shown["status"], "input_required");
    assert_eq!(
        shown["inputRequests"],
        json!({ "ok": { "method": "elicitation/create", "params": params } })
    );
}

#[test]
fn a_flat_schema_asks_for_its_fields_and_any_other_for_the_field_answer() {
    let requested = |schema: &Value| {
        let asking = task_asking(json!([with_schema(schema.clone())]));
        let shown = value(task_state(
            &asking,
            &TaskOutput::default(),
            Respondent::Client,
            is_form,
        ));
        shown["inputRequests"]["q"]["params"]["requestedSchema"]["properties"].clone()
    };

    let fields = json!({ "city": { "type": "string" } });
    assert_eq!(
        requested(&json!({ "type": "object", "properties": fields })),
        fields
    );
    assert_eq!(
        requested(&json!({ "type": "number" })),
        json!({ "answer": { "type": "number" } })
    );

    assert_eq!(
        requested(&json!({ "type": "array" })),
        json!({ "answer": { "type": "string", "description": r#"JSON that fits {"type":"array"}"# } })
    );
}

#[test]
fn a_question_for_the_owner_is_not_put_to_an_end_user() {
    let asking = task_asking(json!([{ "id": "ok", "kind": "approval", "to": "owner" }]));
    let shown = |respondent| {
        value(task_state(
            &asking,
            &TaskOutput::default(),
            respondent,
            is_form,
        ))
    };
    assert_eq!(shown(Respondent::Client)["status"], "working");
    assert_eq!(shown(Respondent::Client)["inputRequests"], Value::Null);
    assert_eq!(shown(Respondent::Owner)["status"], "input_required");
}

#[test]
fn a_task_has_the_status_failed_only_if_its_tries_or_its_time_ran_out() {
    let mut ended = task_asking(json!([]));
    let shown = |ended: &_, ending| {
        value(task_state(
            ended,
            &output_of(&[], Some(&ending)),
            Respondent::Client,
            is_form,
        ))
    };
    assert_eq!(
        shown(&ended, TaskOutcome::cancelled(None))["status"],
        "cancelled"
    );

    assert_eq!(shown(&ended, failed())["status"], "completed");
    assert_eq!(shown(&ended, failed())["result"]["isError"], true);
    ended.queue.is_dead_letter = true;
    assert_eq!(shown(&ended, failed())["status"], "failed");
    assert_eq!(
        shown(&ended, failed())["error"],
        json!({ "code": -32603, "message": "It broke.", "data": { "reason": "broken" } })
    );
}

#[test]
fn an_elicitations_result_becomes_the_answer() {
    let flat =
        with_schema(json!({ "type": "object", "properties": { "n": { "type": "number" } } }));
    let list = with_schema(json!({ "type": "array" }));
    for (question, action, content, field, expected) in [
        (approval(), "accept", json!({}), "value", json!(true)),
        (approval(), "decline", json!({}), "value", json!(false)),
        (
            input(),
            "accept",
            json!({ "answer": "Oslo" }),
            "value",
            json!("Oslo"),
        ),
        (input(), "cancel", json!({}), "error", json!("cancel")),
        (
            flat,
            "accept",
            json!({ "n": 1 }),
            "value",
            json!({ "n": 1 }),
        ),
        (
            list,
            "accept",
            json!({ "answer": "[1]" }),
            "value",
            json!([1]),
        ),
    ] {
        let response = parsed(json!({ "action": action, "content": content }));
        let answer = parse_elicitation_response(&parsed(&question), &response, is_form).unwrap();
        assert_eq!(
            answer_fields(&answer),
            json!({ "question": question["id"], field: expected })
        );
    }

    assert_eq!(
        invalid_field(parse_elicitation_response(
            &parsed(approval()),
            &parsed(json!({})),
            is_form
        )),
        "action"
    );
}

/// The tool's schema for this input's, and what a worker gets of these arguments.
fn typed(schema: &Value, sent: Value) -> (Value, Value) {
    let schema = Json::from_value(schema);
    let tool = value(&tools(&["t".into()], &BTreeMap::from([("t", schema.clone())]))[0]);
    let input = worker_input(&typed_turn_request(&parsed(sent), &schema));
    (
        tool["inputSchema"].clone(),
        input["message"]["parts"][0]["data"].clone(),
    )
}

#[test]
fn a_typed_inputs_fields_are_the_tools_arguments() {
    let fields =
        json!({ "order": { "type": "integer" }, "text": { "type": "string", "minLength": 1 } });
    let schema = json!({ "type": "object", "properties": fields, "required": ["order"] });
    let (listed, input) = typed(
        &schema,
        json!({ "order": 7, "text": "x", "conversation": "c", "note": null }),
    );
    assert_eq!(
        (&listed["required"], &listed["properties"]["text"]),
        (&json!(["order"]), &fields["text"])
    );
    assert_eq!(listed["properties"]["task_id"]["type"], "string");
    assert_eq!(input, json!({ "order": 7, "text": "x", "note": null }));

    let schema = json!({ "type": "object", "properties": { "order": { "type": "integer" } } });
    assert_eq!(
        typed(&schema, json!({ "order": 7, "text": "" })).1,
        json!({ "order": 7 })
    );
}

#[test]
fn a_typed_tool_never_requires_the_text_that_would_answer_a_question() {
    let fields = json!({ "order": { "type": "integer" }, "text": { "type": "string" } });
    let schema = json!({ "type": "object", "properties": fields, "required": ["text", "order"] });
    assert_eq!(typed(&schema, json!({})).0["required"], json!(["order"]));
}

#[test]
fn an_input_that_is_no_object_or_has_the_endpoints_names_is_one_argument() {
    let with =
        |name: &str| json!({ "type": "object", "properties": { name: { "type": "integer" } } });
    for schema in [
        with("task_id"),
        with("conversation"),
        with("text"),
        json!({ "type": "array" }),
    ] {
        let (listed, input) = typed(&schema, json!({ "input": { "task_id": 7 } }));
        assert_eq!(
            (&listed["properties"]["input"], input),
            (&schema, json!({ "task_id": 7 }))
        );
    }

    let (listed, _) = typed(
        &json!({ "$defs": { "Tree": with("n") }, "$ref": "#/$defs/Tree" }),
        json!({}),
    );
    assert_eq!(
        listed["properties"]["input"],
        json!({ "$ref": "#/$defs/Tree" })
    );
    assert_eq!(listed["$defs"]["Tree"], with("n"));
}
