//! Tests the conversions of errors, and what Muster stores of an error.

use std::error::Error as StdError;

use anyhow::Context;

use super::*;
use crate::worker::{Task, Worker};

const CHAIN: &str = "cannot charge: the request failed: connection reset";

#[derive(Debug)]
struct Layer(&'static str, Option<Box<Layer>>);

impl fmt::Display for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl StdError for Layer {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(self.1.as_deref()?)
    }
}

fn layers() -> Layer {
    let root = Layer("connection reset", None);
    let request = Layer("the request failed", Some(Box::new(root)));
    Layer("cannot charge", Some(Box::new(request)))
}

fn declined() -> Error {
    Error::from(layers())
        .into_fatal()
        .with_code("declined")
        .with_details(json!({ "status": 402 }))
}

fn with_question_mark<E: From<Error>>(result: Result) -> Result<(), E> {
    result?;
    Ok(())
}

#[test]
fn the_stored_message_has_the_chain_of_sources() {
    let boxed: Box<dyn StdError + Send + Sync> = Box::new(layers());
    let errors = [
        Error::from(layers()),
        Error::from_boxed(boxed),
        Error::from_boxed(anyhow::Error::new(layers())),
    ];

    for error in errors {
        assert_eq!(error.to_report(None)["message"], CHAIN);
        assert_eq!(error.to_string(), "cannot charge");
        assert_eq!(format!("{error:#}"), CHAIN);
        assert!(!error.is_fatal());
    }
}

#[test]
fn a_source_that_the_message_quotes_is_not_repeated() {
    let source = Box::new(Layer("timed out", None));
    let error = Error::from(Layer("no reply (timed out)", Some(source)));
    assert_eq!(error.full_message(), "no reply (timed out)");
    assert_eq!(error.causes(), ["timed out"]);
}

#[test]
fn an_error_that_borrows_or_cannot_be_sent_still_converts() {
    let error = Error::from(std::sync::PoisonError::new(&std::rc::Rc::new(1)));
    assert!(error.to_string().contains("poisoned"));
}

#[test]
fn an_error_comes_back_unchanged_from_anyhow_and_from_boxes() {
    let in_anyhow: anyhow::Error = with_question_mark(Err(declined())).unwrap_err();
    let in_box: Box<dyn StdError> = with_question_mark(Err(declined())).unwrap_err();
    let in_sendable_box: Box<dyn StdError + Send + Sync> =
        with_question_mark(Err(declined())).unwrap_err();
    assert_eq!(format!("{in_anyhow:#}"), CHAIN);
    assert_eq!(in_anyhow.downcast_ref::<Error>(), Some(&declined()));

    for error in [
        Error::from_boxed(in_anyhow),
        Error::from_boxed(in_box),
        Error::from_boxed(in_sendable_box),
    ] {
        assert_eq!(error, declined());
        assert_eq!(error.full_message(), CHAIN);
    }
}

#[test]
fn context_does_not_make_a_fatal_error_retryable() {
    let error = Error::fatal("no funds").with_code("declined");
    let result: anyhow::Result<()> = with_question_mark(Err(error));
    let error = Error::from_boxed(result.context("order 7").unwrap_err());

    assert!(error.is_fatal());
    assert_eq!(error.code(), Some("declined"));
    assert_eq!(error.full_message(), "order 7: no funds");
}

#[test]
fn a_worker_accepts_handlers_and_steps_that_return_other_errors() {
    async fn price() -> Result<u32, Box<dyn StdError>> {
        Ok("3".parse()?)
    }
    async fn quote(task: Task) -> anyhow::Result<u32> {
        Ok(task.step("price", || adapt_errors(price())).await?)
    }

    let worker = Worker::new("http://127.0.0.1:1", "key").unwrap();
    let worker = worker.task("quote", 1, |task| adapt_errors(quote(task)));
    assert_eq!(worker.handlers.len(), 1);

    let failing = adapt_errors(async { Err::<(), _>(anyhow::Error::from(declined())) });
    assert_eq!(failing.now_or_never(), Some(Err(declined())));
}

#[test]
fn a_record_restores_the_code_and_the_causes() {
    let restored: Error = serde_json::from_str(&json!(declined()).to_string()).unwrap();
    assert_eq!(restored, declined());
    assert_eq!(restored.causes(), declined().causes());
    assert_eq!(restored.details()["status"], 402);
    assert_eq!(restored.to_report(None)["type"], "declined");
}

#[test]
fn a_record_with_only_the_required_fields_is_readable() {
    let thrown = r#"{"message":"no","kind":"Fatal","code":null,"details":null}"#;
    let restored: Error = serde_json::from_str(thrown).unwrap();
    assert_eq!(restored, Error::fatal("no"));
}

#[test]
fn only_the_handlers_own_message_is_shown_to_the_end_user() {
    let own = Error::for_user("Sold out.")
        .with_code("sold_out")
        .with_details(json!({ "stock": 0 }));
    let report = own.to_report(None);
    assert_eq!(report["details"]["user_message"], "Sold out.");
    assert!(report["details"]["stock"].is_null());

    let from_child = Error::from_task_error(&report).with_code("order_failed");
    assert!(from_child.to_report(None)["details"]["user_message"].is_null());
}

#[test]
fn another_owner_reads_only_the_messages_that_were_written_for_it() {
    let is_shared = |error: Error| error.to_failure_report(None)["details"]["for_client"] == true;
    let invalid_input = || Error::coded("invalid_input", "no number").into_fatal();

    assert!(is_shared(Error::client_fault("too long")));
    assert!(is_shared(invalid_input().about_own_task()));
    assert!(!is_shared(invalid_input()), "a child's error");
    assert!(!is_shared(Error::fatal("created in the library's source")));
    assert!(!is_shared(Error::new("the password is wrong")));
}

#[test]
fn a_parent_does_not_pass_on_that_it_was_a_childs_faulty_client() {
    let report = Error::client_fault("too long").to_report(None);
    assert_eq!(report["details"]["client_fault"], true);

    let from_child = Error::from_task_error(&report);
    assert!(from_child.to_report(None)["details"]["client_fault"].is_null());
}
