// The wire formats of mock-provider.mjs. Each function returns a reply as a `whole` body, and as the `events` of a
// stream with the `ending` that has the finish reason.
//
// Each reply bills 1,000 input tokens, of which 900 were read from the cache and 40 written to it (Gemini does not state
// those), and 50 output tokens, of which 30 were reasoning (Anthropic does not state those).

const model = "mock";
const INPUT_DETAILS = { cached_tokens: 900, cache_write_tokens: 40 };
const words = (text) => (text ? text.split(/(?<= )/) : []);
const cited = (url) => ({ url, title: "Source", start_index: 0, end_index: 3 });

/** The APIs that send arguments as an object send an empty one for a call that was cut off. */
function objectOf(input) {
  try {
    return JSON.parse(input);
  } catch {
    return {};
  }
}

function chat({ text, reasoning, refusal, calls, citation, finish, repeatsUsage, ...reply }, number) {
  const usage = reply.usage ?? {
    prompt_tokens: 1000,
    completion_tokens: 50,
    total_tokens: 1050,
    prompt_tokens_details: INPUT_DETAILS,
    completion_tokens_details: { reasoning_tokens: 30 },
  };
  const head = { id: `chatcmpl-${number}`, created: 1, model };
  const listed = calls.map(({ id, name, input }, index) => ({
    index,
    id,
    type: "function",
    function: { name, arguments: input },
  }));
  const annotations = citation && [{ type: "url_citation", url_citation: cited(citation) }];
  const finish_reason = finish ?? (calls.length > 0 ? "tool_calls" : "stop");
  const first = { role: "assistant", reasoning_content: reasoning, refusal };
  const message = { ...first, content: text ?? null, annotations, ...(calls.length > 0 && { tool_calls: listed }) };
  const chunk = (choice) => ({
    ...head,
    object: "chat.completion.chunk",
    choices: [{ index: 0, ...choice }],
    ...(repeatsUsage && { usage }),
  });
  const deltas = [
    first,
    ...words(text).map((content) => ({ content })),
    ...listed.map((call) => ({ tool_calls: [call] })),
  ];
  return {
    whole: { ...head, object: "chat.completion", choices: [{ index: 0, message, finish_reason }], usage },
    events: deltas.map((delta) => chunk({ delta })),
    ending: [chunk({ delta: { annotations }, finish_reason }), { ...chunk(), choices: [], usage }, "[DONE]"],
  };
}

/** An output item, the fields that differ at its start, and the events in between. */
function messageItem(part, phase) {
  const { text, refusal, annotations = [] } = part;
  const deltas = [
    ["content_part.added", { part: refusal ? { ...part, refusal: "" } : { ...part, text: "", annotations: [] } }],
    ...words(text ?? refusal).map((delta) => [`${part.type}.delta`, { delta, logprobs: [] }]),
    ...annotations.map((annotation) => ["output_text.annotation.added", { annotation_index: 0, annotation }]),
    [`${part.type}.done`, { text, refusal, logprobs: [] }],
    ["content_part.done", { part }],
  ];
  return [{ type: "message", role: "assistant", phase, content: [part] }, { content: [] }, deltas];
}

function outputItems({ text, preamble, reasoning, refusal, calls, image, citation, finish }) {
  const annotations = citation ? [{ type: "url_citation", ...cited(citation) }] : [];
  const summary = { type: "summary_text", text: reasoning };
  const thinking = [
    ["reasoning_summary_part.added", { summary_index: 0, part: { ...summary, text: "" } }],
    ["reasoning_summary_text.delta", { summary_index: 0, delta: reasoning }],
  ];
  return [
    reasoning && [{ type: "reasoning", summary: [summary] }, { summary: [] }, thinking],
    image && [{ type: "image_generation_call", output_format: "png", result: image }, { result: null }, []],
    preamble && messageItem({ type: "output_text", text: preamble, annotations: [] }, "commentary"),
    text && messageItem({ type: "output_text", text, annotations }, preamble && "final_answer"),
    refusal && messageItem({ type: "refusal", refusal }),
    ...calls.map(({ id, name, input }) => [
      { type: "function_call", call_id: id, name, arguments: input, ...(finish && { status: "incomplete" }) },
      { arguments: "" },
      [["function_call_arguments.delta", { delta: input }]],
    ]),
  ].filter(Boolean);
}

function responses(reply, number) {
  const head = {
    id: `resp_${number}`,
    object: "response",
    created_at: 1,
    model,
    parallel_tool_calls: true,
    tool_choice: "auto",
    tools: [],
  };
  const [output, events] = [[], []];
  const emit = (type, fields) => events.push({ type: `response.${type}`, sequence_number: events.length, ...fields });
  emit("created", { response: { ...head, status: "in_progress", output: [] } });
  for (const [output_index, [fields, opening, deltas]] of outputItems(reply).entries()) {
    const item = { id: `${fields.role ? "msg" : "item"}_${number}_${output_index}`, status: "completed", ...fields };
    emit("output_item.added", { output_index, item: { ...item, ...opening, status: "in_progress" } });
    for (const [type, delta] of deltas) emit(type, { output_index, item_id: item.id, content_index: 0, ...delta });
    emit("output_item.done", { output_index, item });
    output.push(item);
  }
  const reason = reply.finish === "length" ? "max_output_tokens" : reply.finish;
  const details = { input_tokens_details: INPUT_DETAILS, output_tokens_details: { reasoning_tokens: 30 } };
  const usage = { input_tokens: 1000, output_tokens: 50, total_tokens: 1050, ...details };
  const whole = {
    ...head,
    status: reason ? "incomplete" : "completed",
    incomplete_details: reason && { reason },
    output,
    usage,
  };
  emit(whole.status, { response: whole });
  return { whole, ending: events.splice(-1), events };
}

function anthropic({ text, calls, finish, refusal }, number) {
  const blocks = calls.map(({ id, name, input }) => [
    { type: "tool_use", id, name, input: objectOf(input) },
    { input: {} },
    [{ type: "input_json_delta", partial_json: input }],
  ]);
  if (text)
    blocks.unshift([{ type: "text", text }, { text: "" }, words(text).map((text) => ({ type: "text_delta", text }))]);
  const usage = { input_tokens: 60, cache_read_input_tokens: 900, cache_creation_input_tokens: 40, output_tokens: 50 };
  const early = refusal ? "refusal" : { length: "max_tokens", content_filter: "refusal" }[finish];
  const delta = { stop_reason: early ?? (calls.length > 0 ? "tool_use" : "end_turn"), stop_sequence: null };
  const head = { id: `msg_${number}`, type: "message", role: "assistant", model };
  const events = blocks.flatMap(([block, opening, deltas], index) => [
    { type: "content_block_start", index, content_block: { ...block, ...opening } },
    ...deltas.map((delta) => ({ type: "content_block_delta", index, delta })),
    { type: "content_block_stop", index },
  ]);
  return {
    whole: { ...head, ...delta, content: blocks.map(([block]) => block), usage },
    events: [
      { type: "message_start", message: { ...head, content: [], usage: { ...usage, output_tokens: 1 } } },
      ...events,
    ],
    ending: [{ type: "message_delta", delta, usage }, { type: "message_stop" }],
  };
}

function gemini({ text, calls, image, finish, refusal }, number) {
  const others = calls.map(({ id, name, input }) => ({ functionCall: { id, name, args: objectOf(input) } }));
  if (image) others.push({ inlineData: { mimeType: "image/png", data: image } });
  const counts = {
    promptTokenCount: 1000,
    cachedContentTokenCount: 900,
    candidatesTokenCount: 20,
    thoughtsTokenCount: 30,
  };
  const body = (parts, finishReason) => ({
    candidates: [{ index: 0, content: { role: "model", parts }, finishReason }],
    usageMetadata: { ...counts, totalTokenCount: 1050 },
    modelVersion: model,
    responseId: `response-${number}`,
  });
  const reason = refusal ? "SAFETY" : ({ length: "MAX_TOKENS", content_filter: "SAFETY" }[finish] ?? "STOP");
  return {
    whole: body([...(text ? [{ text }] : []), ...others], reason),
    events: [...words(text).map((text) => ({ text })), ...others].map((part) => body([part])),
    ending: [body([], reason)],
    error: { error: { code: 503, status: "UNAVAILABLE", message: "The mock has failed." } },
  };
}

/** Each format with the paths that it serves. */
export const FORMATS = [
  [/\/chat\/completions/, chat],
  [/\/responses/, responses],
  [/\/messages/, anthropic],
  [/generateContent/i, gemini],
];
