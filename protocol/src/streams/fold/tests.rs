//! The fold of random and of chosen streams.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use super::*;
use crate::base::time::Timestamp;
use crate::streams::chunk::{ChunkClaim, ChunkPart, NewChunk};
use crate::streams::final_text::FinalText;
use crate::streams::log::StreamLog;

/// The chunks of these outputs: a string is text, an object a part, and `null` the loss of the
/// worker.
fn stream(outputs: &[Value]) -> Vec<Chunk> {
    let mut log = StreamLog::default();
    let mut chunks = Vec::new();
    let mut claim = ChunkClaim {
        attempt: 1,
        resume: false,
        is_last: false,
    };

    for output in outputs {
        let mut new = NewChunk::empty();
        match output {
            Value::Null => claim.attempt += 1,
            Value::String(text) => new.content = text.clone().into(),
            part if *part == restart_step() => {
                let mut step = ChunkPart::plain(Json::from_value(&StreamPart::new(PartKind::Step)));
                step.discards_all = true;
                new.part = Some(step);
            }
            part => {
                let part = Json::from_value(
                    &StreamPart::parse(&Json::from_value(part), "part", PartKind::ALL).unwrap(),
                );
                new.part = Some(ChunkPart::plain(part));
            }
        }

        if !new.is_empty() {
            chunks.push(log.append(new.with_claim(claim), Timestamp::default()));
        }
    }

    chunks
}

fn restart_step() -> Value {
    json!({ "type": "step", "restart": true })
}

fn fold(outputs: &[Value]) -> PartFolder {
    let mut fold = PartFolder::default();
    stream(outputs).iter().for_each(|chunk| fold.add(chunk));
    fold
}

fn without_seqs(mut parts: Vec<StreamPart>) -> Value {
    parts.iter_mut().for_each(|part| part.seq = None);
    Json::from_value(&parts).parse().unwrap()
}

fn output() -> impl Strategy<Value = Value> {
    ("[a\"\\\\é😀]{1,4}", "[xy]", any::<bool>()).prop_flat_map(|(text, id, flag)| {
        select(vec![
            json!(text),
            json!({ "type": "reasoning", "text": text }),
            json!({ "type": "tool_call", "id": id, "arguments": text, "done": flag }),
            json!({ "type": "tool_result", "call": id, "output": 1 }),
            json!({ "type": "data", "id": id, "name": "n", "data": text, "transient": flag }),
            json!({ "type": "step" }),
            restart_step(),
            json!({ "type": "answer", "question": id, "value": flag }),
            Value::Null,
        ])
    })
}

/// The output that a single worker would have written if no worker had been lost.
fn without_losses(outputs: &[Value]) -> Vec<Value> {
    let mut kept: Vec<Value> = Vec::new();
    for output in outputs {
        if output.is_null() {
            while kept
                .pop_if(|last| last["type"] != "step" && last["type"] != "answer")
                .is_some()
            {}
        } else if *output == restart_step() {
            kept.retain(|earlier| earlier["type"] == "answer");
            kept.push(json!({ "type": "step" }));
        } else {
            kept.push(output.clone());
        }
    }

    kept
}

proptest! {
    #[test]
    fn a_restart_discards_exactly_the_unfinished_step(mut outputs in vec(output(), 0..40)) {
        let continued_from = fold(&outputs).into_committed_parts();
        outputs.push(Value::Null);
        prop_assert_eq!(without_seqs(continued_from), without_seqs(fold(&without_losses(&outputs)).into_parts()));
        outputs.push(json!("end"));
        prop_assert_eq!(without_seqs(fold(&outputs).into_parts()), without_seqs(fold(&without_losses(&outputs)).into_parts()));
    }

    #[test]
    fn a_reader_without_parts_ends_with_the_folded_text(outputs in vec(output(), 0..40)) {
        let (mut kept, mut shown) = (CommittedText::default(), String::new());
        for chunk in stream(&outputs) {
            let mut body = chunk.body.clone();
            let header = ChunkHeader::parse(&body);
            if header.restart.is_some() {
                shown.clear();
            }
            if header.keep_seq().is_some() {
                body = kept.prepend_to(&body);
            }
            kept.add(&chunk);
            shown += &body.parse::<ChunkBodyFields>().unwrap().content;
        }
        let texts = fold(&outputs).into_parts().into_iter().filter(|part| part.kind == PartKind::Text);
        prop_assert_eq!(shown, texts.filter_map(|part| part.text).collect::<String>());
    }

    #[test]
    fn it_does_not_matter_how_text_is_cut(outputs in vec(output(), 0..40)) {
        let cut = |output: &Value| output.as_str().map_or(vec![output.clone()], |text| text.chars().map(|one| json!(one)).collect());
        let cut: Vec<Value> = outputs.iter().flat_map(cut).collect();
        prop_assert_eq!(without_seqs(fold(&outputs).into_parts()), without_seqs(fold(&cut).into_parts()));
    }

    #[test]
    fn an_ended_task_has_a_result_for_each_call(outputs in vec(output(), 0..40)) {
        let parts = fold(&outputs).into_final_parts(None);
        prop_assert!(parts.is_sorted_by_key(|part| part.seq));
        for call in parts.iter().filter(|part| part.kind == PartKind::ToolCall) {
            prop_assert!(parts.iter().any(|result| result.get("call") == call.get("id")));
        }
    }
}

#[test]
fn a_part_is_extended_until_it_is_done() {
    let folded = fold(&[
        json!({ "type": "tool_call", "id": "c", "name": "pay", "arguments": "{", "extra": { "p": { "a": 1 } } }),
        json!({ "type": "data", "id": "c", "name": "one", "data": 1 }),
        json!({ "type": "data", "id": "c", "name": "two", "data": 2 }),
        json!({ "type": "data", "id": "c", "name": "one", "data": 3 }),
        json!({ "type": "data", "name": "typing", "data": 4, "transient": true }),
        json!({ "type": "tool_call", "id": "c", "arguments": "}", "done": true, "extra": { "p": { "b": 2 } } }),
        json!({ "type": "tool_call", "id": "c" }),
    ]);

    let expected = json!([
        { "type": "tool_call", "id": "c", "name": "pay", "arguments": "{}", "done": true, "extra": { "p": { "a": 1, "b": 2 } } },
        { "type": "data", "id": "c", "name": "one", "data": 3 },
        { "type": "data", "id": "c", "name": "two", "data": 2 },
        { "type": "tool_call", "id": "c" },
    ]);
    assert_eq!(without_seqs(folded.into_parts()), expected);
}

#[test]
fn an_answer_closes_a_call_that_the_client_ran_but_not_one_that_it_approved() {
    for (kind, last) in [
        ("tool", PartKind::Answer),
        ("approval", PartKind::ToolResult),
    ] {
        let folded = fold(&[
            json!({ "type": "tool_call", "id": "c" }),
            json!({ "type": "wait", "questions": [{ "id": "q", "kind": kind, "call": "c" }] }),
            json!({ "type": "answer", "question": "q", "value": true }),
        ]);
        assert_eq!(folded.into_final_parts(None).last().unwrap().kind, last);
    }
}

#[test]
fn the_output_stands_in_for_missing_text() {
    let ended = |outputs: &[Value], output: Value| {
        without_seqs(fold(outputs).into_final_parts(Some(&Json::from_value(&output))))
    };
    assert_eq!(
        ended(&[json!("streamed")], json!("done")),
        json!([{ "type": "text", "text": "streamed" }])
    );

    assert_eq!(
        ended(&[], json!("done")),
        json!([{ "type": "text", "text": "done" }])
    );
    assert_eq!(
        ended(&[], json!([1])),
        json!([{ "type": "data", "name": "output", "data": [1] }])
    );
    assert_eq!(ended(&[], Value::Null), json!([]));
}

fn final_text(chunks: &[Chunk], bytes_max: usize) -> Option<String> {
    let mut text = FinalText::new(bytes_max);
    chunks.iter().for_each(|chunk| text.add(chunk));
    let document = text.into_document()?;
    assert!(document.as_bytes().len() <= bytes_max);
    document.parse().ok()
}

#[test]
fn the_final_text_is_what_survived_and_fits_its_limit() {
    let thought = json!({ "type": "reasoning", "text": "Hm." });
    let mut chunks = stream(&[
        json!("One"),
        json!({ "type": "step" }),
        json!(" draft"),
        Value::Null,
        thought.clone(),
        json!(" two."),
    ]);
    assert_eq!(final_text(&chunks, 1_000).unwrap(), "One two.");
    assert_eq!(final_text(&stream(&[thought]), 1_000), None);

    let long = stream(&[json!(format!("A{}Z", "é\n".repeat(500)))]);
    let shortened = final_text(&long, 1_000).unwrap();
    assert!(shortened.starts_with('A') && shortened.ends_with('Z') && shortened.len() > 700);

    chunks.push(Chunk::lost(chunks.len() as u64 + 1));
    assert_eq!(final_text(&chunks, 1_000), None);
}
