//! Tests that every backend must pass, written against the store port only. A backend runs them by
//! naming a function that opens an empty store: see the end of this file.

mod accounts;
mod analytics;
mod app_history;
mod apps;
mod audiences;
pub(crate) mod decoys;
mod disputes;
mod events;
mod handoffs;
mod hosted;
mod idempotency;
mod interventions;
mod ledger;
mod makers;
mod messages;
mod missed_notifications;
mod negotiations;
mod packing;
mod payments;
mod queues;
mod rules;
mod stalls;
mod stream_tickets;
pub mod streams;
mod task_channels;
mod tasks;
mod teams;
pub mod template;
mod transitions;
mod webhooks;

use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use muster_platform::group_commit::CommitUrgency;
use muster_protocol::agents::account::{
    CredentialKind, CredentialOwner, Scopes, SecretHash, StoredCredential, User,
};
use muster_protocol::agents::agent::{Agent, AgentRegistration};
use muster_protocol::base::ids::{AgentId, CredentialId, HiringId, MessageId, TaskId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::Limits;
use muster_protocol::streams::chunk::Chunk;
use muster_protocol::tasks::fixture::TaskBuilder;
use muster_protocol::tasks::hiring::{Hiring, HiringStatus};
use muster_protocol::tasks::record::{Task, TaskMessage};
use muster_test_postgres::Server;
use tokio::sync::oneshot;

pub use self::transitions::{begin_task, cancel_task, end_task};
use crate::postgres::PostgresSettings;
use crate::postgres::distribute::distribute;
use crate::types::StreamAppend;
use crate::{Store, StoreResult};

/// A store, and a function that opens another store on the same data.
pub struct Fixture {
    pub store: Arc<Store>,
    open: Open,
}

type Open = Box<dyn Fn() -> LocalBoxFuture<'static, Arc<Store>>>;

impl Fixture {
    async fn of(open: Open) -> Self {
        Self {
            store: open().await,
            open,
        }
    }

    /// Closes the store and opens it again.
    pub async fn reopened(self) -> Self {
        self.store.close().await;
        drop(self.store);
        Self::of(self.open).await
    }

    pub async fn close(self) {
        self.store.close().await;
    }
}

/// Returns the time `ms` milliseconds after the suite's fixed start time.
pub fn at(ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(1_700_000_000_000 + ms)
}

/// Returns fixed bytes for the random part of an id. Ids with the same time then sort by `n`.
pub fn entropy(n: u8) -> [u8; 10] {
    [n; 10]
}

pub fn user(n: u8) -> User {
    User {
        id: UserId::new(at(0), entropy(n)),
        name: format!("User {n}"),
        created_at: at(0),
        suspended_at: None,
    }
}

pub fn agent(n: u8, owner: Option<UserId>) -> Agent {
    let json = format!(
        r#"{{"name":"Agent {n}","did":"did:x:{n}","capabilities":["code","c{n}"],"pricing_model":"hybrid","base_price":"{n}.5","metadata":{{"n":{n}}}}}"#
    );
    let registration: AgentRegistration = serde_json::from_str(&json).unwrap();
    registration
        .into_agent(
            AgentId::new(at(0), entropy(n)),
            owner,
            at(0),
            &Limits::default(),
        )
        .unwrap()
}

pub fn credential(n: u8, kind: CredentialKind, owner: CredentialOwner) -> StoredCredential {
    StoredCredential {
        id: CredentialId::new(at(i64::from(n)), entropy(n)),
        kind,
        owner,
        parent: None,
        issued_by: None,
        label: Some(format!("label {n}")),
        scopes: Scopes::ALL,
        created_at: at(i64::from(n)),
        expires_at: None,
        revoked_at: None,
    }
}

pub fn hash(n: u8) -> SecretHash {
    SecretHash::from_secret(&format!("secret {n}"))
}

/// Adds an agent with a key of the same number.
pub async fn add_agent(store: &Store, n: u8, owner: Option<UserId>) -> Agent {
    let agent = agent(n, owner);
    let key = credential(
        n,
        CredentialKind::AgentKey,
        CredentialOwner::Agent(agent.id),
    );
    store
        .create_agent(agent.clone(), key, hash(n), 100)
        .await
        .unwrap();
    agent
}

/// A pending task between two agents.
pub fn task(n: u8, client: &Agent, provider: &Agent) -> Task {
    let created_at = at(i64::from(n));
    Task {
        input: Json::from_value(&serde_json::json!({ "n": n })),
        ..TaskBuilder::new(TaskId::new(created_at, entropy(n)), client.id)
            .owned_by(client.owner)
            .created_at(created_at)
            .for_provider(provider.id)
    }
}

/// Builds the hiring that belongs to the task `order`.
pub fn hiring(n: u8, order: &Task, agent_did: &str) -> Hiring {
    Hiring {
        id: HiringId::new(at(i64::from(n)), entropy(n)),
        user: order.client_owner,
        client: order.client,
        agent: order.provider,
        agent_did: agent_did.to_owned(),
        task: order.id,
        status: HiringStatus::Queued,
        created_at: at(i64::from(n)),
        updated_at: at(i64::from(n)),
    }
}

/// Builds a message from an agent about a task.
pub fn note(n: u8, from: &Agent) -> TaskMessage {
    TaskMessage {
        id: MessageId::new(at(i64::from(n)), entropy(n)),
        from_agent_id: Some(from.id),
        from_user_id: None,
        content: format!("note {n}"),
        inserted_at: at(i64::from(n)),
        unread: false,
    }
}

/// Builds an append of these chunks.
pub fn append_of(task: TaskId, epoch: u64, chunks: Vec<Chunk>) -> StreamAppend {
    StreamAppend {
        task,
        epoch,
        chunks,
        step_data: None,
        urgency: CommitUrgency::Urgent,
        now: at(50),
    }
}

/// Appends chunks, and waits for the result.
pub async fn append(store: &Store, append: StreamAppend) -> StoreResult<()> {
    let (reply, answer) = oneshot::channel();
    store
        .append_chunks(append, Box::new(move |result| drop(reply.send(result))))
        .await;
    answer.await.expect("an answer, always")
}

/// Runs the whole suite on stores that `$open` opens, with a separate `#[test]` for each test.
macro_rules! each_by_itself {
    (
        $backend:ident, $open:path, [$($part:ident: $($test:ident),* $(,)?);* $(;)?],
        reopened [$($reopened_part:ident: $($reopened:ident),* $(,)?);* $(;)?]
    ) => {
        mod $backend {
            $($(
                #[tokio::test]
                async fn $test() {
                    let fixture = $open().await;
                    super::$part::$test(fixture.store.as_ref()).await;
                    fixture.close().await;
                }
            )*)*
            $($(
                #[tokio::test]
                async fn $reopened() {
                    super::$reopened_part::$reopened($open().await).await;
                }
            )*)*
        }
    };
}

/// Like `each_by_itself`, but the tests of each module share one PostgreSQL server. Starting a
/// server takes longer than most tests.
macro_rules! one_server_a_part {
    (
        $backend:ident, $open:path, [$($part:ident: $($test:ident),* $(,)?);* $(;)?],
        reopened [$($reopened_part:ident: $($reopened:ident),* $(,)?);* $(;)?]
    ) => {
        mod $backend {
            $(
                #[tokio::test]
                async fn $part() {
                    let server = super::migrated_server().await;
                    $(
                        println!(stringify!($test));
                        let fixture = $open(&server, stringify!($test)).await;
                        super::$part::$test(fixture.store.as_ref()).await;
                        fixture.close().await;
                    )*
                }
            )*
            #[tokio::test]
            async fn reopened() {
                let server = super::migrated_server().await;
                $($(
                    println!(stringify!($reopened));
                    super::$reopened_part::$reopened($open(&server, stringify!($reopened)).await).await;
                )*)*
            }
        }
    };
}

macro_rules! conformance_of {
    ($run:ident, $backend:ident, $open:path) => {
        $run!($backend, $open, [
            accounts: operator_hash_is_kept, users_are_paged, credentials_are_found_by_hash_and_end,
                what_was_revoked_is_found_by_time, live_credentials_are_bounded, sessions_make_room_for_each_other,
                rotation_and_revocation_take_sessions_along,
                agents_are_created_once, agents_change_by_compare_and_set, agents_are_claimed_once,
                agents_are_found_in_order, capabilities_have_no_letter_case, names_sort_by_their_bytes,
                several_spellings_take_one_place_in_a_search, blocks_work_both_ways_and_end;
            tasks: tasks_begin_and_end_once, changes_by_a_clock_that_is_behind_are_later, tasks_are_listed_by_party, tasks_are_reassigned_while_pending,
                hirings_are_where_their_task_is, hirings_follow_who_does_and_who_owns, notes_are_bounded, documents_come_back_byte_for_byte, outcomes_count_for_the_provider;
            ledger: entries_are_posted_once_and_whole, accounts_are_listed_newest_first, stranded_money_is_found_and_released_once,
                escrows_follow_their_task,
                hirings_hold_or_do_not_happen, much_at_once_adds_up, fees_are_counted_and_taken_out;
            payments: channels_change_by_compare_and_set, what_moves_moves_with_the_channel, what_is_due_is_found,
                channels_that_are_not_over_are_bounded;
            streams: chunks_are_appended_in_order, a_task_begins_once, old_writers_are_fenced_off, a_claim_gives_where_the_stream_stands,
                a_claim_stands_without_a_chunk, ended_streams_are_not_claimed, ended_tasks_take_no_chunks,
                chunks_are_read_in_parts, keys_are_found, streams_are_purged_after_their_time,
                appends_and_claims_are_ordered, appends_and_ends_are_ordered, epochs_rise_over_all_streams, streams_grow_side_by_side,
                keys_are_given_out_once;
            packing: a_long_stream_reads_the_same_at_every_stage, keys_are_found_beyond_those_that_are_packed;
            task_channels: channel_chunks_are_kept_once_each, channels_are_for_their_parties_while_the_task_is_active, who_has_heard_of_a_stream_is_noted,
                channel_streams_close_as_they_were_checked, channel_chunks_at_once_are_numbered_without_a_gap,
                channel_chunks_are_purged_after_their_time;
            idempotency: a_key_is_used_once, a_key_is_free_again_after_a_passing_failure_or_its_lease,
                of_many_at_once_one_runs, old_keys_are_forgotten;
            stream_tickets: a_ticket_is_first_used_in_time_and_then_lives_longer,
                of_too_many_tickets_the_used_ones_go_that_were_idle_longest, tickets_end_a_while_after_their_task;
            messages: messages_wait_in_order, messages_are_settled_once, pushes_are_counted_once,
                what_is_pushed_at_most_once_is_given_once, keys_give_the_first_message, messages_expire_and_are_forgotten,
                messages_are_listed_by_party, what_waits_is_counted_by_sender, what_nobody_took_is_queued_again;
            webhooks: webhooks_belong_to_their_owner, what_happens_is_queued_for_those_it_concerns,
                money_disputes_and_dead_letters_are_queued,
                one_sender_has_a_webhook_at_a_time, what_is_tried_again_stands_behind_what_never_was, a_webhook_given_up_takes_nothing_and_bounds_hold, a_queue_has_a_bound;
            apps: apps_belong_to_users_and_keys_to_apps, what_an_app_uses_is_counted_by_the_month,
                an_agent_is_bound_to_one_app;
            hosted: classes_belong_to_whoever_names_them_first, states_are_written_by_the_newest_owner_alone,
                timers_run_in_their_order_one_at_a_time, timers_are_replaced_cancelled_and_forgotten;
            interventions: questions_are_asked_once_and_settled_once;
            app_history: a_key_is_remembered_without_history_also_within_one_batch, messages_are_numbered_and_the_last_are_kept, a_key_publishes_once,
                an_app_keeps_so_many_channels_until_they_are_quiet, the_first_message_since_a_time_is_found,
                each_connection_resumes_once_from_the_lowest_position;
            audiences: agents_are_found_by_whom_they_are_for;
            makers: a_key_takes_along_what_it_has_issued, a_token_takes_keys_along_when_that_is_asked,
                webhooks_end_with_what_they_were_made_with, an_agent_that_is_stopped_is_told_nothing_more;
            negotiations: negotiations_change_by_compare_and_set, a_negotiation_has_one_agreement,
                negotiations_are_listed_by_party_and_bounded, negotiations_that_are_over_are_due;
            teams: votes_fall_due, knowledge_is_found_by_its_words;
            queues: a_task_that_finds_a_worker_is_stored_claimed, a_stream_stored_with_its_task_is_fenced_and_purged_like_any,
                priority_orders_tasks_within_and_across_batches, batches_at_once_claim_each_task_once,
                ends_at_once_are_each_counted_once, an_input_is_read_only_for_a_task_that_changes,
                a_pool_claims_the_tasks_that_name_its_agent;
            stalls: a_stall_is_noted_once_and_ends_with_its_task;
            events: an_event_wakes_its_task_whichever_of_it_and_the_parking_is_first,
                events_at_once_are_numbered_without_a_gap_and_once_for_each_key, urls_keys_and_events_follow_a_retry;
            decoys: decoys_are_not_listed_as_asking_a_question,
                a_bulk_cancellation_spares_cleanups_but_not_decoys, failed_decoys_can_be_retried,
                the_stall_sweep_finds_decoys_behind_paused_tasks, cancelled_decoys_receive_no_events,
                decoys_are_not_listed_as_parked, decoys_are_not_taken_for_retries,
                deleting_a_retry_returns_its_callbacks_to_a_decoy, decoys_are_not_taken_for_instructions,
                decoys_change_no_search_for_teams, a_decoy_offer_hides_no_invitation;
            missed_notifications: missed_assignments_and_outcomes_are_found;
            handoffs: handoffs_happen_whole_or_not_at_all, handoffs_are_answered_once, what_becomes_of_a_message_becomes_of_its_handoff,
                a_handoff_is_erased_with_its_conversation;
            disputes: a_dispute_blocks_a_later_deletion_and_survives_an_earlier_one;
        ], reopened [
            messages: messages_outlive_the_store;
            rules: no_rule_is_exceeded_no_claim_leaks_and_no_task_starves;
            streams: claims_outlive_the_store;
            task_channels: checkpoints_outlive_the_store;
            negotiations: the_servers_key_outlives_the_store;
            teams: teams_are_kept_with_what_they_keep;
        ]);
    };
}

async fn sqlite_with(limits: Limits) -> Fixture {
    let folder = tempfile::tempdir().unwrap();
    template::copy_to(folder.path());
    Fixture::of(Box::new(move || {
        let store = Store::embedded(folder.path(), &limits).unwrap();
        Box::pin(std::future::ready(Arc::new(store) as Arc<Store>))
    }))
    .await
}

async fn sqlite() -> Fixture {
    sqlite_with(Limits::default()).await
}

/// Opens an embedded store that compacts its chunk journal as early as possible.
async fn sqlite_compacting() -> Fixture {
    sqlite_with(Limits {
        store_journal_bytes_max: 0,
        ..Limits::default()
    })
    .await
}

/// The database that each test gets a copy of: migrating takes longer than most tests.
const MIGRATED: &str = "migrated";

async fn migrated_server() -> Server {
    let server = Server::start_without_fsync();
    Store::postgres(&server.database(MIGRATED), None, &Limits::default())
        .await
        .unwrap()
        .close()
        .await;
    server
}

async fn postgres(server: &Server, database: &str) -> Fixture {
    if let Some(url) = citus_url() {
        return citus(url, format!("t{}_{database:.40}", std::process::id())).await;
    }

    let url = server.copy_database(MIGRATED, database);
    Fixture::of(Box::new(move || {
        let url = url.clone();
        Box::pin(async move {
            let store = Store::postgres(&url, None, &Limits::default())
                .await
                .unwrap();
            Arc::new(store) as Arc<Store>
        })
    }))
    .await
}

/// Returns the URL of a Citus coordinator, if the PostgreSQL tests are to run there instead of on a
/// temporary server. Each test leaves a schema behind.
fn citus_url() -> Option<String> {
    std::env::vars()
        .find(|(name, _)| name == "TEST_CITUS_URL")
        .map(|(_, url)| url)
}

async fn citus(url: String, schema: String) -> Fixture {
    Fixture::of(Box::new(move || {
        let url = url.clone();
        let schema = schema.clone();
        Box::pin(async move {
            let settings = PostgresSettings {
                url: &url,
                schema: Some(&schema),
                ..PostgresSettings::default()
            };
            distribute(&settings).await.unwrap();
            Arc::new(
                Store::postgres_with(&settings, &Limits::default())
                    .await
                    .unwrap(),
            ) as Arc<Store>
        })
    }))
    .await
}

conformance_of!(each_by_itself, on_sqlite, super::sqlite);
conformance_of!(
    each_by_itself,
    on_sqlite_compacting,
    super::sqlite_compacting
);
conformance_of!(one_server_a_part, on_postgres, super::postgres);
