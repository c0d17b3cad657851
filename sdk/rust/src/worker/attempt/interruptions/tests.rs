//! Polls handlers by hand, so that no test depends on time.

use std::future::pending;
use std::sync::Arc;

use futures_util::FutureExt;
use serde_json::json;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::client::transport::api::Api;
use crate::client::transport::channel::Channel;
use crate::worker::attempt::assignment::Assignment;
use crate::worker::attempt::handle::WorkerServices;
use crate::worker::attempt::signing::WorkerAgent;
use crate::worker::attempt::stop_reason::StopReason;
use crate::worker::replay::records::RecordKind;
use crate::worker::replay::scope::OperationIdentity;

pub fn new_attempt() -> Attempt {
    let api = Api::new("http://127.0.0.1:1", "key", "MUSTER_KEY").unwrap();
    let services = WorkerServices {
        channel: Arc::new(Channel::new(api, "a", "work")),
        agent: Arc::new(WorkerAgent::new("a", None)),
        log: Arc::new(|_: &str| {}),
        drain: CancellationToken::new(),
        step_wrapper: None,
        clock_lead_ms: 0,
    };
    let assignment = Assignment::parse(json!({ "task": { "id": "t" } })).unwrap();
    let task_json = assignment.task_json;
    Attempt::new(services, assignment.task, task_json, assignment.options)
}

pub fn begin(attempt: &Attempt, parent: &str, name: &str) -> String {
    let identity = OperationIdentity::new(RecordKind::Step, format!("step:{name}"), name, None);
    let replay = &mut attempt.state.lock().replay;
    replay.enter(parent, identity, true).unwrap()
}

fn start<F: Future>(mut handler: Pin<&mut F>) {
    let polling = poll_fn(|context| poll_handler(handler.as_mut(), context));
    assert!(polling.now_or_never().is_none());
}

fn has_cut(attempt: &Attempt) -> bool {
    attempt.state.lock().interruptions.last_cut.is_some()
}

#[tokio::test]
async fn a_step_with_an_undo_finishes_while_the_rest_of_the_handler_halts() {
    let attempt = new_attempt();
    let charge = begin(&attempt, ROOT, "charge");
    let search = begin(&attempt, ROOT, "search");
    let (respond, response) = oneshot::channel();
    let (deliver, mut receipt) = oneshot::channel();
    let charging = async {
        let value: u32 = watch_step(&attempt, &charge, true, response).await.unwrap();
        deliver.send(value).unwrap();
        Ok(())
    };
    let waiting = attempt.unless_ended(pending::<()>());
    let mut handler = pin!(futures_util::future::try_join(charging, waiting));
    start(handler.as_mut());

    attempt.lose(StopReason::Cancelled);
    let is_interrupted = |key: &str| {
        IS_OUTLIVING.sync_scope(true, || {
            until_interrupted(&attempt, key).now_or_never().is_some()
        })
    };
    assert!(is_interrupted(&search) && !is_interrupted(&charge));
    let mut outliving = pin!(outlive(&attempt, handler));
    assert!(outliving.as_mut().now_or_never().is_none());

    respond.send(7).unwrap();
    outliving.await;
    assert_eq!(receipt.try_recv(), Ok(7));
    assert!(!has_cut(&attempt));
}

#[tokio::test]
async fn a_step_without_an_undo_is_cut_short() {
    let attempt = new_attempt();
    let search = begin(&attempt, ROOT, "search");
    let mut handler = Box::pin(watch_step(&attempt, &search, false, pending::<()>()));
    start(handler.as_mut());
    assert!(!must_outlive(&attempt));

    drop(handler);
    assert!(has_cut(&attempt));
}

#[tokio::test]
async fn a_step_inside_a_step_with_an_undo_is_protected() {
    let attempt = new_attempt();
    let order = begin(&attempt, ROOT, "order");
    let charge = begin(&attempt, &order, "charge");
    let charging = watch_step(&attempt, &charge, false, pending::<()>());
    let mut handler = Box::pin(watch_step(&attempt, &order, true, charging));
    start(handler.as_mut());
    assert!(must_outlive(&attempt));

    drop(handler);
    assert!(has_cut(&attempt) && !must_outlive(&attempt));
}

#[tokio::test]
async fn a_step_that_waits_for_an_operation_or_a_thread_is_not_cut_short() {
    let attempt = new_attempt();
    let order = begin(&attempt, ROOT, "order");
    begin(&attempt, &order, "defer");
    let mut handler = Box::pin(watch_step(&attempt, &order, true, pending::<()>()));
    start(handler.as_mut());
    assert!(!must_outlive(&attempt));
    drop(handler);

    let print = begin(&attempt, ROOT, "print");
    let printing = async {
        let _thread = AwaitedThread::new(&attempt, &print);
        pending::<()>().await;
    };
    let mut handler = Box::pin(watch_step(&attempt, &print, false, printing));
    start(handler.as_mut());
    drop(handler);
    assert!(!has_cut(&attempt));
}
