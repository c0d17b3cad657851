//! Turns, answers and parts.

use muster_protocol::base::json::{Json, parse_object};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::request::TurnRequest;
use muster_protocol::limits::Limits;
use muster_protocol::streams::chunk::ChunkHeader;
use muster_protocol::streams::fold::{CommittedText, PartFolder};
use muster_protocol::streams::log::StreamLog;
use muster_protocol::streams::part::PartKind;
use muster_protocol::tasks::chunk_request::ChunkRequest;
use muster_protocol::tasks::record::questions::AnswersRequest;

use crate::echo::never_echoes;

pub fn requests(text: &str, limits: &Limits) {
    never_echoes(text, |text| {
        parse_object::<TurnRequest>(text)
            .and_then(|turn| turn.validate(false, limits))
            .err()
    });
    never_echoes(text, |text| {
        parse_object::<AnswersRequest>(text)
            .and_then(|mut answers| answers.check(limits))
            .err()
    });
}

/// Whatever list of chunks is accepted can be folded.
pub fn parts(json: &Json, limits: &Limits) {
    let mut log = StreamLog::default();
    let mut fold = PartFolder::default();
    let mut kept = CommittedText::default();
    for sent in json.parse::<Vec<Json>>().unwrap_or_default() {
        let Ok(new) = parse_object::<ChunkRequest>(sent.as_str())
            .and_then(|sent| sent.into_chunk(None, limits))
        else {
            continue;
        };

        let chunk = log.append(new, Timestamp::default());
        let header = ChunkHeader::parse(&chunk.body);
        assert!(
            header.restart.is_none() && PartKind::WORKER_KINDS.contains(&header.kind),
            "a worker forges nothing"
        );

        kept.prepend_to(&chunk.body)
            .parse::<Json>()
            .expect("a spliced body is JSON");
        kept.add(&chunk);
        fold.add(&chunk);
    }

    assert!(
        fold.into_final_parts(Some(json))
            .is_sorted_by_key(|part| part.seq)
    );
}
