//! Checks which connections are reused, and how requests fail.

use std::sync::atomic::{AtomicUsize, Ordering};

use http::Method;
use http_body_util::BodyExt;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket};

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
async fn a_request_is_not_repeated_when_its_connection_closes() {
    let (uri, requests) = hanging_up().await;
    let connector = Connector::new(RootCertStore::empty()).waiting();
    assert_eq!(ask(&connector, Method::POST, &uri).await.unwrap(), "1");

    let error = ask(&connector, Method::POST, &uri).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "connection closed before message completed"
    );
    assert_eq!(requests.load(Ordering::Relaxed), 2);
    assert_eq!(ask(&connector, Method::POST, &uri).await.unwrap(), "2");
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
            let response = format!(
                "HTTP/1.1 {status} Any\r\nlocation: /moved\r\ncontent-length: 1\r\n\r\n{number}"
            );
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
async fn a_connection_is_reused_until_it_is_discarded() {
    let uri = answering(200).await;
    let connector = Connector::new(RootCertStore::empty());
    assert_eq!(ask(&connector, Method::POST, &uri).await.unwrap(), "1");
    assert_eq!(ask(&connector, Method::POST, &uri).await.unwrap(), "1");
    connector.discard_connections();
    assert_eq!(ask(&connector, Method::POST, &uri).await.unwrap(), "2");
}

#[tokio::test]
async fn a_redirect_is_not_followed() {
    let request = Request::get(answering(307).await).body(Bytes::new());
    let connector = Connector::new(RootCertStore::empty());
    let response = connector.send(request.unwrap()).await.unwrap();
    assert_eq!(response.status(), 307);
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
async fn a_refused_connection_is_reported_without_the_url() {
    // The socket reserves a port, but does not listen on it.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let uri = format!("http://{}/?key=secret", socket.local_addr().unwrap());

    let connector = Connector::new(RootCertStore::empty());
    let error = ask(&connector, Method::GET, &uri.parse().unwrap())
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    assert!(!error.to_string().contains("secret"), "{error}");
}
