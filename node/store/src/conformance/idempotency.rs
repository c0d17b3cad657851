//! Idempotency keys and their stored responses.

use futures_util::future::join_all;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::idempotency::{KEY_RETENTION_MS, KeyDecision, LEASE_MS, StoredResponse};

use super::at;
use crate::Store;
use crate::types::KeyedRequest;

fn request(key: u8, fingerprint: u8, attempt: u8) -> KeyedRequest {
    KeyedRequest {
        key: [key; 32],
        fingerprint: [fingerprint; 32],
        attempt: [attempt; 16],
        is_repeatable: true,
    }
}

async fn begin(store: &Store, request: KeyedRequest, ms: i64) -> Result<KeyDecision, ErrorCode> {
    store
        .begin_request(request, at(ms))
        .await
        .unwrap()
        .map_err(|refusal| refusal.code)
}

fn answer(status: u16, body: Option<&str>) -> StoredResponse {
    StoredResponse {
        status,
        body: body.map(|body| body.as_bytes().to_vec()),
    }
}

pub async fn a_key_is_used_once(store: &Store) {
    assert_eq!(
        begin(store, request(1, 1, 1), 0).await,
        Ok(KeyDecision::Run)
    );
    assert_eq!(
        begin(store, request(1, 1, 2), 1).await,
        Err(ErrorCode::IdempotencyPending)
    );

    assert_eq!(
        begin(store, request(1, 2, 2), 1).await,
        Err(ErrorCode::IdempotencyMismatch)
    );
    assert_eq!(
        begin(store, request(2, 2, 2), 1).await,
        Ok(KeyDecision::Run),
        "another key"
    );

    store
        .end_request(
            request(1, 1, 1),
            answer(201, Some("\0é")),
            Default::default(),
        )
        .await
        .unwrap();

    assert_eq!(
        begin(store, request(1, 1, 3), 2).await,
        Ok(KeyDecision::Replay(answer(201, Some("\0é"))))
    );
    store
        .end_request(request(2, 2, 2), answer(409, None), Default::default())
        .await
        .unwrap();

    assert_eq!(
        begin(store, request(2, 2, 3), 2).await,
        Ok(KeyDecision::Replay(answer(409, None)))
    );
    assert_eq!(
        begin(store, request(1, 1, 4), KEY_RETENTION_MS).await,
        Ok(KeyDecision::Run),
        "a day later"
    );

    assert_eq!(
        begin(store, request(1, 1, 5), KEY_RETENTION_MS).await,
        Err(ErrorCode::IdempotencyPending)
    );
}

pub async fn a_key_is_free_again_after_a_passing_failure_or_its_lease(store: &Store) {
    assert_eq!(
        begin(store, request(1, 1, 1), 0).await,
        Ok(KeyDecision::Run)
    );
    store
        .end_request(
            request(1, 1, 1),
            answer(503, Some("{}")),
            Default::default(),
        )
        .await
        .unwrap();

    assert_eq!(
        begin(store, request(1, 2, 2), 1).await,
        Err(ErrorCode::IdempotencyMismatch)
    );
    assert_eq!(
        begin(store, request(1, 1, 2), 1).await,
        Ok(KeyDecision::Run)
    );

    assert_eq!(
        begin(store, request(1, 1, 3), 1 + LEASE_MS).await,
        Ok(KeyDecision::Run),
        "its node is gone"
    );

    // The first request was still running after all, but its late answer no longer counts.
    store
        .end_request(
            request(1, 1, 2),
            answer(200, Some("late")),
            Default::default(),
        )
        .await
        .unwrap();

    assert_eq!(
        begin(store, request(1, 1, 4), 2 + LEASE_MS).await,
        Err(ErrorCode::IdempotencyPending)
    );
    store
        .end_request(request(1, 1, 3), answer(200, Some("x")), Default::default())
        .await
        .unwrap();

    assert_eq!(
        begin(store, request(1, 1, 4), 2 + LEASE_MS).await,
        Ok(KeyDecision::Replay(answer(200, Some("x"))))
    );
}

pub async fn of_many_at_once_one_runs(store: &Store) {
    for key in 1..=5 {
        let all = join_all((1..=20).map(|attempt| begin(store, request(key, 1, attempt), 0))).await;
        assert_eq!(
            all.iter()
                .filter(|begun| **begun == Ok(KeyDecision::Run))
                .count(),
            1
        );
        let pending = Err(ErrorCode::IdempotencyPending);
        assert_eq!(all.iter().filter(|begun| **begun == pending).count(), 19);
    }
}

pub async fn old_keys_are_forgotten(store: &Store) {
    for key in 1..=5 {
        begin(store, request(key, 1, 1), i64::from(key))
            .await
            .unwrap();
    }

    assert_eq!(store.purge_requests(at(4), 2).await, Ok(2));
    assert_eq!(store.purge_requests(at(4), 2).await, Ok(1));
    assert_eq!(store.purge_requests(at(4), 2).await, Ok(0));
    assert_eq!(
        begin(store, request(4, 1, 2), 6).await,
        Err(ErrorCode::IdempotencyPending)
    );

    assert_eq!(
        begin(store, request(1, 2, 2), 6).await,
        Ok(KeyDecision::Run)
    );
}
