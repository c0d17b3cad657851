//! Tests of the channel of a task, without a store.

use proptest::prelude::*;

use super::batch::{ChannelChunkBatch, ChannelTaskInfo, PutChunk};
use super::payloads::*;
use super::*;
use crate::base::ids::{AgentId, TaskId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::record::TaskStatus;
use crate::tasks::record::progress::Checkpoint;

const BOUNDS: StreamBounds = StreamBounds {
    bytes_max: 1_000,
    chunks_max: 50,
};

fn code<T>(result: Result<T, Refusal>) -> Option<ErrorCode> {
    result.err().map(|refusal| refusal.code)
}

#[test]
fn the_first_chunk_fixes_where_a_stream_begins() {
    let begun = |seqs: &[u64]| {
        let mut state = ChannelStreamState::default();
        let taken: Vec<bool> = seqs
            .iter()
            .map(|seq| state.accept_chunk(*seq, 1, None, BOUNDS).is_ok())
            .collect();
        (
            state.first_seq(),
            taken.iter().filter(|taken| **taken).count(),
        )
    };

    assert_eq!(begun(&[0, 1, 2]), (0, 3));
    assert_eq!(begun(&[1, 2, 3]), (1, 3));
    assert_eq!(begun(&[1, 0]), (1, 1), "nothing comes before the first");
    assert_eq!(
        begun(&[4, 3, 2, 1, 0]),
        (0, 5),
        "out of order it is open until chunk 0 comes"
    );
    assert_eq!(begun(&[3, 1, 2]), (1, 3));
}

#[test]
fn a_known_seq_is_a_duplicate_or_a_conflict_and_bounds_hold() {
    let mut state = ChannelStreamState::default();
    assert_eq!(
        state.accept_chunk(1, 600, None, BOUNDS),
        Ok(AcceptedChunk::New(1))
    );
    let before = state;
    assert_eq!(
        state.accept_chunk(1, 600, Some(true), BOUNDS),
        Ok(AcceptedChunk::Duplicate)
    );
    assert_eq!(
        code(state.accept_chunk(1, 600, Some(false), BOUNDS)),
        Some(ErrorCode::SeqConflict)
    );

    assert_eq!(
        code(state.accept_chunk(2, 401, None, BOUNDS)),
        Some(ErrorCode::StreamTooLarge)
    );
    assert_eq!(state, before, "what is refused changes nothing");
    assert_eq!(
        state.accept_chunk(9, 400, None, BOUNDS),
        Ok(AcceptedChunk::New(2))
    );

    // The 49 before it would still fit, the one before those not.
    assert_eq!(
        code(state.accept_chunk(51, 0, None, BOUNDS)),
        Some(ErrorCode::StreamTooLarge)
    );
    assert_eq!(
        state.clone().accept_chunk(50, 0, None, BOUNDS),
        Ok(AcceptedChunk::New(3))
    );

    let mut many = ChannelStreamState {
        chunks: 50,
        ..ChannelStreamState::default()
    };
    assert_eq!(
        code(many.accept_chunk(51, 0, None, BOUNDS)),
        Some(ErrorCode::StreamTooLarge)
    );

    let closing = StreamTrailer {
        checksum: Checksum::hash_of(b""),
        total_size: 0,
    };
    let mut closed = ChannelStreamState {
        trailer: Some(closing),
        ..ChannelStreamState::default()
    };
    assert_eq!(
        code(closed.accept_chunk(1, 1, None, BOUNDS)),
        Some(ErrorCode::StreamComplete)
    );

    assert_eq!(
        closed.accept_chunk(1, 1, Some(true), BOUNDS),
        Ok(AcceptedChunk::Duplicate)
    );
    assert_eq!(closed.is_closed_with(&closing), Ok(true));
    let other = StreamTrailer {
        total_size: 1,
        ..closing
    };
    assert_eq!(
        code(closed.is_closed_with(&other)),
        Some(ErrorCode::StreamComplete)
    );
    assert_eq!(
        ChannelStreamState::default().is_closed_with(&other),
        Ok(false)
    );
}

fn verify(seqs: &[u64], closing: StreamTrailer) -> Result<(), Refusal> {
    let mut state = ChannelStreamState::default();
    for seq in seqs {
        state
            .accept_chunk(
                *seq,
                1,
                None,
                StreamBounds {
                    chunks_max: u64::MAX,
                    ..BOUNDS
                },
            )
            .unwrap();
    }

    let mut verifier = ChecksumVerifier::new(&state);
    let mut sorted = seqs.to_vec();
    sorted.sort_unstable();
    for seq in sorted {
        verifier.add_bytes(seq, format!("<{seq}>").as_bytes());
    }
    verifier.finish(&closing)
}

#[test]
fn a_checksum_is_of_all_bytes_in_the_order_of_seqs() {
    let of = |text: &str| StreamTrailer {
        checksum: Checksum::hash_of(text.as_bytes()),
        total_size: text.len() as u64,
    };
    assert_eq!(verify(&[3, 1, 2], of("<1><2><3>")), Ok(()));
    assert_eq!(verify(&[0, 1], of("<0><1>")), Ok(()));
    assert_eq!(verify(&[], of("")), Ok(()), "a stream may be empty");

    let wrong = verify(&[1], of("<2>")).unwrap_err();
    assert_eq!(wrong.code, ErrorCode::ChecksumMismatch);
    let names: Vec<_> = wrong
        .details
        .iter()
        .map(|(name, _)| name.as_ref())
        .collect();
    assert_eq!(names, ["expected", "actual", "size"]);
    assert_eq!(
        wrong.details[1].1.as_str(),
        format!("\"{}\"", Checksum::hash_of(b"<1>"))
    );

    assert_eq!(wrong.details[2].1.as_str(), "3");
    let size = StreamTrailer {
        total_size: 4,
        ..of("<1>")
    };
    assert_eq!(
        code(verify(&[1], size)),
        Some(ErrorCode::ChecksumMismatch),
        "the size is part of it"
    );

    let missing = verify(&[1, 4, 6], of("")).unwrap_err();
    assert_eq!(missing.code, ErrorCode::MissingChunks);
    assert_eq!(missing.details[0].1.as_str(), "[2,3,5]");
    let far = verify(&[1, SEQ_MAX], of("")).unwrap_err();
    assert_eq!(
        far.details[0].1.parse::<Vec<u64>>().unwrap().len(),
        MISSING_SEQS_MAX
    );
    assert_eq!(far.details[1].1.as_str(), (SEQ_MAX - 2).to_string());
}

#[test]
fn checksums_are_lower_case_hex() {
    let sum = Checksum::hash_of(b"abc");
    assert_eq!(
        sum.to_string(),
        "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
    );
    assert_eq!(Checksum::parse(&sum.to_string()), Some(sum));
    assert_eq!(Checksum::parse(&format!("sha256:{sum}")), Some(sum));

    for wrong in [
        "",
        "sha256:",
        "x",
        &sum.to_string().to_uppercase(),
        &format!("{sum}0"),
        &"é".repeat(32),
    ] {
        assert_eq!(Checksum::parse(wrong), None, "{wrong}");
    }
}

#[test]
fn a_character_that_was_cut_in_two_counts_once() {
    let limits = Limits::default();
    for (pieces, text) in [
        (&[r"a\ud83d", r"\ude00b"][..], "a😀b"),
        (&[r"\ud83d", "x", r"\ud83d"], "\u{FFFD}x\u{FFFD}"),
    ] {
        let mut before = None;
        let mut state = ChannelStreamState::default();
        let mut told = String::new();
        let mut chunks = Vec::new();
        for (seq, piece) in (1..).zip(pieces) {
            let sent =
                parse_chunk(&format!("{{\"chunk\":\"{piece}\",\"seq\":{seq}}}"), &limits).unwrap();
            let chunk = sent.into_chunk_after(before);
            before = chunk.trailing_surrogate();
            state
                .accept_chunk(seq, chunk.bytes.len(), None, BOUNDS)
                .unwrap();
            told += std::str::from_utf8(chunk.complete_bytes()).unwrap();
            chunks.push(chunk);
        }

        let mut verifier = ChecksumVerifier::new(&state);
        chunks.iter().for_each(|chunk| verifier.add_chunk(chunk));
        let closing = StreamTrailer {
            checksum: Checksum::hash_of(text.as_bytes()),
            total_size: text.len() as u64,
        };
        assert_eq!(verifier.finish(&closing), Ok(()), "{text}");
        assert!(text.starts_with(&told));
    }
}

#[test]
fn chunks_are_text_or_base64_and_leave_as_they_came() {
    let limits = Limits::default();
    let read = |json: &str| parse_chunk(json, &limits).map(|sent| sent.into_chunk_after(None));
    let text = read(r#"{"chunk":"é\u0000","seq":0}"#).unwrap();
    assert_eq!(
        (text.bytes.as_slice(), text.is_base64),
        ("é\0".as_bytes(), false)
    );

    assert_eq!(text.payload().as_str(), r#"{"chunk":"é\u0000","seq":0}"#);
    let binary = read(r#"{"chunk":"/wA=","seq":7,"encoding":"base64"}"#).unwrap();
    assert_eq!(binary.bytes, [0xFF, 0]);
    assert_eq!(
        binary.payload().as_str(),
        r#"{"chunk":"/wA=","seq":7,"encoding":"base64"}"#
    );

    assert_eq!(
        read(r#"{"chunk":"a\ud800b","seq":1}"#).unwrap().bytes,
        "a\u{FFFD}b".as_bytes()
    );

    for (json, field) in [
        (r#"{"chunk":"/wA","seq":7,"encoding":"base64"}"#, "chunk"),
        (r#"{"chunk":"a","seq":7,"encoding":"hex"}"#, "encoding"),
        (r#"{"chunk":"a"}"#, "seq"),
        (r#"{"chunk":"a","seq":-1}"#, "seq"),
        (r#"{"chunk":"a","seq":1.5}"#, "seq"),
        (r#"{"chunk":"a","seq":9007199254740992}"#, "seq"),
        (r#"{"chunk":7,"seq":1}"#, "chunk"),
        (r#"{"seq":1}"#, "chunk"),
    ] {
        let refusal = read(json).unwrap_err();
        assert_eq!(
            (refusal.code, refusal.field.as_deref()),
            (ErrorCode::InvalidPayload, Some(field)),
            "{json}"
        );
    }

    let of = |size: usize| format!("{{\"chunk\":\"{}\",\"seq\":1}}", "x".repeat(size));
    assert!(read(&of(256 * 1024)).is_ok());
    assert_eq!(
        code(read(&of(256 * 1024 + 1))),
        Some(ErrorCode::PayloadTooLarge)
    );
}

#[test]
fn what_the_provider_says_is_checked() {
    let limits = Limits::default();
    let percent = |json: &str| {
        parse_progress(json, &limits)
            .map(|progress| progress.percent.get())
            .ok()
    };
    assert_eq!(percent(r#"{"percent":0}"#), Some(0.0));
    assert_eq!(
        percent(r#"{"percent":99.5,"message":"nearly"}"#),
        Some(99.5)
    );

    for wrong in [
        r#"{"percent":-0.1}"#,
        r#"{"percent":100.1}"#,
        r#"{"percent":"7"}"#,
        "{}",
        r#"{"percent":1e999}"#,
    ] {
        assert_eq!(percent(wrong), None, "{wrong}");
    }

    assert!(parse_error(r#"{"type":"timeout","details":{"n":1}}"#).is_ok());
    assert_eq!(
        code(parse_error(r#"{"type":7}"#)),
        Some(ErrorCode::InvalidPayload)
    );
    let at = |seq, state: &str| Checkpoint {
        seq,
        state: Json::from_value(state),
    };
    assert_eq!(at(3, "a").replaces(None), Ok(true));
    assert_eq!(at(3, "a").replaces(Some(&at(2, "b"))), Ok(true));
    assert_eq!(at(3, "a").replaces(Some(&at(3, "a"))), Ok(false));
    assert_eq!(
        code(at(3, "a").replaces(Some(&at(3, "b")))),
        Some(ErrorCode::SeqConflict)
    );

    assert_eq!(
        code(at(3, "a").replaces(Some(&at(4, "a")))),
        Some(ErrorCode::StaleCheckpoint)
    );
    let large = format!(
        "{{\"seq\":1,\"state\":\"{}\"}}",
        "x".repeat(limits.task_checkpoint_bytes_max)
    );
    assert_eq!(
        code(parse_checkpoint(&large, &limits)),
        Some(ErrorCode::InvalidPayload)
    );
}

fn agent(n: u8) -> AgentId {
    AgentId::new(Timestamp::from_unix_ms(1), [n; 10])
}

fn put(task: TaskId, direction: ChannelDirection, by: u8, seq: u64, text: &str) -> PutChunk {
    let bytes = text.as_bytes().to_vec();
    let digest = Checksum::hash_of(&bytes);
    PutChunk {
        task,
        direction,
        sender: agent(by),
        chunk: ChannelChunk {
            seq,
            bytes,
            is_base64: false,
        },
        digest,
    }
}

#[test]
fn each_side_sends_its_own_direction_while_the_task_is_active() {
    let task = TaskId::new(Timestamp::from_unix_ms(1), [0; 10]);
    let facts = ChannelTaskInfo {
        status: TaskStatus::Pending,
        client: agent(1),
        provider: agent(2),
    };
    let of = |facts| ChannelChunkBatch {
        tasks: [(task, facts)].into(),
        ..ChannelChunkBatch::default()
    };
    let mut batch = of(facts);
    let take = |batch: &mut ChannelChunkBatch, direction, by, seq, text| {
        batch
            .accept_chunk(&put(task, direction, by, seq, text), BOUNDS)
            .map_err(|refusal| refusal.code)
    };

    assert_eq!(
        take(&mut batch, ChannelDirection::Input, 2, 1, "a"),
        Err(ErrorCode::Unauthorized)
    );
    assert_eq!(
        take(&mut batch, ChannelDirection::Output, 1, 1, "a"),
        Err(ErrorCode::Unauthorized)
    );

    assert_eq!(
        take(&mut batch, ChannelDirection::Input, 3, 1, "a"),
        Err(ErrorCode::Unauthorized)
    );
    assert!(batch.changed_streams.is_empty());
    assert_eq!(
        take(&mut batch, ChannelDirection::Input, 1, 1, "a"),
        Ok(AcceptedChunk::New(1))
    );

    assert_eq!(
        take(&mut batch, ChannelDirection::Output, 2, 1, "a"),
        Ok(AcceptedChunk::New(1))
    );
    assert_eq!(
        take(&mut batch, ChannelDirection::Output, 2, 2, "b"),
        Ok(AcceptedChunk::New(2))
    );

    assert_eq!(
        take(&mut batch, ChannelDirection::Output, 2, 2, "b"),
        Ok(AcceptedChunk::Duplicate)
    );
    assert_eq!(
        take(&mut batch, ChannelDirection::Output, 2, 2, "c"),
        Err(ErrorCode::SeqConflict)
    );

    assert_eq!(batch.changed_streams.len(), 2);
    let mut ended = of(ChannelTaskInfo {
        status: TaskStatus::Completed,
        ..facts
    });
    ended.stored_digests = batch.stored_digests;
    assert_eq!(
        take(&mut ended, ChannelDirection::Output, 2, 3, "c"),
        Err(ErrorCode::TaskNotActive)
    );

    assert_eq!(
        take(&mut ended, ChannelDirection::Output, 2, 2, "b"),
        Ok(AcceptedChunk::Duplicate),
        "asked again"
    );
    assert_eq!(
        take(&mut ended, ChannelDirection::Output, 3, 2, "b"),
        Err(ErrorCode::Unauthorized)
    );

    let mut unknown = ChannelChunkBatch::default();
    assert_eq!(
        take(&mut unknown, ChannelDirection::Input, 1, 1, "a"),
        Err(ErrorCode::Unauthorized)
    );
}

proptest! {
    #[test]
    fn whatever_the_order_and_the_repetitions_the_sum_is_that_of_the_text(
        base in 0_u64..=1,
        parts in prop::collection::vec("[a-z]{0,5}", 1..20),
        order in prop::collection::vec(any::<prop::sample::Index>(), 0..60),
    ) {
        let mut state = ChannelStreamState::default();
        let mut stored: std::collections::BTreeMap<u64, Vec<u8>> = std::collections::BTreeMap::new();
        let all = (0..parts.len()).chain(order.iter().map(|index| index.index(parts.len())));
        let mut order: Vec<usize> = all.collect();
        // The first chunk stays the first: it says where the stream begins.
        order[1..].reverse();
        for at in order {
            let (seq, bytes) = (base + at as u64, parts[at].as_bytes());
            let is_same = stored.get(&seq).map(|known| known == bytes);
            match state.accept_chunk(seq, bytes.len(), is_same, BOUNDS) {
                Ok(AcceptedChunk::New(_)) => prop_assert!(stored.insert(seq, bytes.to_vec()).is_none()),
                Ok(AcceptedChunk::Duplicate) => prop_assert!(is_same == Some(true)),
                Err(refusal) => prop_assert!(false, "{refusal:?}"),
            }
        }
        let whole = parts.concat();
        prop_assert_eq!((state.chunks, state.bytes), (parts.len() as u64, whole.len() as u64));
        let mut verifier = ChecksumVerifier::new(&state);
        for (seq, bytes) in &stored {
            verifier.add_bytes(*seq, bytes);
        }
        let closing = StreamTrailer { checksum: Checksum::hash_of(whole.as_bytes()), total_size: whole.len() as u64 };
        prop_assert_eq!(verifier.finish(&closing), Ok(()));
    }
}
