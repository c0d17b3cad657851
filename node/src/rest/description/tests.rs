//! Checks that the OpenAPI document is valid for strict tools.

use std::collections::BTreeMap;

use super::*;

fn document() -> Value {
    crate::rest::document(&Limits::default())
}

/// Every operation with its path, and with the shared responses in place of their references.
fn operations(document: &Value) -> Vec<(String, Value)> {
    let paths = document["paths"].as_object().unwrap();
    let each = paths.iter().flat_map(|(path, item)| {
        item.as_object()
            .unwrap()
            .iter()
            .map(move |(method, operation)| (format!("{method} {path}"), operation.clone()))
    });
    let mut found: Vec<(String, Value)> = each.collect();

    for (_, operation) in &mut found {
        for response in operation["responses"].as_object_mut().unwrap().values_mut() {
            if let Some(reference) = response["$ref"].as_str() {
                *response = document.pointer(&reference[1..]).unwrap().clone();
            }
        }
    }

    assert!(found.len() > 90, "{}", found.len());
    found
}

#[test]
fn every_operation_has_an_id_of_its_own_a_tag_and_who_may_call_it() {
    let document = document();
    let schemes = document["components"]["securitySchemes"]
        .as_object()
        .unwrap();
    let mut ids = BTreeMap::new();
    for (name, operation) in operations(&document) {
        let id = operation["operationId"].as_str().unwrap().to_owned();
        let tag = operation["tags"][0].as_str().unwrap();
        assert!(id.starts_with(&format!("{tag}_")), "{name}: {id}");
        if let Some(other) = ids.insert(id, name.clone()) {
            panic!("{name} has the id of {other}");
        }

        for way in operation["security"].as_array().unwrap() {
            assert!(
                way.as_object()
                    .unwrap()
                    .keys()
                    .all(|scheme| schemes.contains_key(scheme)),
                "{name}: {way}"
            );
        }
    }
}

#[test]
fn every_answer_has_a_schema() {
    for (name, operation) in operations(&document()) {
        for (status, answer) in operation["responses"].as_object().unwrap() {
            let content = answer.get("content").and_then(Value::as_object);
            let has_schema = content
                .is_some_and(|content| content.values().all(|one| one.get("schema").is_some()));

            // There is nothing in a 204 that could have one.
            assert!(has_schema != (status == "204"), "{name}: {status}");
            assert!(
                answer["description"]
                    .as_str()
                    .is_some_and(|text| !text.is_empty()),
                "{name}: {status}"
            );
        }

        let says = |status| operation["responses"].get(status).is_some();
        if name.contains(" /v1/") {
            // They have the same refusals everywhere, and 400 for what is no JSON.
            assert!(says("400") && says("413"), "{name}");
            continue;
        }

        assert_eq!(
            operation.get("requestBody").is_some(),
            says("413") && says("415"),
            "{name}: what has a body can be too large, or no JSON"
        );
    }
}

/// The list filters and the compatibility checks read successful responses without following
/// references.
#[test]
fn only_errors_are_shared_and_few_are_written_out() {
    let mut written_out = Vec::new();
    visit(&document()["paths"], &mut |value| {
        for (status, response) in value["responses"].as_object().into_iter().flatten() {
            let is_shared = response.get("$ref").is_some();
            if status.as_str() < "400" {
                assert!(!is_shared, "{response}");
            } else if !is_shared {
                written_out.push(response.clone());
            }
        }
    });
    assert!(written_out.len() < 10, "{written_out:?}");
}

#[test]
fn every_reference_leads_somewhere() {
    let document = document();
    let names = references(&document);
    let missing: Vec<&String> = names
        .iter()
        .filter(|name| document["components"]["schemas"].get(name).is_none())
        .collect();
    assert!(missing.is_empty() && names.len() > 100, "{missing:?}");
}

/// Exactly one schema of a `oneOf` may fit; a null must not fit two.
#[test]
fn nothing_is_anything_or_null() {
    let document = document();
    let mut choices = 0;
    visit(&document, &mut |value| {
        let Some(choice) = value.get("oneOf").and_then(Value::as_array) else {
            return;
        };
        choices += 1;
        let may_be_null = choice
            .iter()
            .filter(|schema| accepts_any_value(schema) || schema["type"] == "null");
        assert!(may_be_null.count() <= 1, "{value}");
    });

    assert!(choices > 50, "{choices}");
    let mut before =
        json!({ "p": { "oneOf": [{ "type": "null" }, { "$ref": "#/components/schemas/Json" }] } });
    simplify_nullable_schemas(&mut before);
    assert_eq!(
        before,
        json!({ "p": { "$ref": "#/components/schemas/Json" } })
    );
}

#[test]
fn requests_may_give_amounts_as_numbers_and_answers_do_not() {
    let document = document();
    let amount = |schema: &str, field: &str| {
        document["components"]["schemas"][schema]["properties"][field].to_string()
    };
    assert!(amount("NewTransfer", "amount").contains("AmountGiven"));
    assert!(amount("NegotiationRequest", "amount").contains("AmountGiven"));

    let shown = amount("Negotiation", "base_price");
    assert!(
        shown.contains("/Amount") && !shown.contains("AmountGiven"),
        "{shown}"
    );

    // Types of requests are no types of answers, or the answers would seem to give numbers.
    for (name, operation) in operations(&document) {
        let reached = reachable_schemas(&document, references(&operation["responses"]));
        assert!(!reached.contains("AmountGiven"), "{name}");
    }
}
