//! Users' text that looks like the fields of a stored document changes no list, count or sweep.
//!
//! A *decoy* is a record with such text, the *markers*, in each of its fields that a user can write.
//! Each test also has records for which the fact really holds.

use std::ops::RangeInclusive;
use std::sync::Arc;

use muster_protocol::admin::stored::StoredRow;
use muster_protocol::admin::{ListFilter, StoredList};
use muster_protocol::agents::account::Secret;
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::ids::{AgentId, ConversationId, TaskId, TeamId, VoteId};
use muster_protocol::base::json::Json;
use muster_protocol::conversations::conversation::{Conversation, NewTurn, TurnPosition};
use muster_protocol::conversations::request::TurnBusyPolicy;
use muster_protocol::limits::Limits;
use muster_protocol::queues::batch::Batch;
use muster_protocol::queues::request::ReleaseRequest;
use muster_protocol::tasks::bulk::BulkOperation;
use muster_protocol::tasks::fixture::TaskBuilder;
use muster_protocol::tasks::lifecycle::event::{JobEvent, Signal, WorkerAction, WorkerIdentity};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::cleanup::CleanupOf;
use muster_protocol::tasks::record::last_worker::LastWorker;
use muster_protocol::tasks::record::questions::{Respondent, TaskQuestion};
use muster_protocol::tasks::record::queue_record::{QueueRecord, ScheduledBy, SenderSettings};
use muster_protocol::tasks::record::tags::Tags;
use muster_protocol::tasks::record::trigger::Stranger;
use muster_protocol::tasks::record::waits::OpenQuestion;
use muster_protocol::tasks::record::{Task, TaskRequest, TaskStatus};
use muster_protocol::teams::{Team, Vote};
use serde_json::json;

use super::{add_agent, agent, at, entropy, negotiations, user};
use crate::Store;
use crate::types::{
    AdminQuery, EventRecipients, Invitation, PageRequest, TaskFilter, TaskSelection,
};

const QUESTION_ID: &str = "approve";
const CREATION_KEY: u64 = 7;
const END_USER: &str = "ada";
/// More tasks than a scan reads at once, so that it must continue behind rejected rows.
const LONG_RUN: RangeInclusive<u8> = 2..=41;
const FIRST_PAGE: PageRequest = PageRequest {
    limit: 10,
    after: None,
};

fn task_id(number: u8) -> TaskId {
    TaskId::new(at(number.into()), entropy(number))
}

/// An agent without an owner, which has nothing to do with any task or team.
fn stranger() -> AgentId {
    agent(3, None).id
}

const TASK_MARKERS: [&str; 13] = [
    r#""to":"owner""#,
    r#""cleanup_of":"#,
    r#""is_erased":true"#,
    r#""is_follow_up":true"#,
    r#""stranger":"#,
    r#""foreign_ancestor_count":"#,
    r#""has_cleanups":true"#,
    r#""workers":"#,
    r#""is_instruction":true"#,
    r#""is_orphaned":true"#,
    r#""paused_at":"#,
    r#""retry_of":"#,
    r#""wakes_parent":true"#,
];

/// Each of these makes the fact of one marker really hold.
pub const FACTS: [fn(&mut QueueRecord); TASK_MARKERS.len()] = [
    |record| record.waits.open_questions.push(question_for_owner()),
    |record| record.cleanup_of = Some(cleanup_of(1)),
    |record| record.is_erased = true,
    |record| record.is_follow_up = true,
    |record| record.links.stranger = Some(Stranger::Ownerless),
    |record| record.links.foreign_ancestor_count = 1,
    |record| record.has_cleanups = true,
    |record| record.recent_workers.push(stranger()),
    |record| record.is_instruction = true,
    |record| record.waits.is_orphaned = true,
    |record| record.waits.paused_at = Some(at(0)),
    |record| record.retry_of = Some(task_id(1)),
    |record| record.wakes_parent = true,
];

fn all_markers() -> Vec<String> {
    let mut markers: Vec<String> = TASK_MARKERS.map(String::from).into();
    markers.extend([
        format!(r#""id":"{QUESTION_ID}""#),
        format!(r#""agent_id":"{}""#, stranger()),
        format!(r#""opened_by":"{}""#, stranger()),
        format!(r#""created_with":{CREATION_KEY}"#),
    ]);
    markers
}

/// Returns a decoy for which none of the facts holds.
pub fn record() -> QueueRecord {
    let mut record = QueueRecord::for_named_provider(stranger(), at(0), None);
    fill_with_markers(&mut record);
    *record
}

/// A document that contains each marker unescaped, in an object that looks like an open question.
fn decoy_json() -> Json {
    let mut objects = Vec::new();
    for marker in all_markers() {
        let missing_value = if marker.ends_with(':') { "1" } else { "" };
        objects.push(format!(
            r#"{{"question":{{{marker}{missing_value},"kind":"input"}}}}"#
        ));
    }
    serde_json::from_str(&format!("[{}]", objects.join(","))).unwrap()
}

fn decoy_text() -> String {
    decoy_json().as_str().to_owned()
}

/// Tags become the keys and values of a JSON object, so they can spell a marker too.
fn decoy_tags() -> Tags {
    let mut tags = Vec::new();
    for marker in all_markers() {
        let (name, value) = marker.split_once(':').unwrap();
        tags.push((name.replace('"', ""), value.replace('"', "")));
    }
    Tags::from_iter(tags)
}

fn open_question(question: TaskQuestion) -> OpenQuestion {
    OpenQuestion {
        question,
        expires_at: Some(at(1_000_000)),
        expired_at: None,
    }
}

fn fill_with_markers(record: &mut QueueRecord) {
    record
        .waits
        .open_questions
        .push(open_question(TaskQuestion {
            call: Some(decoy_text()),
            schema: Some(decoy_json()),
            default: Some(decoy_json()),
            extra: Some(decoy_json()),
            ..TaskQuestion::input(decoy_text(), Some(decoy_text()))
        }));
    for (name, _) in decoy_tags().iter() {
        record.waits.answer_fingerprints.insert(name.to_owned(), 0);
        record.waits.awaited_events.insert(name.to_owned());
    }

    record.waits.rule = Some(decoy_text());
    record.backend_tags = Some(decoy_tags());
    record.steering_limits = Some(Box::new(SenderSettings {
        tags: Some(decoy_tags()),
        claims: Some(decoy_json()),
        budget: None,
    }));
    record.schedule = Some(Box::new(ScheduledBy {
        name: decoy_text(),
        due_at: at(0),
    }));
    record.named_worker = Some(Box::new(LastWorker {
        agent: agent(2, None).id,
        name: decoy_text(),
        attempt: 0,
        sticky_ms: None,
    }));

    let stored = Json::from_value(record);
    for marker in all_markers() {
        assert!(stored.as_str().contains(&marker), "{marker} is missing");
    }
}

/// A client and a worker with the same owner.
struct Fleet<'a> {
    store: &'a Store,
    client: Agent,
    worker: WorkerIdentity,
}

impl<'a> Fleet<'a> {
    async fn new(store: &'a Store) -> Self {
        store.create_user(user(1)).await.unwrap();
        let client = add_agent(store, 1, Some(user(1).id)).await;
        let worker = WorkerIdentity {
            agent: add_agent(store, 2, Some(user(1).id)).await.id,
            socket: None,
        };

        Self {
            store,
            client,
            worker,
        }
    }

    fn builder(&self, number: u8) -> TaskBuilder {
        TaskBuilder::new(task_id(number), self.client.id)
            .owned_by(self.client.owner)
            .created_at(at(0))
    }

    /// Returns a decoy that names no provider. `edit` makes some facts really hold for it.
    fn decoy(&self, number: u8, edit: impl FnOnce(&mut QueueRecord)) -> Task {
        let mut task = self
            .builder(number)
            .queued(&TaskRequest::default())
            .unwrap();
        fill_with_markers(&mut task.queue);
        edit(&mut task.queue);
        task
    }

    async fn add_decoy(&self, number: u8, edit: impl FnOnce(&mut QueueRecord)) {
        let task = self.decoy(number, edit);
        self.store.create_task(task, None).await.unwrap();
    }

    async fn apply(&self, number: u8, event: JobEvent) {
        let batch = Batch {
            now: at(1_000),
            claims_max: 100,
            events: vec![(task_id(number), event)],
            ..Batch::default()
        };
        let result = self.store.apply_batch(Arc::new(batch)).await.unwrap();
        assert!(
            result.event_results[0].is_ok(),
            "{:?}",
            result.event_results
        );
    }

    async fn claim(&self, number: u8) {
        self.apply(number, JobEvent::Claim(self.worker, None)).await;
    }

    async fn fail(&self, number: u8) {
        self.claim(number).await;
        let give_up = WorkerAction::GiveUp(decoy_json());
        self.apply(number, JobEvent::WorkerCall(self.worker, Some(1), give_up))
            .await;

        let task = self.store.task(task_id(number)).await.unwrap();
        assert_eq!(task.status, TaskStatus::Failed);
    }

    /// Reads a list one task at a time, and checks each page's task, total and cursor.
    async fn assert_list(&self, filter: TaskFilter, expected_numbers: &[u8]) {
        let mut after = None;
        for (index, number) in expected_numbers.iter().enumerate() {
            let request = PageRequest { limit: 1, after };
            let page = self.store.tasks(filter.clone(), request).await.unwrap();

            let ids: Vec<TaskId> = page.items.iter().map(|task| task.id).collect();
            assert_eq!(ids, [task_id(*number)]);
            assert_eq!(page.total, expected_numbers.len() as u64);
            assert_eq!(page.next.is_some(), index + 1 < expected_numbers.len());
            after = page.next;
        }
    }

    fn bulk_filter(&self, action: BulkOperation) -> TaskFilter {
        TaskFilter {
            client: Some(self.client.id),
            allows_action: Some(action),
            ..TaskFilter::default()
        }
    }
}

fn question_for_owner() -> OpenQuestion {
    open_question(TaskQuestion {
        to: Some(Respondent::Owner),
        ..TaskQuestion::input(QUESTION_ID.into(), None)
    })
}

fn cleanup_of(number: u8) -> Box<CleanupOf> {
    Box::new(CleanupOf {
        is_private: false,
        task_id: task_id(number),
        status: TaskStatus::Failed,
        next: None,
        document: Some(decoy_json()),
        undoes: None,
        shares_status: false,
    })
}

pub async fn decoys_are_not_listed_as_asking_a_question(store: &Store) {
    let fleet = Fleet::new(store).await;
    for number in LONG_RUN {
        fleet.add_decoy(number, |_| {}).await;
    }
    for number in [1, 50] {
        fleet
            .add_decoy(number, |record| {
                record.waits.open_questions.push(question_for_owner())
            })
            .await;
    }

    let asks_owner = TaskFilter {
        client_owner: fleet.client.owner,
        asks_owner: true,
        ..TaskFilter::default()
    };
    fleet.assert_list(asks_owner, &[50, 1]).await;

    let answer = Json::from_value(&json!({ "question": QUESTION_ID, "value": true }));
    let can_be_answered = fleet.bulk_filter(BulkOperation::Answer(answer.parse().unwrap()));
    fleet.assert_list(can_be_answered, &[50, 1]).await;
}

pub async fn a_bulk_cancellation_spares_cleanups_but_not_decoys(store: &Store) {
    let fleet = Fleet::new(store).await;
    for number in [1, 50] {
        fleet.add_decoy(number, |_| {}).await;
    }
    for number in LONG_RUN {
        fleet
            .add_decoy(number, |record| record.cleanup_of = Some(cleanup_of(1)))
            .await;
    }

    let can_be_cancelled = fleet.bulk_filter(BulkOperation::Cancel);
    fleet.assert_list(can_be_cancelled, &[50, 1]).await;
}

pub async fn failed_decoys_can_be_retried(store: &Store) {
    let fleet = Fleet::new(store).await;
    for number in 1..=3 {
        fleet
            .add_decoy(number, |record| record.is_erased = number == 2)
            .await;
        fleet.fail(number).await;
    }
    fleet
        .assert_list(fleet.bulk_filter(BulkOperation::Retry), &[3, 1])
        .await;

    let query = AdminQuery {
        filter: ListFilter::all(None),
        page: FIRST_PAGE,
        stuck_before: at(0),
        now: at(2_000),
        online: Vec::new(),
    };
    let failures = store.admin_list(StoredList::Failures, query).await.unwrap();
    let [StoredRow::Failure(group)] = failures.items.as_slice() else {
        panic!("expected one group of failures");
    };
    assert_eq!((group.count, group.task_id), (2, task_id(3)));
}

pub async fn the_stall_sweep_finds_decoys_behind_paused_tasks(store: &Store) {
    let fleet = Fleet::new(store).await;
    let provider = fleet.worker.agent;
    for number in LONG_RUN.chain([1, 50, 51]) {
        let mut record = QueueRecord::for_named_provider(provider, at(0), None);
        fill_with_markers(&mut record);
        record.waits.paused_at = LONG_RUN.contains(&number).then(|| at(0));
        let task = Task {
            queue: record,
            ..fleet.builder(number).for_provider(provider)
        };
        store.create_task(task, None).await.unwrap();
    }

    let found = store
        .possibly_stalled_tasks(at(5_000), None, 2)
        .await
        .unwrap();
    let ids: Vec<TaskId> = found.iter().map(|stall| stall.task).collect();
    assert_eq!(ids, [task_id(1), task_id(50)]);
}

/// The signal only marks the task as cancelled. The next tick ends it.
pub(super) async fn cancel(store: &Store, id: TaskId, signal: Signal) {
    for event in [JobEvent::Signal(signal), JobEvent::Tick] {
        let batch = Batch {
            now: at(2_000),
            events: vec![(id, event)],
            ..Batch::default()
        };
        store.apply_batch(Arc::new(batch)).await.unwrap();
    }
    assert_eq!(store.task(id).await.unwrap().status, TaskStatus::Cancelled);
}

pub async fn cancelled_decoys_receive_no_events(store: &Store) {
    let fleet = Fleet::new(store).await;
    for number in LONG_RUN {
        fleet.add_decoy(number, |_| {}).await;
        cancel(store, task_id(number), Signal::Cancel(decoy_json())).await;
    }
    fleet.add_decoy(50, |_| {}).await;
    cancel(store, task_id(50), Signal::Orphan(decoy_json())).await;
    fleet.add_decoy(51, |_| {}).await;

    let owner = fleet.client.owner;
    let recipients = EventRecipients {
        client: Some(fleet.client.id),
        owner,
        tags: Tags::default(),
    };
    assert_eq!(
        store.event_recipients(recipients, [0; 16], 2).await,
        Ok(vec![(task_id(50), owner), (task_id(51), owner)])
    );
}

pub async fn decoys_are_not_listed_as_parked(store: &Store) {
    let fleet = Fleet::new(store).await;
    for number in LONG_RUN.chain([1]) {
        fleet.add_decoy(number, |_| {}).await;
    }
    fleet.claim(1).await;
    let (_, release) = ReleaseRequest::default()
        .into_action(&Limits::default())
        .unwrap();
    fleet
        .apply(1, JobEvent::WorkerCall(fleet.worker, Some(1), release))
        .await;

    let parked_ids = async |agent, owner| -> Vec<TaskId> {
        let page = store.parked_tasks(agent, owner, FIRST_PAGE).await.unwrap();
        page.items.iter().map(|task| task.id).collect()
    };
    assert_eq!(parked_ids(fleet.worker.agent, None).await, [task_id(1)]);
    assert_eq!(
        parked_ids(fleet.client.id, fleet.client.owner).await,
        [task_id(1)]
    );
    assert!(parked_ids(stranger(), None).await.is_empty());
}

pub async fn decoys_are_not_taken_for_retries(store: &Store) {
    let fleet = Fleet::new(store).await;
    let worker = fleet.worker.agent;
    fleet.add_decoy(1, |_| {}).await;
    fleet.claim(1).await;
    fleet
        .add_decoy(2, |record| record.links.ancestors = vec![task_id(1)])
        .await;
    fleet.fail(2).await;
    assert_eq!(
        store.is_inherited_child(task_id(2), worker).await,
        Ok(false)
    );
    assert_eq!(
        store.separately_retried_descendant(task_id(1)).await,
        Ok(None)
    );

    // Task 4 really is a retry. Its parent, task 3, has failed.
    fleet.add_decoy(3, |_| {}).await;
    fleet.fail(3).await;
    fleet
        .add_decoy(4, |record| {
            record.retry_of = Some(task_id(2));
            record.links.ancestors = vec![task_id(3)];
        })
        .await;
    assert_eq!(
        store.separately_retried_descendant(task_id(3)).await,
        Ok(Some(task_id(4)))
    );

    fleet.claim(4).await;
    fleet
        .add_decoy(5, |record| {
            record.links.ancestors = vec![task_id(3), task_id(4)];
        })
        .await;
    fleet.fail(5).await;
    assert_eq!(store.is_inherited_child(task_id(5), worker).await, Ok(true));
}

pub async fn deleting_a_retry_returns_its_callbacks_to_a_decoy(store: &Store) {
    let fleet = Fleet::new(store).await;
    for (first, retry, is_erased) in [(1, 2, false), (3, 4, true)] {
        fleet
            .add_decoy(first, |record| record.is_erased = is_erased)
            .await;
        let secret = Secret::generate_callback([first; 32]);
        let secret = store
            .callback_secret(task_id(first), "paid".into(), secret, 1)
            .await
            .unwrap();
        fleet.fail(first).await;

        fleet
            .add_decoy(retry, |record| record.retry_of = Some(task_id(first)))
            .await;
        fleet.fail(retry).await;
        store
            .erase_tasks(TaskSelection::One(task_id(retry)))
            .await
            .unwrap();

        let target = store.callback_target(secret).await.ok();
        let expected = (!is_erased).then(|| (task_id(first), "paid".to_owned()));
        assert_eq!(target, expected);
    }
}

pub async fn decoys_are_not_taken_for_instructions(store: &Store) {
    let fleet = Fleet::new(store).await;
    let conversation_id = ConversationId::from_bytes([0xcc; 16]);
    let add_decoy_turn = async |number, is_instruction| {
        let mut task = fleet.decoy(number, |record| {
            record.links.conversation = Some(conversation_id);
            record.is_instruction = is_instruction;
        });
        task.external_client = Some(END_USER.into());
        add_turn(store, conversation_id, task).await
    };

    add_decoy_turn(1, false).await;
    let head = add_decoy_turn(2, false).await;
    assert_eq!(store.first_follower(task_id(1), head).await, Ok(None));

    let head = add_decoy_turn(3, true).await;
    assert_eq!(
        store.first_follower(task_id(1), head).await,
        Ok(Some(task_id(2)))
    );

    let last_user_turn = store.last_user_turn(task_id(3)).await.unwrap();
    assert_eq!(last_user_turn.map(|task| task.id), Some(task_id(2)));

    let usage = store
        .end_user_usage(fleet.client.id, END_USER.into())
        .await
        .unwrap();
    assert_eq!(usage.open_turns, 2);
}

/// Appends a turn to a conversation, which may be new. Returns the turn's position.
pub(super) async fn add_turn(store: &Store, id: ConversationId, task: Task) -> TurnPosition {
    let conversation = Conversation::new(id, "chat", &task, "hi");
    let turn = NewTurn::new(
        Job::new_task(Arc::new(task)),
        conversation,
        TurnBusyPolicy::Queue,
    );
    let batch = Batch {
        now: at(1_000),
        new_turns: vec![turn],
        ..Batch::default()
    };
    store.apply_batch(Arc::new(batch)).await.unwrap();
    store.conversation(id).await.unwrap().unwrap().head.unwrap()
}

pub async fn decoys_change_no_search_for_teams(store: &Store) {
    let owner = add_agent(store, 1, None).await.id;
    let former_member = add_agent(store, 2, None).await.id;
    let add_team = async |number: u8, created_with, vote_opener| {
        let id = TeamId::new(at(number.into()), entropy(number));
        let mut team = Team::new(id, "crew".into(), owner, &[], at(0), &Limits::default()).unwrap();
        team.name = decoy_text();
        team.create_key_hash = Some(created_with);
        team.votes.push(Vote {
            id: VoteId::new(at(number.into()), entropy(number)),
            question: decoy_text(),
            options: all_markers(),
            opened_by: vote_opener,
            opened_at: at(0),
            closes_at: at(1_000),
            ballots: Vec::new(),
            waiting_task: None,
            opener_abstains: false,
            excused: Vec::new(),
            failed_voters: Vec::new(),
            quorum: 0,
        });
        store.create_team(team, 10).await.unwrap();
        id
    };

    // The first team's key starts with the digits of the second team's key.
    add_team(1, CREATION_KEY * 10, owner).await;
    let team_id = add_team(2, CREATION_KEY, former_member).await;
    let found = store.team_created_with(owner, CREATION_KEY, at(0)).await;
    assert_eq!(found.unwrap().map(|team| team.id), Some(team_id));

    let erased = vec![*stranger().as_bytes(), *former_member.as_bytes()];
    assert_eq!(
        store.leave_teams(erased.clone()).await,
        Ok(vec![(team_id, former_member)])
    );
    assert_eq!(store.leave_teams(erased).await, Ok(Vec::new()));
}

pub async fn a_decoy_offer_hides_no_invitation(store: &Store) {
    let client = add_agent(store, 1, None).await;
    let provider = add_agent(store, 3, None).await;
    let mut negotiation = negotiations::open(1, &client, &provider);
    negotiation.offers[0].signature = Some(decoy_text());
    negotiation.offers[0].statement = decoy_text();
    store
        .create_negotiation(negotiation.clone(), 10, Default::default())
        .await
        .unwrap();

    let for_provider = store.invitations(provider.id, at(1), 10).await.unwrap();
    assert!(matches!(for_provider[..], [Invitation::Negotiation(id)] if id == negotiation.id));

    let for_client = store.invitations(client.id, at(1), 10).await.unwrap();
    assert!(for_client.is_empty(), "the client has made an offer");
}
