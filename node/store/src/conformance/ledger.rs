//! The ledger, and the funds held for tasks.

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{HiringId, PaymentChannelId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::money::ledger::stranded::StrandedRelease;
use muster_protocol::money::ledger::{
    self, ChannelSide, LedgerAccount, LedgerEntry, LedgerEntryKind,
};
use muster_protocol::tasks::hiring::HiringStatus;
use muster_protocol::tasks::record::payment::{EscrowState, Payment};
use muster_protocol::tasks::record::{NOBODY, Task, TaskOutcome, TaskStatus};

use super::transitions::not_active;
use super::{add_agent, at, end_task, entropy, hiring, task, user};
use crate::types::PageRequest;
use crate::{Store, StoreError, StoreResult};

const PAGE: PageRequest = PageRequest {
    limit: 10,
    after: None,
};

pub fn amount(text: &str) -> Amount {
    Amount::parse(text).unwrap()
}

pub fn credit(account: LedgerAccount, text: &str, name: &str) -> LedgerEntry {
    ledger::credit(account, amount(text), name, Some(name.into()), at(1))
}

/// An account's balance, and the amount that is held for it.
pub async fn has(store: &Store, account: LedgerAccount) -> (String, String) {
    let balance = store.balance(account).await.unwrap();
    (balance.available.to_string(), balance.escrow.to_string())
}

pub fn both(available: &str, escrow: &str) -> (String, String) {
    (available.into(), escrow.into())
}

pub async fn assert_sound(store: &Store) {
    let audit = store.audit().await.unwrap();
    assert_eq!(
        (
            audit.unbalanced_entries,
            audit.mismatched_accounts,
            audit.sum_micros,
            audit.stranded_accounts
        ),
        (0, 0, 0, 0),
        "{audit:?}"
    );
}

/// Each operation is posted at most once, and either completely or not at all.
pub async fn entries_are_posted_once_and_whole(store: &Store) {
    let agent = LedgerAccount::Agent(add_agent(store, 1, None).await.id);
    let mine = LedgerAccount::User(user(1).id);
    let too_early = store.post_entry(credit(mine, "1", "a")).await;
    assert!(
        matches!(too_early, Err(StoreError::Refused(_))),
        "no money goes to an account that does not exist"
    );
    store.create_user(user(1)).await.unwrap();
    assert_eq!(
        store.balance(agent).await.unwrap(),
        ledger::Balance::default()
    );
    let first = credit(agent, "10", "a");
    assert_eq!(store.post_entry(first.clone()).await, Ok(None));
    assert_eq!(has(store, agent).await, both("10", "0"));
    let again = LedgerEntry {
        at: at(7),
        ..first.clone()
    };
    assert_eq!(
        store.post_entry(again).await,
        Ok(Some(first.clone())),
        "what was posted is given"
    );
    let other = credit(agent, "11", "a");
    assert_eq!(store.post_entry(other).await, Ok(Some(first)));
    assert_eq!(has(store, agent).await, both("10", "0"));

    let by = UserId::new(at(0), entropy(1));
    let over = ledger::transfer(by, agent, mine, amount("10.000001"), "b", None, at(2));
    assert_eq!(
        store.post_entry(over).await,
        Err(StoreError::InsufficientBalance(amount("10")))
    );
    let none = ledger::transfer(by, mine, agent, amount("0.000001"), "b", None, at(2));
    assert_eq!(
        store.post_entry(none).await,
        Err(StoreError::InsufficientBalance(Amount::ZERO))
    );
    assert!(
        !store.balance(mine).await.unwrap().is_funded,
        "what is refused leaves nothing behind"
    );
    let all = ledger::transfer(by, agent, mine, amount("10"), "b", None, at(2));
    assert_eq!(
        store.post_entry(all).await,
        Ok(None),
        "its name was not used up"
    );
    assert_eq!(
        (has(store, agent).await, has(store, mine).await),
        (both("0", "0"), both("10", "0"))
    );
    let debit = ledger::debit(mine, amount("4"), "c", None, at(3));
    assert_eq!(store.post_entry(debit).await, Ok(None));

    let most = credit(mine, "9223372036854.775807", "d");
    assert_eq!(
        store.post_entry(most).await,
        Err(StoreError::LimitReached),
        "more than can be counted"
    );
    let lame = LedgerEntry {
        postings: all_but_one(&credit(mine, "1", "e")),
        ..credit(mine, "1", "e")
    };
    assert!(
        matches!(
            store.post_entry(lame).await,
            Err(StoreError::Unavailable(_))
        ),
        "it does not add up"
    );
    assert_eq!(has(store, mine).await, both("6", "0"));
    assert_sound(store).await;
}

fn all_but_one(entry: &LedgerEntry) -> Vec<ledger::Posting> {
    entry.postings[1..].to_vec()
}

pub async fn accounts_are_listed_newest_first(store: &Store) {
    let agent = LedgerAccount::Agent(add_agent(store, 1, None).await.id);
    let other = LedgerAccount::Agent(add_agent(store, 2, None).await.id);
    let mut entries = Vec::new();
    for n in 1..=5 {
        let entry = ledger::credit(agent, amount("1"), &format!("{n}"), None, at(n));
        store.post_entry(entry.clone()).await.unwrap();
        store
            .post_entry(ledger::credit(
                other,
                amount("1"),
                &format!("{n}"),
                None,
                at(n),
            ))
            .await
            .unwrap();
        entries.insert(0, entry);
    }

    let first = store
        .entries_of(
            agent,
            PageRequest {
                limit: 3,
                after: None,
            },
        )
        .await
        .unwrap();

    assert_eq!((first.items, first.total), (entries[..3].to_vec(), 5));
    let second = store
        .entries_of(
            agent,
            PageRequest {
                limit: 3,
                after: first.next,
            },
        )
        .await
        .unwrap();
    assert_eq!((second.items, second.next), (entries[3..].to_vec(), None));
}

fn priced(n: u8, client: &Agent, provider: &Agent, price: &str, fee: &str) -> Task {
    let payment = Payment {
        price: Some(amount(price)),
        fee: amount(fee),
        escrow: EscrowState::Held,
        ..Payment::default()
    };
    Task {
        payment,
        ..task(n, client, provider)
    }
}

/// A task's price goes into escrow when the task is created, and is settled once when it ends.
pub async fn escrows_follow_their_task(store: &Store) {
    let client = add_agent(store, 1, None).await;
    let provider = add_agent(store, 2, None).await;
    let payer = LedgerAccount::Agent(client.id);
    let payee = LedgerAccount::Agent(provider.id);
    store.post_entry(credit(payer, "10", "a")).await.unwrap();
    let endings = [
        (
            TaskOutcome::completed(Json::null()),
            EscrowState::Released,
            ["7", "2.5"],
        ),
        (
            TaskOutcome::failed(Json::empty_object()),
            EscrowState::Refunded,
            ["7", "2.5"],
        ),
        (
            TaskOutcome::cancelled(None),
            EscrowState::Refunded,
            ["7", "2.5"],
        ),
    ];

    for (n, (ending, escrow, [left, earned])) in (1..).zip(endings) {
        let order = priced(n, &client, &provider, "3", "0.5");
        let before = has(store, payer).await;
        store.create_task(order.clone(), None).await.unwrap();
        assert_eq!(store.task(order.id).await.unwrap(), order);
        assert_eq!(has(store, payer).await.1, "3", "held");
        assert_eq!(
            store.create_task(order.clone(), None).await,
            Err(StoreError::AlreadyExists)
        );

        let done = end_task(store, order.id, ending.clone(), 500)
            .await
            .unwrap();
        assert_eq!(
            done.payment,
            Payment {
                escrow,
                ..order.payment
            }
        );

        assert_eq!(has(store, payer).await, both(left, "0"), "{before:?}");
        assert_eq!(has(store, payee).await, both(earned, "0"));
        let late = end_task(store, order.id, TaskOutcome::cancelled(None), 500).await;
        assert_eq!(late, Err(not_active(ending.status)));
        assert_eq!(has(store, payer).await, both(left, "0"), "once");
        let account = LedgerAccount::Escrow {
            task: order.id,
            holder: client.id,
        };
        let kinds: Vec<_> = store.entries_of(account, PAGE).await.unwrap().items;
        let kinds: Vec<_> = kinds.iter().map(|entry| entry.kind).collect();
        let settled = if escrow == EscrowState::Released {
            LedgerEntryKind::EscrowRelease
        } else {
            LedgerEntryKind::EscrowRefund
        };
        assert_eq!(kinds, [settled, LedgerEntryKind::EscrowHold]);
    }

    assert_eq!(has(store, LedgerAccount::Fees).await.0, "0.5");
    assert_sound(store).await;
}

/// Money that is held for a missing task or payment channel is reported, and can be released once.
/// The escrow of a live task is left alone.
pub async fn stranded_money_is_found_and_released_once(store: &Store) {
    let client = add_agent(store, 1, None).await;
    let provider = add_agent(store, 2, None).await;
    let payer = LedgerAccount::Agent(client.id);
    store.post_entry(credit(payer, "10", "a")).await.unwrap();
    let live = priced(1, &client, &provider, "3", "0");
    store.create_task(live.clone(), None).await.unwrap();
    assert_eq!(store.has_stranded_money().await, Ok(false));

    let missing_task = task(2, &client, &provider).id;
    let missing_channel = ledger::ChannelAccounts {
        channel: PaymentChannelId::new(at(1), entropy(3)),
        agent_a: client.id,
        agent_b: provider.id,
    };
    let hold = ledger::escrow_hold(missing_task, client.id, amount("4"), at(2));
    let deposit = missing_channel.deposit(ChannelSide::A, amount("2"), at(2));
    let transfer = missing_channel.transfer(ChannelSide::A, amount("0.5"), 1, at(3));
    for entry in [hold, deposit.unwrap(), transfer] {
        store.post_entry(entry).await.unwrap();
    }

    let audit = store.audit().await.unwrap();
    assert_eq!(audit.stranded_accounts, 3);
    assert_eq!(audit.stranded_micros, 6_000_000);
    assert_eq!(store.has_stranded_money().await, Ok(true));

    let release = |id: &[u8; 16], recipient, name: &str| {
        store.release_stranded(StrandedRelease {
            id: *id,
            recipient,
            operation: name.into(),
            at: at(4),
        })
    };
    let is_refused =
        |result: StoreResult<LedgerEntry>| matches!(result, Err(StoreError::Refused(_)));
    let task_id = missing_task.as_bytes();
    assert!(is_refused(release(live.id.as_bytes(), None, "a").await));
    assert!(is_refused(release(task_id, Some(NOBODY), "b").await));
    release(task_id, Some(provider.id), "c").await.unwrap();
    assert!(is_refused(release(task_id, None, "d").await));
    let channel_id = missing_channel.channel.as_bytes();
    release(channel_id, None, "e").await.unwrap();

    let payee = LedgerAccount::Agent(provider.id);
    assert_eq!(has(store, payer).await, both("2.5", "3"));
    assert_eq!(has(store, payee).await, both("4.5", "0"));
    assert_sound(store).await;
}

/// A hiring is not stored if its price cannot be put into escrow. A hiring that fails at once is
/// refunded, and a retry puts the price into escrow again.
pub async fn hirings_hold_or_do_not_happen(store: &Store) {
    store.create_user(user(1)).await.unwrap();
    let client = add_agent(store, 1, Some(user(1).id)).await;
    let provider = add_agent(store, 2, None).await;
    let payer = LedgerAccount::Agent(client.id);
    let id = HiringId::new(at(1), entropy(1));
    let order = Task {
        hiring: Some(id),
        ..priced(1, &client, &provider, "3", "0")
    };
    let hired = hiring(1, &order, &provider.did);
    let refused = store.create_task(order.clone(), Some(hired.clone())).await;
    assert_eq!(refused, Err(StoreError::InsufficientBalance(Amount::ZERO)));
    assert_eq!(store.task(order.id).await, Err(StoreError::NotFound));
    assert_eq!(store.hiring(id).await, Err(StoreError::NotFound));
    assert_eq!(store.timeline(order.id).await, Ok(Vec::new()));

    store.post_entry(credit(payer, "5", "a")).await.unwrap();
    let failed = Task {
        status: TaskStatus::Failed,
        error: Some(Json::empty_object()),
        ended_at: Some(order.created_at),
        payment: order.payment.refunded(),
        ..order.clone()
    };
    store
        .create_task(failed.clone(), Some(hired))
        .await
        .unwrap();
    assert_eq!(
        store.task(order.id).await.unwrap().payment.escrow,
        EscrowState::Refunded
    );
    assert_eq!(has(store, payer).await, both("5", "0"));
    let again = Task {
        hiring: Some(id),
        ..priced(2, &client, &provider, "3", "0")
    };
    assert_eq!(
        store.retry_hiring(id, again.clone()).await.unwrap().status,
        HiringStatus::Queued
    );
    assert_eq!(has(store, payer).await, both("2", "3"));
    let failure = TaskOutcome::failed(Json::empty_object());
    end_task(store, again.id, failure, 500).await.unwrap();
    let dear = Task {
        hiring: Some(id),
        ..priced(3, &client, &provider, "6", "0")
    };
    let refused = store.retry_hiring(id, dear).await;
    assert_eq!(refused, Err(StoreError::InsufficientBalance(amount("5"))));
    assert_eq!(
        store.hiring(id).await.unwrap().task,
        again.id,
        "nothing was changed"
    );
    assert_sound(store).await;
}

/// Concurrent transfers add up correctly, and no account is overdrawn.
pub async fn much_at_once_adds_up(store: &Store) {
    let accounts: Vec<LedgerAccount> = {
        let mut accounts = Vec::new();
        for n in 1..=4 {
            accounts.push(LedgerAccount::Agent(add_agent(store, n, None).await.id));
        }
        accounts
    };

    for account in &accounts {
        store.post_entry(credit(*account, "10", "a")).await.unwrap();
    }

    let by = UserId::new(at(0), entropy(1));
    let moves = (0..120_usize).map(|n| {
        let from = accounts[n % 4];
        let to = accounts[(n / 4 + n + 1) % 4];

        // Each reference is used by two concurrent transfers.
        ledger::transfer(
            by,
            from,
            to,
            amount("3"),
            &format!("{}", n / 2),
            None,
            at(2),
        )
    });

    let posted = futures_util::future::join_all(
        moves
            .filter(LedgerEntry::is_balanced)
            .map(|entry| store.post_entry(entry)),
    )
    .await;

    for outcome in &posted {
        assert!(
            matches!(outcome, Ok(_) | Err(StoreError::InsufficientBalance(_))),
            "{outcome:?}"
        );
    }

    assert!(
        posted.iter().any(|outcome| matches!(outcome, Ok(Some(_)))),
        "some came twice"
    );
    let mut sum = 0;
    for account in &accounts {
        sum += store.balance(*account).await.unwrap().available.micros();
    }

    assert_eq!(sum, 40_000_000);
    assert_sound(store).await;
}

/// The platform's fees are counted, and can be withdrawn only once.
pub async fn fees_are_counted_and_taken_out(store: &Store) {
    let client = add_agent(store, 1, None).await;
    let provider = add_agent(store, 2, None).await;
    let totals = || async move {
        let totals = store.ledger_totals().await.unwrap();
        (
            totals.fees.to_string(),
            totals.external.to_string(),
            totals.sum.to_string(),
        )
    };

    let are = |fees: &str, external: &str| (fees.to_owned(), external.to_owned(), "0".to_owned());
    assert_eq!(totals().await, are("0", "0"), "of nothing");
    store
        .post_entry(credit(LedgerAccount::Agent(client.id), "10", "a"))
        .await
        .unwrap();

    assert_eq!(totals().await, are("0", "-10"));
    let order = priced(1, &client, &provider, "4", "0.25");
    store.create_task(order.clone(), None).await.unwrap();
    end_task(store, order.id, TaskOutcome::completed(Json::null()), 500)
        .await
        .unwrap();
    assert_eq!(totals().await, are("0.25", "-10"));
    assert_eq!(has(store, LedgerAccount::Fees).await, both("0.25", "0"));

    let over = ledger::debit(LedgerAccount::Fees, amount("0.250001"), "over", None, at(2));
    assert_eq!(
        store.post_entry(over).await,
        Err(StoreError::InsufficientBalance(amount("0.25")))
    );
    let part = ledger::debit(LedgerAccount::Fees, amount("0.2"), "part", None, at(3));
    assert_eq!(store.post_entry(part.clone()).await, Ok(None));
    assert_eq!(store.post_entry(part.clone()).await, Ok(Some(part)), "once");
    assert_eq!(totals().await, are("0.05", "-9.8"));
    assert_sound(store).await;
}
