//! Tells the server when the steps of an ended attempt have stopped. The server delays cleanups
//! until then, so that a refund cannot overtake the charge that it undoes.
//!
//! A step that has an undo, a blocking thread and a spawned Tokio task can keep running. Any other
//! step is dropped with the handler, and the report then says that a request may still arrive. See
//! `attempt::interruptions`. Most attempts end without running steps and send no report.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::timeout;

use crate::client::transport::api::task_path;
use crate::error::Result;
use crate::worker::attempt::handle::Attempt;
use crate::worker::replay::records::Record;

/// The handler's future is dropped on another thread, which gets this long to do so before the
/// future's steps count as still running.
const DROP_WITHIN: Duration = Duration::from_millis(100);
/// The server starts the cleanups after this time, even without a report.
const REPORT_WITHIN: Duration = Duration::from_secs(60);
/// A step that was cut short this long before the end of its attempt is no longer reported.
const CUT_MATTERS_FOR: Duration = Duration::from_secs(60);
/// The server's limit on the results in one report.
const RESULTS_MAX: usize = 100;

/// Tells the server if steps are still running after the attempt has ended, were cut short, or have
/// results to report. Returns true in that case, and the caller must then also call
/// [`report_stopped`].
pub async fn report_stopping(attempt: &Attempt) -> bool {
    attempt.step_code.close();
    let is_running = timeout(DROP_WITHIN, attempt.step_code.wait())
        .await
        .is_err();
    let has_news = {
        let state = &mut *attempt.state.lock();
        let last_cut = &mut state.interruptions.last_cut;
        *last_cut = last_cut.filter(|cut| cut.elapsed() < CUT_MATTERS_FOR);
        last_cut.is_some() || !state.unstored_results.is_empty()
    };
    if !is_running && !has_news {
        return false;
    }

    // If this report fails, the server does not delay the cleanups. The attempt must still end.
    let _ = post(attempt, "/stopping", json!({ "attempt": attempt.number() })).await;
    true
}

/// Waits until the handler and its steps have stopped, and then tells the server.
pub async fn report_stopped(attempt: &Attempt) {
    attempt.running.close();
    let stopped = async {
        attempt.step_code.wait().await;
        attempt.running.wait().await;
    };
    if timeout(REPORT_WITHIN, stopped).await.is_err() {
        return;
    }

    let unstored_results = std::mem::take(&mut attempt.state.lock().unstored_results);
    let results: Vec<_> = unstored_results
        .into_iter()
        .take(RESULTS_MAX)
        .map(|(key, result)| late_result(attempt, &key, result))
        .collect();

    let mut without_results = json!({ "attempt": attempt.number() });
    if attempt.state.lock().interruptions.last_cut.is_some() {
        without_results["interrupted"] = true.into();
    }

    let mut report = without_results.clone();
    report["results"] = json!(results);
    let sent = post(attempt, "/stopped", report).await;
    // The results may be too large. The undos can run without them, but not without the report.
    if sent.is_err_and(|error| !error.is_retryable()) && !results.is_empty() {
        let _ = post(attempt, "/stopped", without_results).await;
    }
}

/// Encodes a step's result as its record would.
fn late_result(attempt: &Attempt, key: &str, result: Value) -> Value {
    let mut record = Record::default();
    record.complete(result);
    let mut encoded = json!({ "step": key, "result": record.result, "state": record.state });
    let records = &attempt.state.lock().replay.records;
    records.add_origin(key, &mut encoded);
    encoded
}

async fn post(attempt: &Attempt, action: &str, report: Value) -> Result {
    let path = task_path(attempt.id(), action);
    let response = timeout(REPORT_WITHIN, attempt.api.post(&path, &report)).await;
    response
        .map_err(|_| attempt.api.unreachable("timed out"))?
        .map(drop)
}
