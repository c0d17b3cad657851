//! One task's handler calls another task's methods, as the callback of a shared client does.

use super::*;
use crate::worker::attempt::interruptions::tests::{begin, new_attempt};

fn text() -> Value {
    json!({ "type": "text", "text": "hello" })
}

#[tokio::test]
async fn the_step_of_another_attempt_is_no_scope() {
    let [own, other] = [new_attempt(), new_attempt()].map(Arc::new);
    let step = begin(&other, ROOT, "fetch");

    let scopes = other.run_in(&step, async { [own.scope(), other.scope()] });
    assert_eq!(scopes.await.map(Result::unwrap), [ROOT, step.as_str()]);
}

#[tokio::test]
async fn a_write_from_another_attempt_fails_the_task_while_a_step_runs() {
    let [own, other] = [new_attempt(), new_attempt()].map(Arc::new);
    begin(&own, ROOT, "fetch");

    let error = other.run_in(ROOT, own.write(text())).await.unwrap_err();
    assert!(error.to_string().contains("another task"), "{error}");
}

#[tokio::test]
async fn the_abandoned_thread_of_another_attempt_can_write() {
    let [own, other] = [new_attempt(), new_attempt()].map(Arc::new);
    let abandoned = CancellationToken::new();
    abandoned.cancel();

    let writing = ABANDONED.scope(abandoned, own.write(text()));
    other.run_in(ROOT, writing).await.unwrap();
}
