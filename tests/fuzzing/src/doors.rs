//! The requests that doors take, and the responses that the relay reads.

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::{Json, parse_object};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::request::TurnRequest;
use muster_protocol::limits::Limits;
use muster_protocol::protocol_endpoints::a2a::card::ServerInterface;
use muster_protocol::protocol_endpoints::follower::{
    Encoder, ResponseFlow, StreamFollower, TaskOutput,
};
use muster_protocol::protocol_endpoints::history::{NewUserMessage, Turn};
use muster_protocol::protocol_endpoints::object::Object;
use muster_protocol::protocol_endpoints::questions::open_questions;
use muster_protocol::protocol_endpoints::relay::response::ResponseReader;
use muster_protocol::protocol_endpoints::relay::{
    RelayOutcome, RelayRequest, RelayedTask, ResponseDecoder, merge_into_chunks,
};
use muster_protocol::protocol_endpoints::{a2a, ag_ui, ai_sdk, mcp, openai, responses};
use muster_protocol::streams::chunk::{Chunk, ChunkClaim};
use muster_protocol::streams::log::StreamLog;
use muster_protocol::streams::part::StreamPart;
use muster_protocol::tasks::chunk_request::ChunkRequest;
use muster_protocol::tasks::record::questions::Respondent;
use muster_protocol::tasks::record::{Task, TaskOutcome, TaskRequest};

const TASK: TaskId = TaskId::from_bytes([0; 16]);
const DEPTH_MAX: usize = 64;
const WAITING: &str = r#"[{"type":"text","text":"été","seq":1},{"type":"tool_call","id":"c","name":"pay","seq":2},
    {"type":"wait","questions":[{"id":"q","kind":"approval","call":"c"},{"id":"r","kind":"tool","call":"c"}],"seq":3}]"#;

fn turn(parts: Vec<StreamPart>) -> Turn {
    Turn {
        id: TASK,
        status: None,
        message: None,
        context: None,
        options: None,
        parts,
    }
}

fn task() -> Task {
    TaskRequest::default().into_task(
        TASK,
        AgentId::from_bytes([1; 16]),
        None,
        Timestamp::default(),
    )
}

fn exchanges(turn: Turn, is_of_end_user: bool) -> [RelayRequest; 5] {
    let claimed = RelayedTask {
        earlier_turns: Vec::new(),
        turn,
        thread_id: "thread".into(),
        attempt: 1,
        is_from_end_user: is_of_end_user,
        allowed_end_user_options: None,
    };
    [
        ai_sdk::decoder::build_request(&claimed),
        ag_ui::decoder::build_request(&claimed),
        a2a::decoder::build_request(&claimed, &ServerInterface::WITHOUT_CARD, true),
        openai::decoder::build_request(&claimed, "model"),
        responses::decoder::build_request(&claimed, "model"),
    ]
}

/// Whatever a door accepts can be relayed in every protocol, and an end user's request has no
/// instruction or result.
pub fn door_requests(bytes: &[u8]) {
    let parts: Vec<StreamPart> = serde_json::from_str(WAITING).unwrap();
    let open = open_questions(&parts);
    if let (_, Ok(a2a::request::A2aCall::Send(call))) =
        a2a::request::parse_request(bytes, "", "", DEPTH_MAX)
    {
        let _any = call.answers(&open, Respondent::Client);
        relay(&call.to_turn_request());
    }

    let Ok(body) = Object::parse_untrusted(bytes, DEPTH_MAX) else {
        return;
    };

    assert_eq!(
        Object::parse_untrusted(&body.encode(), DEPTH_MAX).as_ref(),
        Ok(&body)
    );
    match ai_sdk::request::UiChatRequest::parse(&body).map(|request| request.action) {
        Ok(ai_sdk::request::ChatAction::Send(last)) => relay_last(*last),
        Ok(ai_sdk::request::ChatAction::Continue(sent)) => {
            ai_sdk::encoder::MessageEncoder::new(TASK.to_string(), Respondent::Client, Some(sent))
                .begin(&parts, true, &mut Vec::new());
        }
        Err(_) => {}
    }

    if let Ok(run) = ag_ui::request::RunInput::parse(&body) {
        assert!(
            run.answer_for(&open[0])
                .is_none_or(|answer| open[0].accepts_value(&answer.value.unwrap()))
        );
        run.new_message().into_iter().flatten().for_each(relay_last);
    }

    if let Ok(request) = openai::request::CompletionRequest::parse(&body) {
        assert!(
            request
                .answers(TASK, &parts)
                .0
                .iter()
                .all(|answer| answer.question == "r"),
            "a result approves nothing"
        );
        request.to_turn_request(true).iter().for_each(relay);
    }

    if let Ok(Some(mut references)) = responses::references::ReferenceResolver::find(&body) {
        let _any = references.resolve(&task(), &TaskOutput::default());
    }

    if let Ok(request) = responses::request::ResponsesRequest::parse(&body) {
        let _any = request.continue_with_history(&task(), &parts);
        for answer in request
            .continue_from(&task(), &parts)
            .into_iter()
            .flat_map(|next| next.answers)
        {
            assert!(open.iter().any(|asked| asked.id == answer.question
                && asked.accepts_value(answer.value.as_ref().unwrap())));
        }

        request.first_turn(true).iter().for_each(relay);
        relay(&request.later_turn(false, None));
    }

    let _any = mcp::parse_elicitation_response(&open[1], &body, |_| false);
    mcp::ToolCallArguments::parse(&body)
        .iter()
        .for_each(|arguments| relay(&arguments.to_turn_request()));
}

fn relay_last(mut last: NewUserMessage) {
    last.request.context = last.context().ok().flatten();
    relay(&last.request);
}

fn relay(request: &TurnRequest) {
    for is_trusted in [true, false] {
        let Ok((input, _)) = request.validate(is_trusted, &Limits::default()) else {
            continue;
        };

        let turn =
            Json::from_value(&Object::from_json(Some(&Json::from_value(&input))).with("id", &TASK))
                .parse()
                .expect("a turn can be read back");
        for message in exchanges(turn, !is_trusted)
            .iter()
            .flat_map(|(body, _)| [body.objects("messages"), body.objects("input")].concat())
            .filter(|_| !is_trusted)
        {
            assert!(matches!(&*message.text("role"), "user" | "assistant"));
            assert!(message.only(&["toolCalls", "tool_calls"]).is_empty());
            assert!(
                message
                    .objects("parts")
                    .iter()
                    .all(|part| !part.kind().starts_with("tool-") && part.kind() != "dynamic-tool")
            );
        }
    }
}

fn read(
    decoder: Box<dyn ResponseDecoder>,
    bytes: &[u8],
    step: usize,
) -> (Vec<StreamPart>, RelayOutcome) {
    let mut reader = ResponseReader::new(decoder);
    let mut parts = Vec::new();
    let outcome = bytes
        .chunks(step)
        .find_map(|piece| reader.push(piece, &mut parts));
    let outcome = outcome.unwrap_or_else(|| reader.end(&mut parts));
    (parts, outcome)
}

/// A response means the same however it is cut, a node takes its parts, and every door and relay
/// can write them.
pub fn relay_responses(bytes: &[u8]) {
    let decoders = || exchanges(turn(Vec::new()), false).map(|(_, decoder)| decoder);
    for (whole, cut) in decoders().into_iter().zip(decoders()) {
        let decoded = read(whole, bytes, usize::MAX);
        assert_eq!(decoded, read(cut, bytes, 3));
        let sent = merge_into_chunks(decoded.0);
        let mut log = StreamLog::default();
        let mut stream = Vec::new();

        // Twice, for a restart between them.
        for (attempt, fields) in [1, 2]
            .into_iter()
            .flat_map(|attempt| sent.iter().map(move |fields| (attempt, fields)))
        {
            let request: ChunkRequest = parse_object(Json::from_value(fields).as_str()).unwrap();
            let new = request
                .into_chunk(None, &Limits::default())
                .expect("a decoder writes valid parts");
            stream.push(log.append(
                new.with_claim(ChunkClaim {
                    attempt,
                    resume: false,
                    is_last: false,
                }),
                Timestamp::default(),
            ));
        }

        exchanges(turn(follow_at_all_doors(&stream).parts().to_vec()), false);
    }
}

fn follow_at_all_doors(stream: &[Chunk]) -> TaskOutput {
    let body = Object::parse_untrusted(
        br#"{"threadId":"t","runId":"r","model":"m","messages":[{"role":"user"}]}"#,
        DEPTH_MAX,
    )
    .unwrap();
    let now = Timestamp::default();
    let view = a2a::view::A2aTaskView::for_new_task(
        turn(Vec::new()),
        "context".into(),
        Respondent::Client,
        now,
        None,
    );
    follow(
        a2a::encoder::TaskEncoder::new(Json::null(), view, ResponseFlow::End),
        stream,
    );

    follow(
        openai::encoder::CompletionEncoder::new(
            &openai::request::CompletionRequest::parse(&body).unwrap(),
            TASK,
            0,
            Respondent::Client,
            now,
        ),
        stream,
    );

    follow(
        ag_ui::encoder::RunEncoder::new(
            &ag_ui::request::RunInput::parse(&body).unwrap(),
            TASK,
            false,
            Respondent::Client,
        ),
        stream,
    );

    let head = responses::head::ResponseHead::for_task(&task(), 0);
    follow(
        responses::encoder::ResponseEncoder::new(head, None, true),
        stream,
    );
    follow(
        ai_sdk::encoder::MessageEncoder::new(TASK.to_string(), Respondent::Client, None),
        stream,
    )
}

fn follow(encoder: impl Encoder, stream: &[Chunk]) -> TaskOutput {
    let mut follower = StreamFollower::new(encoder, TaskOutput::default(), Vec::new());
    stream.iter().for_each(|chunk| follower.add_chunk(chunk));
    follower.end(&TaskOutcome::completed(Json::null()));
    for event in follower.take_events().iter().map(Object::encode) {
        assert!(
            !event.contains(&b'\n') && serde_json::from_slice::<Json>(&event).is_ok(),
            "an event is one line of JSON"
        );
    }
    follower.output
}
