//! What an end user may address, set and see.

use serde_json::{Value, json};

use super::*;
use crate::agents::agent::AgentRegistration;
use crate::conversations::fixture::*;
use crate::outsiders::end_user::task_for_end_user;

fn settings(mut fields: Value) -> EndUserSettings {
    fields["agent_id"] = json!(CLIENT);
    parsed(fields)
}

/// The end user `ada` of an app with these settings. `targets` are those of her token.
fn ada(app: Value, targets: Option<&[&str]>) -> EndUser {
    let registration: AgentRegistration = parsed(
        json!({ "name": "App", "did": "did:web:app", "capabilities": ["chat"], "pricing_model": "fixed", "base_price": "1" }),
    );
    let now = Timestamp::default();
    let issuer = TokenIssuer::Provider("idp".into());
    EndUser {
        identity: EndUserIdentity {
            app: AppId::from_bytes([1; 16]),
            sub: "ada".into(),
            issuer,
            issued_at: now,
            expires_at: now,
        },
        settings: Arc::new(settings(app)),
        agent: Arc::new(
            registration
                .into_agent(CLIENT, None, now, &Limits::default())
                .unwrap(),
        ),
        targets: parsed(targets),
        claims: None,
        tags: Tags::default(),
    }
}

#[test]
fn a_turn_has_the_apps_terms_and_the_users_own_name() {
    let user = ada(
        json!({ "targets": ["*"], "task": { "tries_max": 2 } }),
        None,
    );
    let task = user
        .task_request(&parsed(
            json!({ "capability": "code", "external_client": "eve" }),
        ))
        .unwrap();
    assert_eq!(task.capability, "code");
    assert_eq!(task.tries_max, Some(2));
    assert_eq!(task.external_client.as_deref(), Some("ada"));
}

#[test]
fn an_end_user_cannot_set_a_tasks_terms() {
    let user = ada(json!({ "targets": ["*"] }), None);
    for (field, term) in [
        ("price", json!("1")),
        ("priority", json!("urgent")),
        ("metadata", json!({})),
    ] {
        assert_eq!(
            refusal(user.task_request(&parsed(json!({ field: term })))),
            (ErrorCode::Forbidden, field.into())
        );
    }
}

#[test]
fn a_token_narrows_the_apps_targets_and_cannot_widen_them() {
    let user = ada(
        json!({ "targets": ["code", "sales"] }),
        Some(&["code", "admin"]),
    );
    let check = |capability: &str| {
        user.check_target(&TaskRequest {
            capability: capability.into(),
            ..TaskRequest::default()
        })
    };

    assert_eq!(check("code"), Ok(()));
    assert_eq!(
        refusal(check("sales")),
        (ErrorCode::Forbidden, "capability".into())
    );
    assert_eq!(
        refusal(check("admin")),
        (ErrorCode::Forbidden, "capability".into())
    );
}

#[test]
fn an_end_user_owns_their_turns_and_only_those_other_tasks_that_are_within_their_targets() {
    let user = ada(json!({ "targets": ["*"] }), Some(&["code"]));
    let for_ada = |capability: &str| Task {
        capability: capability.into(),
        external_client: Some("ada".into()),
        ..task(1)
    };
    assert!(user.owns(&for_ada("code")));
    assert!(!user.owns(&for_ada("fraud")));
    assert!(
        user.owns(
            append(&mut empty_conversation(), for_ada("fraud"))
                .task()
                .unwrap()
        )
    );
}

#[test]
fn an_end_user_sees_no_instructions_and_only_options_of_their_own() {
    let said = json!({ "role": "assistant", "parts": [] });
    let context =
        json!([{ "role": "system", "parts": [] }, said, { "role": "developer", "parts": [] }]);
    let input =
        Json::from_value(&json!({ "text": "hi", "options": { "n": 1 }, "context": context }));
    let plain = Task { input, ..task(1) };
    assert_eq!(value(task_for_end_user(plain.clone()).input), Value::Null);

    let mut turn = append(&mut empty_conversation(), plain)
        .task()
        .unwrap()
        .clone();
    let shown = value(task_for_end_user(turn.clone()).input);
    assert_eq!(
        [&shown["text"], &shown["options"], &shown["context"]],
        [&json!("hi"), &Value::Null, &json!([said])]
    );
    turn.queue.options_by = Some(crate::tasks::record::questions::Respondent::Client);
    assert_eq!(
        value(task_for_end_user(turn).input)["options"],
        json!({ "n": 1 })
    );
}

#[test]
fn a_star_stands_for_every_capability_but_for_no_agent() {
    let user = ada(json!({ "targets": ["*"] }), None);
    let mut task = TaskRequest {
        capability: "code".into(),
        ..TaskRequest::default()
    };
    assert_eq!(user.check_target(&task), Ok(()));
    task.provider_agent_id = Some(WORKER.agent);
    assert_eq!(
        refusal(user.check_target(&task)),
        (ErrorCode::Forbidden, "provider_agent_id".into())
    );

    assert_eq!(
        ada(json!({ "targets": [WORKER.agent] }), None).check_target(&task),
        Ok(())
    );
}

#[test]
fn the_default_target_is_the_apps_usual_one_or_the_users_only_one() {
    let usual = ada(
        json!({ "targets": ["*"], "task": { "capability": "usual" } }),
        Some(&["code"]),
    );
    assert_eq!(usual.default_target(), Some(("usual".into(), None)));
    assert_eq!(
        ada(json!({ "targets": ["*"] }), Some(&["code"])).default_target(),
        Some(("code".into(), None))
    );

    assert_eq!(
        ada(json!({ "targets": ["*"] }), None).default_target(),
        None
    );
    assert_eq!(
        ada(json!({ "targets": ["a", "b"] }), None).default_target(),
        None
    );
}

#[test]
fn an_end_user_owns_only_tasks_of_the_apps_agent_in_their_own_name() {
    let user = ada(json!({ "targets": ["*"] }), None);
    let of = |client, name: Option<&str>| Task {
        client,
        external_client: name.map(Into::into),
        ..task(1)
    };
    assert!(user.owns(&of(CLIENT, Some("ada"))));
    assert!(!user.owns(&of(CLIENT, Some("eve"))));
    assert!(!user.owns(&of(CLIENT, None)));
    assert!(!user.owns(&of(WORKER.agent, Some("ada"))));
}

#[test]
fn wrong_settings_are_refused_by_their_field() {
    for (name, misfit, field) in [
        ("targets", json!([""]), "end_users.targets"),
        ("turns_per_minute", json!(0), "end_users.turns_per_minute"),
        (
            "jwks",
            json!({ "url": "u", "issuer": "", "audience": "a" }),
            "end_users.jwks.issuer",
        ),
        (
            "task",
            json!({ "priority": "high" }),
            "end_users.task.priority",
        ),
    ] {
        let mut fields = json!({ "targets": ["code"] });
        fields[name] = misfit;
        let checked = settings(fields).check(UserId::from_bytes([1; 16]), &Limits::default());
        assert_eq!(refusal(checked), invalid_payload(field));
    }
}

#[test]
fn a_providers_claims_become_tags() {
    let provider = |tags| {
        parsed::<IdentityProvider>(
            json!({ "url": "u", "issuer": "i", "audience": "a", "tags": tags }),
        )
    };
    let claims = Json::from_value(
        &json!({ "o": { "id": 7 }, "https://a.example/plan": "pro", "roles": ["a"] }),
    );
    let tags = provider(json!({ "org": "o.id", "plan": "https://a.example/plan", "team": "none" }))
        .tags_from_claims(&claims);
    assert_eq!(
        Json::from_value(&tags.unwrap()).as_str(),
        r#"{"org":"7","plan":"pro"}"#
    );

    assert!(
        provider(json!({ "role": "roles" }))
            .tags_from_claims(&claims)
            .unwrap_err()
            .contains("roles")
    );
}

#[test]
fn a_user_who_addresses_an_agent_names_only_capabilities_that_it_has() {
    let user = ada(json!({ "targets": [CLIENT, "faq"] }), None);
    let is_allowed = |capability, offered: &[&str]| {
        user.check_capability(capability, &parsed::<Vec<String>>(offered))
            .is_ok()
    };
    assert!(
        is_allowed("research", &["research"]) && is_allowed("chat", &[]) && is_allowed("faq", &[])
    );
    assert!(
        !is_allowed("other", &["research"])
            && !is_allowed("chat", &["research"])
            && !is_allowed("other", &[])
    );
}
