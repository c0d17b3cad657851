//! Message history of app channels.

use muster_protocol::base::ids::{AppId, MessageId};
use muster_protocol::base::json::Json;
use muster_protocol::realtime::log::{MessageStamp, Publication, StoredPublication};
use muster_protocol::realtime::namespace::HistoryRetention;

use super::{at, entropy};
use crate::Store;
use crate::types::{ChannelSpan, PositionKeys, SavedPosition};

const RETENTION: HistoryRetention = HistoryRetention {
    messages: 3,
    ms: 1_000,
};
const MOST: (usize, usize) = (100, 1_000_000);

fn publication(n: u8, channel: u8, key: Option<u8>) -> Publication {
    let now = at(i64::from(n));
    Publication {
        group_copies: Vec::new(),
        app: AppId::from_bytes([1; 16]),
        channel: [channel; 16],
        retention: Some(RETENTION),
        id: MessageId::new(now, entropy(n)),
        now,
        key: key.map(|key| [key; 32]),
        data_fingerprint: key.map(u64::from),
        envelope: Json::from_value(&format!("{n} \u{0}")),
    }
}

fn kept(n: u8, seq: u64) -> MessageStamp {
    let now = at(i64::from(n));
    MessageStamp {
        id: MessageId::new(now, entropy(n)),
        seq,
        ts: now.unix_ms(),
    }
}

pub async fn a_key_is_remembered_without_history_also_within_one_batch(store: &Store) {
    let unretained = |n, key| Publication {
        retention: None,
        ..publication(n, 1, Some(key))
    };
    let batch = vec![unretained(1, 2), unretained(2, 1), unretained(3, 2)];
    let stored = store.publish(batch, 9).await.unwrap();

    assert_eq!(
        stored,
        [
            Some(StoredPublication::New(kept(1, 0))),
            Some(StoredPublication::New(kept(2, 0))),
            Some(StoredPublication::Duplicate(kept(1, 0)))
        ]
    );
}

pub async fn messages_are_numbered_and_the_last_are_kept(store: &Store) {
    let first = vec![
        publication(1, 1, None),
        publication(2, 2, None),
        publication(3, 1, None),
    ];
    let stored: Vec<_> = store
        .publish(first, 9)
        .await
        .unwrap()
        .into_iter()
        .flatten()
        .collect();

    assert_eq!(
        stored,
        [
            StoredPublication::New(kept(1, 1)),
            StoredPublication::New(kept(2, 1)),
            StoredPublication::New(kept(3, 2))
        ]
    );

    for n in 4..=6 {
        store
            .publish(vec![publication(n, 1, None)], 9)
            .await
            .unwrap();
    }

    let span = async |now| {
        store
            .channel_span([1; 16], RETENTION, at(now))
            .await
            .unwrap()
    };
    assert_eq!(
        span(6).await,
        ChannelSpan {
            last: 5,
            retained_count: 3
        }
    );
    assert_eq!(
        span(1_004).await,
        ChannelSpan {
            last: 5,
            retained_count: 2
        },
        "old ones are gone"
    );

    assert_eq!(
        span(9_999).await,
        ChannelSpan {
            last: 5,
            retained_count: 0
        }
    );
    assert_eq!(
        store.channel_span([9; 16], RETENTION, at(6)).await,
        Ok(ChannelSpan::default())
    );
    let read = async |(after, up_to), (count_max, bytes_max)| -> Vec<(u64, Json)> {
        let read = store
            .channel_messages([1; 16], after, up_to, count_max, bytes_max)
            .await
            .unwrap();
        read.into_iter()
            .map(|(kept, said)| (kept.seq, said))
            .collect()
    };

    let said = |n: u8| Json::from_value(&format!("{n} \u{0}"));
    assert_eq!(
        read((0, 5), MOST).await,
        [(3, said(4)), (4, said(5)), (5, said(6))]
    );
    assert_eq!(read((3, 4), MOST).await, [(4, said(5))]);
    assert_eq!(read((0, 5), (2, 1_000)).await.len(), 2);
    assert_eq!(read((0, 5), (9, 0)).await, [(3, said(4))], "one at least");
    assert_eq!(read((5, 9), MOST).await, []);
}

pub async fn a_key_publishes_once(store: &Store) {
    let publish = async |publications| -> Vec<_> {
        store
            .publish(publications, 9)
            .await
            .unwrap()
            .into_iter()
            .flatten()
            .collect()
    };

    let twice = vec![
        publication(1, 1, Some(7)),
        publication(2, 1, Some(7)),
        publication(3, 2, Some(7)),
    ];
    let stored = publish(twice).await;
    assert_eq!(
        stored,
        [
            StoredPublication::New(kept(1, 1)),
            StoredPublication::Duplicate(kept(1, 1)),
            StoredPublication::New(kept(3, 1))
        ]
    );

    // A duplicate is still recognised after the original message has left the history.
    for n in 4..=8 {
        publish(vec![publication(n, 1, None)]).await;
    }

    assert_eq!(
        publish(vec![publication(9, 1, Some(7))]).await,
        [StoredPublication::Duplicate(kept(1, 1))]
    );

    let with_other_data = Publication {
        data_fingerprint: Some(8),
        ..publication(10, 1, Some(7))
    };
    assert_eq!(
        publish(vec![with_other_data]).await,
        [StoredPublication::Mismatch(kept(1, 1))]
    );
}

pub async fn an_app_keeps_so_many_channels_until_they_are_quiet(store: &Store) {
    let stored = async |publications: Vec<Publication>| -> Vec<bool> {
        let stored = store.publish(publications, 2).await.unwrap();
        stored.iter().map(Option::is_some).collect()
    };
    let all = vec![
        publication(1, 1, Some(1)),
        publication(2, 2, None),
        publication(3, 3, None),
    ];
    assert_eq!(stored(all).await, [true, true, false]);
    assert_eq!(
        stored(vec![publication(4, 3, None), publication(5, 1, None)]).await,
        [false, true]
    );

    let day = 24 * 3_600_000;
    // Old messages are purged, but the channel's sequence numbers are kept.
    let mut dropped = 0;
    while store.purge_channels(at(1_100), 1).await.unwrap() > 0 {
        dropped += 1;
    }

    assert_eq!(dropped, 3);
    assert_eq!(
        store.channel_messages([1; 16], 0, 9, 100, 1_000_000).await,
        Ok(Vec::new())
    );
    assert_eq!(
        store.channel_span([1; 16], RETENTION, at(1_100)).await,
        Ok(ChannelSpan {
            last: 2,
            retained_count: 0
        })
    );

    while store.purge_channels(at(1_100 + day), 10).await.unwrap() > 0 {}
    assert_eq!(
        store.channel_span([1; 16], RETENTION, at(day)).await,
        Ok(ChannelSpan::default())
    );
    assert_eq!(stored(vec![publication(6, 3, None)]).await, [true]);
}

pub async fn the_first_message_since_a_time_is_found(store: &Store) {
    let publications = vec![publication(1, 1, None), publication(5, 1, None)];
    store.publish(publications, 9).await.unwrap();

    for (time, want) in [(1, Some(1)), (2, Some(2)), (6, None)] {
        let found = store.first_channel_seq_since([1; 16], at(time)).await;
        assert_eq!(found.unwrap(), want, "{time}");
    }
}

pub async fn each_connection_resumes_once_from_the_lowest_position(store: &Store) {
    let keys = PositionKeys {
        closed: [1; 16],
        lost: [2; 16],
    };
    let position = |key, connection, seq| SavedPosition {
        key,
        connection,
        seq,
        expires_at: at(100),
    };
    let positions = vec![
        position(keys.lost, 1, 3),
        position(keys.closed, 2, 9),
        position(keys.lost, 2, 9),
    ];
    store.save_positions(positions).await.unwrap();

    let later_position = vec![position(keys.lost, 1, 5)];
    store.save_positions(later_position).await.unwrap();

    for want in [Some((5, true)), Some((5, false)), None] {
        let taken = store.take_position(keys, at(1)).await.unwrap();
        let taken = taken.map(|taken| (taken.seq, taken.follows_planned_close));
        assert_eq!(taken, want);
    }
}
