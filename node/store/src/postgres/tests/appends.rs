//! Tests the cost of appending chunks, and which streams a slow transaction delays.

use super::*;

/// Opens a store with `count` claimed streams, each of which has one chunk.
pub async fn with_streams(url: &str, count: u8) -> (Store, Vec<(TaskId, u64)>) {
    let store = open(url).await;
    let client = add_agent(&store, 201, None).await;
    let provider = add_agent(&store, 202, None).await;
    let mut streams = Vec::new();
    for n in 1..=count {
        let order = task(n, &client, &provider);
        store.create_task(order.clone(), None).await.unwrap();
        let epoch = store.claim_stream(order.id, 0, 0).await.unwrap().epoch;
        append(&store, append_of(order.id, epoch, 1..=1))
            .await
            .unwrap();
        streams.push((order.id, epoch));
    }

    (store, streams)
}

/// Starts a proxy that counts round trips. It holds back the server's replies until the client has
/// stopped sending.
async fn counting_round_trips(server_port: u16) -> (Proxy, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let trips = Arc::new(AtomicUsize::new(0));
    let counter = trips.clone();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(("127.0.0.1", server_port))
                .await
                .unwrap();
            let trips = counter.clone();
            tokio::spawn(async move {
                let mut asked = vec![0; 65_536];
                let mut answered = vec![0; 65_536];
                let mut has_asked = false;
                loop {
                    tokio::select! {
                        biased;
                        read = client.read(&mut asked) => {
                            let Ok(count @ 1..) = read else { return };
                            server.write_all(&asked[..count]).await.unwrap();
                            trips.fetch_add(usize::from(!std::mem::replace(&mut has_asked, true)), Ordering::SeqCst);
                            tokio::time::sleep(Duration::from_millis(5)).await;
                        }
                        read = server.read(&mut answered) => {
                            let Ok(count @ 1..) = read else { return };
                            has_asked = false;
                            client.write_all(&answered[..count]).await.unwrap();
                        }
                    }
                }
            });
        }
    });

    (
        Proxy {
            port,
            is_cutting: Arc::default(),
            cuts: Arc::default(),
        },
        trips,
    )
}

#[tokio::test]
async fn the_chunks_of_many_streams_take_one_round_trip_and_one_row() {
    let server = Server::start_without_fsync();
    let _url = server.database("trips");
    let (proxy, trips) = counting_round_trips(server.port).await;
    let (store, streams) = with_streams(&proxy.url(&server, "trips"), 8).await;

    // The second append attaches a stream, and the third prepares the statement.
    for (id, epoch) in &streams {
        append(&store, append_of(*id, *epoch, 2..=2)).await.unwrap();
        append(&store, append_of(*id, *epoch, 3..=3)).await.unwrap();
    }

    trips.store(0, Ordering::SeqCst);
    let appends = streams
        .iter()
        .map(|(id, epoch)| append(&store, append_of(*id, *epoch, 4..=5)));
    assert!(join_all(appends).await.iter().all(Result::is_ok));
    assert_eq!(trips.load(Ordering::SeqCst), 1);
    assert_eq!(
        server
            .query(
                "trips",
                "SELECT count(*), max(cardinality(tasks)) FROM stream_journal_rows"
            )
            .trim(),
        "9|8"
    );
    store.close().await;
}

#[tokio::test]
async fn concurrent_streams_share_their_commits() {
    const STREAMS: u8 = 50;
    const CHUNKS: u64 = 10;
    let server = Server::start_without_fsync();
    let (store, streams) = with_streams(&server.database("shared"), STREAMS).await;

    // Every transaction that writes takes the next id.
    let transactions = || -> u64 {
        server
            .query("shared", "SELECT pg_snapshot_xmax(pg_current_snapshot())")
            .parse()
            .unwrap()
    };

    let write = async |&(id, epoch): &(TaskId, u64)| {
        for seq in 2..2 + CHUNKS {
            append(&store, append_of(id, epoch, seq..=seq))
                .await
                .unwrap();
        }
    };

    let at_first = transactions();
    write(&streams[0]).await;
    let after_one = transactions();
    assert!(
        after_one - at_first >= CHUNKS,
        "a lone stream commits each chunk"
    );

    join_all(streams[1..].iter().map(write)).await;
    let commits = transactions() - after_one;
    let chunks = u64::from(STREAMS - 1) * CHUNKS;
    assert!(
        commits * 10 < chunks,
        "{commits} commits for {chunks} chunks"
    );
    store.close().await;
}

#[tokio::test]
async fn plans_made_for_an_empty_table_do_not_read_it_whole_as_it_grows() {
    let server = Server::start_without_fsync();
    let (store, streams) = with_streams(&server.database("growing"), 4).await;

    let _nothing = server.query("growing", "ANALYZE");

    // A large chunk gets a row of its own.
    let large_chunk = |seq| Chunk {
        body: Json::from_value(&"x".repeat(3_000)),
        ..chunk(seq)
    };

    for round in 0..30 {
        let seqs = 2 + round * 50..=1 + (round + 1) * 50;
        let appends = streams.iter().map(|(id, epoch)| {
            let chunks = seqs.clone().map(large_chunk).collect();
            append(&store, conformance::append_of(*id, *epoch, chunks))
        });
        assert!(join_all(appends).await.iter().all(Result::is_ok));
    }

    // Close the store, because PostgreSQL may update its statistics only when a connection ends.
    store.close().await;
    let counted =
        "SELECT n_tup_ins, seq_tup_read + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes i
        WHERE i.relid = t.relid) < 100 FROM pg_stat_user_tables t WHERE relname = 'chunks'";
    until("all rows are counted", || {
        server.query("growing", counted).starts_with("6004|")
    })
    .await;
    assert_eq!(server.query("growing", counted).trim(), "6004|t");
}

#[tokio::test]
async fn a_locked_stream_delays_only_its_own_chunks_and_keeps_their_order() {
    let server = Server::start_without_fsync();
    let (store, streams) = with_streams(&server.database("locked"), 2).await;
    let [(locked, locked_epoch), (free, free_epoch)] = streams[..] else {
        panic!("two streams")
    };

    let has_passed = AtomicBool::new(false);
    let holding = pool(&store).run_once(async |connection| {
        connection
            .batch(&format!(
                "BEGIN; SELECT FROM streams WHERE task = '{locked}' FOR UPDATE"
            ))
            .await?;
        let waiting = async |seq: u64| {
            if seq > 2 {
                tokio::time::sleep(Duration::from_millis(seq * 20)).await;
            }
            append(&store, append_of(locked, locked_epoch, seq..=seq))
                .await
                .unwrap();
            assert!(has_passed.load(Ordering::SeqCst));
        };

        let passing = async {
            // This append shares its transaction with the first append to the locked stream.
            append(&store, append_of(free, free_epoch, 2..=2))
                .await
                .unwrap();
            tokio::time::sleep(Duration::from_millis(150)).await;
            append(&store, append_of(free, free_epoch, 3..=3))
                .await
                .unwrap();
            has_passed.store(true, Ordering::SeqCst);
            connection.batch("ROLLBACK").await
        };
        tokio::join!(join_all((2..=5).map(waiting)), passing).1
    });
    holding.await.unwrap();
    assert_eq!(store.stream_head(locked, 0, 0).await.unwrap().last_seq, 5);
    store.close().await;
}
