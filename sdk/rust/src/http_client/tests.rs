//! Checks which requests reach the server around the version check.

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::*;

const ACCEPTED: (u16, &str) = (200, r#"{"data": {"version": "9.9.9"}}"#);
const STARTING: (u16, &str) = (503, r#"{"errors": [{"code": "STARTING"}]}"#);
const NO_ROUTE: (u16, &str) = (
    404,
    r#"{"errors": [{"details": {"reason": "route_not_found"}}]}"#,
);
const REJECTED: (u16, &str) = (400, r#"{"errors": [{"code": "LIBRARY_TOO_OLD"}]}"#);

/// The head of each request that a server has received.
type Requests = Arc<Mutex<Vec<String>>>;

/// Starts a server that sends these responses in order, and returns a client for it.
async fn serve(responses: Vec<(u16, &'static str)>) -> (HttpClient, Requests) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let requests = Requests::default();
    let received = requests.clone();
    tokio::spawn(async move {
        for (status, body) in responses {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while stream.read_line(&mut head).await.unwrap() > "\r\n".len() {}
            received.lock().push(head);

            let response = format!("HTTP/1.1 {status} Any\r\nconnection: close\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    let client = HttpClient::new(&url, Some("secret".into()), RootCertStore::empty());
    (client, requests)
}

fn paths(requests: &Requests) -> Vec<String> {
    let path = |head: &String| head.split(' ').nth(1).unwrap().to_owned();
    requests.lock().iter().map(path).collect()
}

#[tokio::test]
async fn concurrent_requests_share_a_check_and_only_a_success_is_remembered() {
    let (client, requests) = serve(vec![STARTING, ACCEPTED, ACCEPTED, ACCEPTED, ACCEPTED]).await;
    for failed in join_all([client.envelope("/a"), client.envelope("/a")]).await {
        assert!(failed.unwrap_err().is_transient());
    }
    for sent in join_all([client.envelope("/b"), client.envelope("/b")]).await {
        sent.unwrap();
    }
    client.with_token("other").envelope("/c").await.unwrap();

    assert_eq!(
        paths(&requests),
        [VERSION_PATH, VERSION_PATH, "/b", "/b", "/c"]
    );
    for head in requests.lock().iter() {
        assert!(head.contains(&format!("muster-library: {VERSION}\r\n")));
        assert_eq!(head.contains("authorization"), !head.contains(VERSION_PATH));
    }
}

#[tokio::test]
async fn a_mismatch_is_final_at_the_check_and_afterwards() {
    for (responses, expected) in [
        (vec![NO_ROUTE], SERVER_TOO_OLD),
        (vec![REJECTED], LIBRARY_TOO_OLD),
        (vec![ACCEPTED, REJECTED], LIBRARY_TOO_OLD),
    ] {
        let (client, _) = serve(responses).await;
        let error = client.websocket("/socket", None).await.unwrap_err();
        assert!(!error.is_transient());
        assert!(matches!(error, RequestError::Incompatible { code, .. } if code == expected));
    }
}

#[tokio::test]
async fn a_probe_neither_checks_nor_states_a_version() {
    let (client, requests) = serve(vec![ACCEPTED]).await;
    let probe = client.without_version_check();
    probe.envelope("/ready").await.unwrap();
    assert_eq!(paths(&requests), ["/ready"]);
    assert!(!requests.lock()[0].contains(VERSION_HEADER));
}

#[tokio::test]
async fn a_name_cannot_lead_to_another_route() {
    let (client, requests) = serve(vec![ACCEPTED, ACCEPTED]).await;
    let sent = client.envelope("/api/v1/conversations/%2E%2E/tasks").await;
    assert!(matches!(sent, Err(RequestError::DotSegment)));
    assert!(requests.lock().is_empty());
}
