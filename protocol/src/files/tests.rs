//! Tests of the pure parts of files.

use std::collections::HashMap;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::data_urls::{DataUrl, STORED_BYTES_MIN};
use super::download::{RequestedRange, headers};
use super::extraction::DataUrlExtractor;
use super::file::{StoredFile, UNKNOWN_TYPE, stored_name, stored_type};
use super::pieces;
use super::references::{FileReference, files_in};
use super::signed_urls::{DEFAULT_VALIDITY_MS, FileUrlSigner};
use super::split_references::StreamReferences;
use crate::base::error_code::ErrorCode;
use crate::base::ids::{AgentId, FileId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::streams::chunk::NewChunk;
use crate::streams::log::StreamLog;
use crate::streams::part::{PartKind, StreamPart};

const ID: FileId = FileId::from_bytes([7; 16]);
const OTHER: FileId = FileId::from_bytes([8; 16]);

fn file(name: &str, media_type: &str) -> StoredFile {
    StoredFile {
        id: ID,
        client: AgentId::from_bytes([1; 16]),
        external_client: None,
        name: stored_name(name),
        media_type: stored_type(media_type),
        size: 10,
        sha256: [0; 32],
        piece_bytes: 4,
        is_in_bucket: false,
        created_at: Timestamp::default(),
    }
}

fn headers_of(name: &str, media_type: &str) -> HashMap<&'static str, String> {
    headers(&file(name, media_type)).into_iter().collect()
}

fn raw(text: &str) -> Json {
    serde_json::from_str(text).unwrap()
}

fn data_url(bytes: usize) -> String {
    DataUrl {
        header: "data:image/png;base64".into(),
        content: vec![0xFB; bytes],
    }
    .encode()
}

#[test]
fn only_the_url_of_an_object_is_a_reference() {
    let url = FileReference::new(ID).to_string();
    assert_eq!(
        files_in(&Json::from_value(
            &json!({ "a": [{ "url": url }, { "url": url }] })
        )),
        [ID]
    );
    assert_eq!(
        files_in(&raw(&format!("{{\"url\" :\n \"{url}#data:a/b;base64\"}}"))),
        [ID]
    );

    let quoted = json!({ "url": url }).to_string();
    for text in [
        json!({ "text": url }),
        json!([url]),
        json!({ "text": quoted }),
        json!({ "url": "muster:file:1" }),
    ] {
        assert_eq!(files_in(&Json::from_value(&text)), [], "{text}");
    }
}

#[test]
fn a_reference_that_the_check_does_not_see_is_not_signed() {
    let signer = FileUrlSigner::new([1; 32]);
    for (url, is_seen) in [
        (format!("muster:file:{ID}"), true),
        (format!("\\u006duster:file:{ID}"), false),
    ] {
        let sent = raw(&format!(
            r#"{{"type":"file","media_type":"a/b","\u0075rl":"{url}"}}"#
        ));
        let mut part = StreamPart::parse(&sent, "part", PartKind::ALL).unwrap();
        assert_eq!(!files_in(&Json::from_value(&part)).is_empty(), is_seen);
        signer.sign_part("http://host", &mut part, Timestamp::default());
        assert_eq!(
            part.string("url").unwrap().starts_with("http://host/"),
            is_seen
        );
    }
}

#[test]
fn a_signed_address_is_for_one_file_until_it_expires() {
    let signer = FileUrlSigner::new([1; 32]);
    let at = Timestamp::from_unix_ms;
    let url = signer.url("https://host/prefix", ID, at(5_000));
    let signature = url.rsplit_once('=').unwrap().1;
    let check = |file, expires_ms, now_ms| {
        signer
            .check(file, expires_ms, signature, at(now_ms))
            .err()
            .map(|no| no.code)
    };

    assert_eq!(
        [check(ID, 5_000, 4_999), check(ID, 5_000, 5_000)],
        [None, Some(ErrorCode::Forbidden)]
    );
    assert_eq!(
        [check(OTHER, 5_000, 0), check(ID, 6_000, 0)],
        [Some(ErrorCode::NotFound); 2]
    );

    assert_eq!(signer.file_id_from_url(&url), Some(ID));
    assert_eq!(FileUrlSigner::new([2; 32]).file_id_from_url(&url), None);
    assert_eq!(
        signer.url_for_page("", ID, at(1)),
        signer.url_for_page("", ID, at(DEFAULT_VALIDITY_MS - 1))
    );
}

#[test]
fn an_inline_file_is_stored_only_if_it_comes_back_the_same() {
    let url = data_url(STORED_BYTES_MIN + 1);
    assert_eq!(DataUrl::parse_for_storage(&url).unwrap().encode(), url);
    for other in [
        data_url(STORED_BYTES_MIN),
        url.trim_end_matches('=').to_owned(),
        url.replace('+', "-"),
        url.replacen("+", "\n+", 1),
        url.replace(";base64", ""),
        url.replace("image/png", "a\"b"),
    ] {
        assert!(
            DataUrl::parse_for_storage(&other).is_none(),
            "{}",
            &other[..40]
        );
    }
}

#[test]
fn a_piece_that_is_changed_cut_or_misplaced_is_damaged() {
    let file = file("", "");
    let stored = Bytes::from(pieces::encode(ID, 1, b"abcd".to_vec()));
    assert_eq!(pieces::decode(&file, 1, &stored).unwrap(), "abcd");
    assert_eq!(
        pieces::decode(&file, 2, &pieces::encode(ID, 2, b"ef".to_vec()).into()).unwrap(),
        "ef"
    );

    assert_eq!(pieces::decode(&file, 0, &stored), None);
    assert_eq!(pieces::decode(&file, 1, &stored.slice(1..)), None);
    assert_eq!(
        pieces::decode(&file, 1, &[b"x", &stored[1..]].concat().into()),
        None
    );

    assert_eq!(
        pieces::decode(&StoredFile { id: OTHER, ..file }, 1, &stored),
        None
    );
}

#[test]
fn ranges_are_read_as_http_says() {
    for (header, wanted) in [
        ("bytes=0-0", RequestedRange::Partial(0..1)),
        ("bytes=3-", RequestedRange::Partial(3..10)),
        (
            "bytes=3-18446744073709551615",
            RequestedRange::Partial(3..10),
        ),
        ("bytes=-4", RequestedRange::Partial(6..10)),
        ("bytes=-40", RequestedRange::Partial(0..10)),
        ("bytes=10-", RequestedRange::Unsatisfiable),
        ("bytes=-0", RequestedRange::Unsatisfiable),
        ("bytes=5-2", RequestedRange::Full),
        ("bytes=0-1,4-5", RequestedRange::Full),
        ("lines=1-2", RequestedRange::Full),
    ] {
        assert_eq!(RequestedRange::parse(header, 10), wanted, "{header}");
    }
}

#[test]
fn a_type_keeps_only_its_essence_and_charset() {
    assert_eq!(
        stored_type("Text/CSV; header=x; Charset=\"UTF-8\""),
        "text/csv; charset=utf-8"
    );

    for unknown in [
        "",
        "pdf",
        "image/*",
        "a/b\r\nx: y",
        "image/png,text/html",
        "application/x-www-form-urlencoded",
    ] {
        assert_eq!(stored_type(unknown), UNKNOWN_TYPE, "{unknown}");
    }
}

#[test]
fn a_browser_shows_only_what_cannot_have_a_script() {
    for active in [
        "text/html",
        "image/svg+xml",
        "application/xhtml+xml",
        "text/xml",
        "audio/x+xml",
        "text/javascript",
    ] {
        let headers = headers_of("a", active);
        assert!(
            headers["content-disposition"].starts_with("attachment;"),
            "{active}"
        );
        assert!(
            headers["content-security-policy"].starts_with("sandbox;"),
            "{active}"
        );
    }

    assert_eq!(
        headers_of("a.js", "text/javascript")["content-type"],
        "text/plain"
    );
    assert_eq!(
        headers_of("Grüße \"1/2\".png", "image/png")["content-disposition"],
        "inline; filename=\"Gr__e _1_2_.png\"; filename*=UTF-8''Gr%C3%BC%C3%9Fe%20%221_2%22.png"
    );
}

/// The request with a short text in place of each file, and those files.
fn extracted(body: &str, piece: usize) -> (Value, Vec<String>) {
    let mut extractor = DataUrlExtractor::default();
    let mut urls = Vec::new();
    for mut bytes in body.as_bytes().chunks(piece) {
        while let Some(url) = extractor.push(&mut bytes) {
            urls.push(url);
            extractor.write_replacement("file");
        }
    }
    (serde_json::from_slice(&extractor.finish()).unwrap(), urls)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_name_gives_a_short_header_of_plain_characters(name in "(?s).{0,1200}") {
        let header = &headers_of(&format!("{name}.txt"), "text/plain")["content-disposition"];
        prop_assert!(header.len() < 3_000 && header.bytes().all(|byte| (b' '..=b'~').contains(&byte)));
        prop_assert_eq!(header.matches('"').count(), 2);
        prop_assert!(header.ends_with(".txt"));
    }

    #[test]
    fn extraction_takes_the_files_and_leaves_all_text(texts in vec(r#"[a"\\:,url]{0,20}"#, 1..4), piece in 1..9_000_usize) {
        let url = data_url(STORED_BYTES_MIN + 1);
        let quoted = json!({ "url": url }).to_string();
        let body = |file: &str| json!([texts, { "text": url, "url": file }, quoted, { "file_data": file }, { "url": "data:," }]);
        let sent = serde_json::to_string_pretty(&body(&url)).unwrap().replace('/', "\\/");
        prop_assert_eq!(extracted(&sent, piece), (body("file"), vec![url.clone(), url.clone()]));
    }
}

#[test]
fn a_reference_is_found_if_its_stream_was_loaded_again_in_its_middle() {
    let url = FileReference::new(ID).to_string();
    let chunk = |text: &str| {
        let mut chunk = NewChunk::empty();
        chunk.content = text.to_owned().into();
        chunk
    };

    let mut log = StreamLog::default();
    for text in ["See ", &url[..5], &url[5..20]] {
        log.append(chunk(text), Timestamp::default());
    }
    let found = StreamReferences::default().scan_next(&log, &chunk(&url[20..]));
    assert_eq!(found.ids().collect::<Vec<_>>(), [ID]);
}
