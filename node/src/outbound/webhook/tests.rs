//! Tests of webhook URL checks and delivery.

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::ids::{AgentId, DeliveryId, WebhookId};
use muster_protocol::base::json::Json;
use muster_protocol::webhooks::WebhookEventSet;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;

fn client(allow: &[&str]) -> WebhookClient {
    let allow_private = allow.iter().map(|network| (*network).to_owned()).collect();
    let settings = WebhookSettings {
        allow_private,
        timeout_ms: 2_000,
        ..WebhookSettings::default()
    };
    WebhookClient::with_roots(&settings, RootCertStore::empty()).unwrap()
}

fn webhook(url: &str) -> Webhook {
    Webhook {
        id: WebhookId::from_bytes([1; 16]),
        owner: CredentialOwner::Agent(AgentId::from_bytes([2; 16])),
        creator_credential: None,
        lost_events: None,
        url: url.to_owned(),
        secret: "whsec_test".into(),
        events: WebhookEventSet::parse(&[]).unwrap(),
        created_at: Timestamp::from_unix_ms(0),
        failing_since: None,
        disabled_at: None,
    }
}

fn answered(status: u16) -> WebhookResponse {
    WebhookResponse {
        status,
        wait_ms: None,
    }
}

fn wanted() -> ShouldSend<'static> {
    Box::pin(std::future::ready(true))
}

fn delivery() -> WebhookDelivery {
    WebhookDelivery {
        id: DeliveryId::from_bytes([3; 16]),
        event: "task.created".into(),
        subject: None,
        data: Json::from_value(&serde_json::json!({ "n": 1 })),
        created_at: Timestamp::from_unix_ms(0),
        attempts: 0,
    }
}

/// A receiver that answers one request with this; gives its port, and what it read.
async fn receiver(answer: &'static str) -> (u16, tokio::task::JoinHandle<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let heard = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut read = Vec::new();
        while !String::from_utf8_lossy(&read).contains("\"data\":{\"n\":1}}") {
            let mut part = [0; 4_096];
            let count = stream.read(&mut part).await.unwrap();
            assert!(count > 0, "a whole request");
            read.extend_from_slice(&part[..count]);
        }
        stream.write_all(answer.as_bytes()).await.unwrap();
        String::from_utf8(read).unwrap()
    });
    (port, heard)
}

#[tokio::test]
async fn what_is_not_public_is_refused_however_it_is_written() {
    for url in [
        "http://127.0.0.1/",
        "https://127.0.0.1:8443/",
        "http://localhost/",
        "http://localhost./",
        "http://LOCALHOST:9999/",
        "http://127.1/",
        "http://2130706433/",
        "http://0x7f000001/",
        "http://0177.0.0.1/",
        "http://[::1]/",
        "http://[::ffff:127.0.0.1]/",
        "http://[::ffff:7f00:1]/",
    ] {
        assert!(client(&[]).check(url).await.is_err(), "{url}");
        let webhook = webhook(url);
        let now = Timestamp::from_unix_ms(0);
        assert!(
            client(&[])
                .call(&webhook, &delivery(), now, wanted())
                .await
                .is_err(),
            "{url}"
        );
    }

    // Only checked, not called: should the guard break, this test must still reach no other
    // machine.
    for url in [
        "http://0.0.0.0/",
        "http://10.0.0.1/",
        "http://192.168.1.1/",
        "http://172.20.0.1/",
        "http://169.254.169.254/latest/meta-data",
        "http://100.64.0.1/",
        "http://[::]/",
        "http://[64:ff9b::7f00:1]/",
        "http://[2002:7f00:1::]/",
        "http://[fe80::1]/",
        "http://[fd00::1]/",
        "http://224.0.0.1/",
        "ftp://example.com/",
        "file:///etc/passwd",
        "gopher://example.com/",
        "//example.com/",
        "example.com",
        "/path",
        "",
        "http://",
        "http://user:password@example.com/",
        "http://example.com@127.0.0.1/",
        "http://example.com:/",
        "http://example.com:99999/",
        "http://1.1.1.1:25/",
        "http://1.1.1.1:6379/",
        "http://exa mple.com/",
    ] {
        assert!(client(&[]).check(url).await.is_err(), "{url}");
    }

    for url in [
        "https://1.1.1.1/hook?x=1",
        "http://1.1.1.1:8080",
        "https://[2606:4700::1111]/",
    ] {
        assert_eq!(client(&[]).check(url).await, Ok(()), "{url}");
    }

    let loopback = client(&["127.0.0.0/8", "::1/128"]);
    assert_eq!(loopback.check("http://127.0.0.1:8080/").await, Ok(()));
    assert!(loopback.check("http://10.0.0.1/").await.is_err());
}

/// Names are checked again at delivery: one that was public at creation may now resolve to this
/// machine.
#[tokio::test]
async fn a_name_that_leads_here_is_not_called() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!(
        "http://localhost:{}/",
        listener.local_addr().unwrap().port()
    );
    let refused = client(&[])
        .call(
            &webhook(&url),
            &delivery(),
            Timestamp::from_unix_ms(0),
            wanted(),
        )
        .await;
    assert_eq!(refused, Err(PRIVATE_ADDRESS_MESSAGE.to_owned()));
    let nobody_came = tokio::time::timeout(Duration::from_millis(100), listener.accept()).await;
    assert!(nobody_came.is_err());
}

#[tokio::test]
async fn a_delivery_is_one_signed_request() {
    let (port, heard) = receiver("HTTP/1.1 204 No Content\r\n\r\n").await;
    let url = format!("http://127.0.0.1:{port}/hook?x=1");
    let at = Timestamp::from_unix_ms(1_700_000_000_999);
    assert_eq!(
        client(&["127.0.0.1"])
            .call(&webhook(&url), &delivery(), at, wanted())
            .await,
        Ok(answered(204))
    );

    let heard = heard.await.unwrap();
    let (head, body) = heard.split_once("\r\n\r\n").unwrap();
    let head = head.to_lowercase();
    assert!(head.starts_with("post /hook?x=1 http/1.1\r\n"), "{head}");
    assert_eq!(body, delivery().body(None).as_str());
    let signed = signature("whsec_test", body.as_bytes());
    for header in [
        format!("host: 127.0.0.1:{port}"),
        "x-webhook-id: 03030303-0303-0303-0303-030303030303".to_owned(),
        "x-webhook-timestamp: 1700000000".to_owned(),
        "x-webhook-event: task.created".to_owned(),
        format!("x-webhook-signature: {}", signed.to_lowercase()),
    ] {
        assert!(head.contains(&header), "{header} in {head}");
    }

    // RFC 4231, test case 2.
    let known = "W9zBRr9gdU5qBCQmCJV1x1oAPwidJzmDnexYuWTsOEM=";
    let mac = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, b"Jefe"),
        b"what do ya want for nothing?",
    );
    assert_eq!(
        (
            STANDARD.encode(mac.as_ref()),
            signature("Jefe", b"what do ya want for nothing?")
        ),
        (known.to_owned(), known.to_owned())
    );
}

#[tokio::test]
async fn redirects_are_answers_and_long_answers_are_cut() {
    let (port, heard) = receiver(
        "HTTP/1.1 302 Found\r\nlocation: http://127.0.0.1:1/\r\ncontent-length: 0\r\n\r\n",
    )
    .await;
    let url = format!("http://127.0.0.1:{port}/");
    let client = client(&["127.0.0.1"]);
    let now = Timestamp::from_unix_ms(0);
    assert_eq!(
        client
            .call(&webhook(&url), &delivery(), now, wanted())
            .await,
        Ok(answered(302))
    );

    heard.await.unwrap();
    let long: &'static str = Box::leak(
        format!(
            "HTTP/1.1 200 OK\r\ncontent-length: 999999999\r\n\r\n{}",
            "x".repeat(8_192)
        )
        .into_boxed_str(),
    );
    let (port, _heard) = receiver(long).await;
    assert_eq!(
        client
            .call(
                &webhook(&format!("http://127.0.0.1:{port}/")),
                &delivery(),
                now,
                wanted()
            )
            .await,
        Ok(answered(200))
    );

    // Nobody there; and somebody who says nothing.
    assert!(
        client
            .call(&webhook("http://127.0.0.1:2/"), &delivery(), now, wanted())
            .await
            .is_err()
    );

    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://127.0.0.1:{}/", silent.local_addr().unwrap().port());
    assert_eq!(
        client
            .call(&webhook(&url), &delivery(), now, wanted())
            .await,
        Err("no answer in time".to_owned())
    );
}

/// A receiver that answers and leaves the connection open, as those do that stand behind a server
/// of their own.
async fn lingering(answer: &'static str) -> (u16, tokio::task::JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let held = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut read = Vec::new();
        while !read.ends_with(b"\"data\":{\"n\":1}}") {
            assert!(
                stream.read_buf(&mut read).await.unwrap() > 0,
                "a whole request"
            );
        }

        assert!(
            String::from_utf8(read)
                .unwrap()
                .to_lowercase()
                .contains("\r\nconnection: close\r\n")
        );
        stream.write_all(answer.as_bytes()).await.unwrap();
        std::future::pending::<()>().await;
    });
    (port, held)
}

#[tokio::test]
async fn the_head_of_an_answer_is_the_answer() {
    let client = client(&["127.0.0.1"]);
    for (answer, status) in [
        ("HTTP/1.1 200 OK\r\n\r\n", 200),
        ("HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\n\r\nok", 200),
        (
            "HTTP/1.1 202 Accepted\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n",
            202,
        ),
        ("HTTP/1.1 500 Oops\r\ncontent-length: 7\r\n\r\nno", 500),
        ("HTTP/1.0 200 OK\r\n\r\n", 200),
    ] {
        let (port, held) = lingering(answer).await;
        let url = format!("http://127.0.0.1:{port}/");
        let called = client
            .call(
                &webhook(&url),
                &delivery(),
                Timestamp::from_unix_ms(0),
                wanted(),
            )
            .await;
        assert_eq!(called, Ok(answered(status)), "{answer}");
        assert!(!held.is_finished());
        held.abort();
    }
}

#[tokio::test]
async fn an_address_at_which_nobody_is_does_not_hide_the_next() {
    // Nobody takes these connections, and once there are enough of them nobody refuses one either.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let deaf = socket.listen(1).unwrap();
    let dead = deaf.local_addr().unwrap();
    let mut waiting = Vec::new();
    while let Ok(taken) = timeout(Duration::from_millis(100), TcpStream::connect(dead)).await {
        waiting.push(taken.unwrap());
        assert!(waiting.len() < 100);
    }

    let (port, _heard) = receiver("HTTP/1.1 204 No Content\r\n\r\n").await;
    let there = SocketAddr::new(dead.ip(), port);
    // The URL names no port, so each address keeps its own.
    let post = |addresses| {
        let client = client(&[]).client_builder(addresses).build().unwrap();
        let body = delivery().body(None).bytes();
        client.post("http://localhost/").body(body).send()
    };
    assert_eq!(post(vec![dead, dead, there]).await.unwrap().status(), 204);

    let nobody = describe(post(vec![dead, dead]).await.unwrap_err());
    assert!(nobody.starts_with("cannot connect: "), "{nobody}");
    assert!(!nobody.contains("localhost"), "{nobody}");
}

#[tokio::test]
async fn what_has_ended_meanwhile_is_not_sent() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!(
        "http://127.0.0.1:{}/",
        listener.local_addr().unwrap().port()
    );
    let ended = Box::pin(std::future::ready(false));
    let refused = client(&["127.0.0.1"])
        .call(
            &webhook(&url),
            &delivery(),
            Timestamp::from_unix_ms(0),
            ended,
        )
        .await;

    assert!(refused.is_err());
    let (mut stream, _) = listener.accept().await.unwrap();
    let mut read = Vec::new();
    stream.read_to_end(&mut read).await.unwrap();
    assert!(read.is_empty());
}

#[test]
fn receivers_say_when_to_come_back_in_seconds_or_as_a_date() {
    let now = Timestamp::from_unix_ms(784_111_777_000);
    let wait = |status, text: &'static str| {
        let headers = HeaderMap::from_iter([(RETRY_AFTER, http::HeaderValue::from_static(text))]);
        retry_after_ms(status, &headers, now)
    };

    for status in [
        StatusCode::TOO_MANY_REQUESTS,
        StatusCode::SERVICE_UNAVAILABLE,
    ] {
        assert_eq!(wait(status, "120"), Some(120_000));
        assert_eq!(wait(status, "Sun, 06 Nov 1994 08:50:07 GMT"), Some(30_000));
        assert_eq!(wait(status, "99999999999999999999999"), Some(u64::MAX));
        for none in ["", "-1", "soon", "1.5", "Sun, 06 Nov 1994 08:49:07 GMT"] {
            assert_eq!(wait(status, none), None, "{none}");
        }
    }

    assert_eq!(wait(StatusCode::BAD_REQUEST, "120"), None);
}
