//! Runs steps on an attempt whose requests are acknowledged at once.

use std::future::pending;

use super::*;
use crate::worker::attempt::interruptions::tests::new_attempt;
use crate::worker::attempt::state::Keeping;
use crate::worker::replay::stops::is_mismatch;

/// Runs `work` as the handler, until it returns or the attempt ends.
async fn run<T>(attempt: &Arc<Attempt>, work: impl Future<Output = T>) -> Option<T> {
    let acknowledging = async {
        loop {
            attempt.until(|state| state.replay.outbox.take()).await;
            attempt.change(AttemptState::acknowledge);
        }
    };
    tokio::select! {
        output = Box::pin(attempt.run_in(ROOT, work)) => Some(output),
        () = attempt.ended.cancelled() => None,
        never = acknowledging => never,
    }
}

/// Runs a step as `Task::step` does.
async fn step<T: Serialize + DeserializeOwned>(
    attempt: &Arc<Attempt>,
    step: Step,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let mut work = Some(Box::pin(work));
    Box::pin(step.with_user_code().run(attempt, || work.take())).await
}

fn fault_of(attempt: &Attempt) -> Error {
    attempt.state.lock().fault.clone().unwrap()
}

#[tokio::test]
async fn a_steps_key_depends_on_the_seed_and_not_on_a_record() {
    let key_with = async |seed: &str| {
        let mut attempt = new_attempt();
        attempt.key_seed = seed.to_owned();
        let attempt = Arc::new(attempt);
        let charge = step(&attempt, Step::new("charge"), idempotency_key(&attempt));
        run(&attempt, charge).await.unwrap().unwrap()
    };

    let key = key_with("first").await;
    assert_eq!(key_with("first").await, key);
    assert_ne!(key_with("second").await, key);
}

#[tokio::test]
async fn only_a_repeatable_step_without_a_timeout_may_be_dropped() {
    let repeatable = || Step::new("tool").repeatable();
    for (options, must_stay) in [
        (Step::new("tool"), true),
        (repeatable(), false),
        (repeatable().timeout(Duration::MAX), true),
    ] {
        let attempt = Arc::new(new_attempt());
        let look = async { Ok(attempt.state.lock().replay.has_unrepeatable_step()) };
        let looked = run(&attempt, step(&attempt, options, look)).await;
        assert_eq!(looked, Some(Ok(must_stay)));
    }
}

#[tokio::test]
async fn no_step_begins_while_the_task_is_kept() {
    let attempt = Arc::new(new_attempt());
    attempt.state.lock().keeping = Keeping::Kept;
    let mut charge = pin!(step(&attempt, Step::new("charge"), async { Ok(1) }));
    assert!(charge.as_mut().now_or_never().is_none());
    assert!(!attempt.state.lock().replay.is_open("/step:charge#1"));

    attempt.thaw();
    assert_eq!(run(&attempt, charge).await, Some(Ok(1)));
}

#[tokio::test]
async fn a_function_that_can_run_only_once_does_not_make_its_enclosing_step_run_again() {
    let attempt = Arc::new(new_attempt());
    let later = async { Err::<(), _>(Error::retry_later(Duration::ZERO)) };
    let inner = step(&attempt, Step::new("poll"), later);
    run(&attempt, step(&attempt, Step::new("tool"), inner)).await;
    assert_eq!(
        fault_of(&attempt),
        stops::step_not_retryable("poll", "tool")
    );
}

#[tokio::test]
async fn a_recorded_result_of_another_type_is_a_mismatch() {
    let attempt = Arc::new(new_attempt());
    let stored =
        json!([{ "number": 1, "key": "/step:count#1", "status": "completed", "result": "x" }]);
    let stored = serde_json::from_value(stored).unwrap();
    attempt.state.lock().restore(stored, &Value::Null, 2);

    run(
        &attempt,
        step::<u32>(&attempt, Step::new("count"), pending()),
    )
    .await;
    assert!(is_mismatch(&fault_of(&attempt)));
}
