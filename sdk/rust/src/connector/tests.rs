//! Checks which connections are reused and which requests are repeated.

use std::sync::atomic::{AtomicUsize, Ordering};

use http::Method;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::*;

/// Starts a server that answers each connection's first request with the connection's number, and
/// hangs up on the second request. Also returns a counter of all requests.
async fn hanging_up() -> (Uri, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let uri = format!("http://{}/", listener.local_addr().unwrap())
        .parse()
        .unwrap();
    let requests = Arc::new(AtomicUsize::new(0));
    let counted = requests.clone();
    tokio::spawn(async move {
        for number in 1..=9 {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            for is_answered in [true, false] {
                while lines
                    .next_line()
                    .await
                    .unwrap()
                    .is_some_and(|line| !line.is_empty())
                {}

                counted.fetch_add(1, Ordering::Relaxed);
                if is_answered {
                    let response = format!("HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n{number}");
                    lines
                        .get_mut()
                        .write_all(response.as_bytes())
                        .await
                        .unwrap();
                }
            }
        }
    });
    (uri, requests)
}

async fn ask(connector: &Connector, method: Method, uri: &Uri) -> io::Result<Bytes> {
    let request = Request::builder()
        .method(method)
        .uri(uri)
        .body(Bytes::new())
        .unwrap();
    let body = connector
        .send(request)
        .await?
        .into_body()
        .collect()
        .await
        .unwrap()
        .to_bytes();

    // Let the connection's Tokio task run, so that the connection returns to the pool.
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
    Ok(body)
}

#[tokio::test]
async fn when_a_reused_connection_closes_a_get_is_repeated_and_a_post_is_not() {
    let (uri, requests) = hanging_up().await;
    let connector = Connector::new(RootCertStore::empty());
    assert_eq!(ask(&connector, Method::GET, &uri).await.unwrap(), "1");
    assert_eq!(ask(&connector, Method::GET, &uri).await.unwrap(), "2");
    assert_eq!(requests.load(Ordering::Relaxed), 3);
    assert!(ask(&connector, Method::POST, &uri).await.is_err());
    assert_eq!(requests.load(Ordering::Relaxed), 4);
    assert_eq!(ask(&connector, Method::POST, &uri).await.unwrap(), "3");
}

/// Starts a server that keeps every connection open, and responds with this status and the
/// connection's number.
async fn answering(status: u16) -> Uri {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let uri = format!("http://{}/", listener.local_addr().unwrap())
        .parse()
        .unwrap();
    tokio::spawn(async move {
        for number in 1..=9 {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            let response = format!("HTTP/1.1 {status} Any\r\ncontent-length: 1\r\n\r\n{number}");
            tokio::spawn(async move {
                while let Ok(Some(line)) = lines.next_line().await {
                    if line.is_empty() {
                        lines
                            .get_mut()
                            .write_all(response.as_bytes())
                            .await
                            .unwrap();
                    }
                }
            });
        }
    });
    uri
}

#[tokio::test]
async fn a_connection_is_reused_only_after_a_success() {
    for (status, second_connection) in [(200, "1"), (500, "2")] {
        let uri = answering(status).await;
        let connector = Connector::new(RootCertStore::empty());
        assert_eq!(ask(&connector, Method::POST, &uri).await.unwrap(), "1");
        assert_eq!(
            ask(&connector, Method::POST, &uri).await.unwrap(),
            second_connection
        );
    }
}

#[tokio::test]
async fn runtimes_do_not_share_connections() {
    let uri = answering(200).await;
    let connector = Connector::new(RootCertStore::empty());
    assert_eq!(ask(&connector, Method::GET, &uri).await.unwrap(), "1");
    let elsewhere = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime
            .block_on(ask(&connector, Method::GET, &uri))
            .unwrap()
    });
    assert_eq!(elsewhere.await.unwrap(), "2");
}

#[tokio::test]
async fn a_get_that_fails_on_a_new_connection_is_not_repeated() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let uri = format!("http://{}/", listener.local_addr().unwrap())
        .parse()
        .unwrap();
    tokio::spawn(async move {
        let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
        // A repeated request would fail with "Connection refused".
        drop(listener);
        while lines
            .next_line()
            .await
            .unwrap()
            .is_some_and(|line| !line.is_empty())
        {}
    });

    let error = ask(&Connector::new(RootCertStore::empty()), Method::GET, &uri)
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "connection closed before message completed"
    );
}
