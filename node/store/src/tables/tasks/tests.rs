//! Tests how the tasks that name their provider are read and counted.

use muster_protocol::limits::Limits;
use muster_protocol::tasks::record::queue_record::HandoffStage;
use muster_protocol::tasks::record::{Task, TaskStatus};
use tempfile::TempDir;

use super::boundary;
use crate::Store;
use crate::conformance::{add_agent, agent, at, begin_task, cancel_task, task, template};
use crate::sql::{transaction, values};

/// Opens a store with one pending task for each value of `may_run_unclaimed`.
async fn with_tasks(may_run_unclaimed: &[bool]) -> (TempDir, Store, Vec<Task>) {
    let folder = tempfile::tempdir().unwrap();
    template::copy_to(folder.path());
    let store = Store::embedded(folder.path(), &Limits::default()).unwrap();
    let client = add_agent(&store, 1, None).await;
    let provider = add_agent(&store, 2, None).await;

    let mut tasks = Vec::new();
    for (n, may_run_unclaimed) in (1..).zip(may_run_unclaimed) {
        let mut order = task(n, &client, &provider);
        order.queue.options.policy.may_run_unclaimed = *may_run_unclaimed;
        store.create_task(order.clone(), None).await.unwrap();
        tasks.push(order);
    }
    (folder, store, tasks)
}

#[tokio::test]
async fn an_ended_task_without_a_stored_record_can_be_read_and_changed() {
    let (_folder, store, tasks) = with_tasks(&[true]).await;
    let id = tasks[0].id;
    cancel_task(&store, id, 10).await;

    for (status, attempt) in [(TaskStatus::Cancelled, 0), (TaskStatus::Completed, 1)] {
        let update = "UPDATE tasks SET status = ?2, queue = NULL, flags = 0 WHERE id = ?1";
        let remove_record =
            transaction!(|sql| sql.execute(update, &values![id, status.as_str()]).await);
        store.write(remove_record).await.unwrap();

        let record = store.task(id).await.unwrap().queue;
        assert_eq!(record.attempt, attempt);
        assert_eq!(record.lane("code"), *tasks[0].provider.as_bytes());

        let rewrite = transaction!(|sql| boundary::leave_conversation(sql, &[id]).await);
        store.write(rewrite).await.unwrap();
        assert_eq!(store.task(id).await.unwrap().queue, record);
    }
    store.close().await;
}

#[tokio::test]
async fn tasks_that_need_no_worker_are_listed_as_unclaimed_and_are_no_backlog() {
    let (_folder, store, tasks) = with_tasks(&[true, true, false]).await;
    begin_task(&store, tasks[1].id, 10).await;

    let unclaimed = store.open_unclaimed_tasks(at(100), None).await.unwrap();
    assert_eq!(unclaimed.tasks, [tasks[0].id, tasks[1].id]);

    let backlog = store.backlog(None, at(0), at(100)).await.unwrap();
    assert_eq!((backlog.tasks_pending, backlog.tasks_waiting), (2, 1));
    let providers = vec![tasks[1].provider];
    assert_eq!(store.agents_with_leases(providers).await, Ok(Vec::new()));
    store.close().await;
}

#[tokio::test]
async fn a_handoff_is_only_offered_until_its_recipient_begins() {
    let (_folder, store, _) = with_tasks(&[]).await;
    let mut offer = task(1, &agent(1, None), &agent(2, None));
    offer.queue.options.policy.may_run_unclaimed = true;
    offer.queue.handoff = Some(HandoffStage::Offered);
    let id = offer.id;
    store.create_task(offer, None).await.unwrap();
    store.mark_restored(at(5)).await.unwrap();

    assert!(store.restored_tasks(None).await.unwrap()[0].is_only_offered);
    let unclaimed = store.open_unclaimed_tasks(at(100), None).await.unwrap();
    assert!(unclaimed.tasks.is_empty());

    begin_task(&store, id, 10).await;
    assert!(!store.restored_tasks(None).await.unwrap()[0].is_only_offered);
    let unclaimed = store.open_unclaimed_tasks(at(100), None).await.unwrap();
    assert_eq!(unclaimed.tasks, [id]);
    store.close().await;
}

#[tokio::test]
async fn an_unlimited_claim_is_no_lease_even_if_the_provider_usually_asks_for_claims() {
    let (_folder, store, tasks) = with_tasks(&[false]).await;
    begin_task(&store, tasks[0].id, 10).await;

    let providers = vec![tasks[0].provider];
    assert_eq!(store.agents_with_leases(providers).await, Ok(Vec::new()));
    store.close().await;
}
