// The ways in which a provider can cut, refuse, limit or bill a response. Each runs against all four framework modules.
//
// The agent has the tools `cancel(order = "all")`, `refund(order)`, which needs approval and is denied with a reason, and
// `report()`, whose result is hard to serialize. A case has the `replies` of harness/mock-provider.mjs, and `expected`:
//
//   status, text   how the task ended, and what the user reads if it completed
//   error          the code with which the task fails if it does not accept truncated answers, as all others do
//   requests       how many the provider got
//   cancelled      the orders that the tool cancelled; by default none
//   usage          the task's meters, where `cost` is the sum of the three detailed counts
//   shown          the parts other than plain text, in short
//   warnings       the codes of the task's warnings
//   told           words that the last request contains
//
// With `isNative`, the status and the number of requests are those of a run without Muster.

import { sized } from "../../harness/size.mjs";

const ALL = ["chat", "responses", "anthropic", "gemini"];
const OPENAI = ["chat", "responses"];
const PNG = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mP8z8BQDwAEhQGAhKmMIQAAAABJRU5ErkJggg==";
const SOURCE = "https://source.example/page";
const text = "It is done.";
const ANSWER = { text };
const answered = (requests, fields) => ({ status: "completed", text, requests, ...fields });
const calling = (name, order, id) => ({ calls: [[name, JSON.stringify({ order }), id]] });

const retried = (name, reply, apis = ALL) => ({ name, apis, replies: [reply, ANSWER], expected: answered(2) });
const final = (name, reply, apis = ALL) => ({
  name,
  apis,
  replies: [reply, ANSWER],
  expected: { status: "failed", requests: 1 },
});
const native = (name, reply, apis = ALL) => ({ name, apis, replies: [reply, ANSWER], isNative: true });
const showing = (name, reply, apis, shown, fields) => ({
  name,
  apis,
  replies: [{ text, ...reply }],
  expected: answered(1, { shown, ...fields }),
});

function billed(name, apis, reply, [input_tokens, output_tokens, cached_tokens, cache_write_tokens, reasoning_tokens]) {
  const sums = { tokens: input_tokens + output_tokens, cost: cached_tokens + cache_write_tokens + reasoning_tokens };
  const all = {
    requests: 1,
    input_tokens,
    output_tokens,
    cached_tokens,
    cache_write_tokens,
    reasoning_tokens,
    ...sums,
  };
  const usage = Object.fromEntries(
    Object.entries(all).flatMap(([meter, count]) => (count ? [[meter, `${count}`]] : [])),
  );
  return { name, apis, replies: [{ text, ...reply }], expected: { usage } };
}

const HIDDEN = { prompt_tokens: 100, completion_tokens: 10, total_tokens: 115 };

const CASES = [
  retried("the stream ends within the text", { text: "It is", cut: "end" }),
  retried("the stream ends within a call", { calls: [["cancel", '{"order": "12']], cut: "end" }),
  retried("the stream ends before any content", { cut: "end" }),
  retried("the last event is unreadable", { text: "It is", cut: "half" }),
  retried("the connection breaks", { text: "It is", cut: "reset" }),
  retried("the stream has an error", { text: "It is", cut: "error" }),
  retried("the provider is down", { status: 503 }),
  retried("the rate is exceeded", { status: 429, headers: { "retry-after-ms": "20" } }),
  final("the request is invalid", { status: 400 }),
  final("the key is wrong", { status: 401 }),
  final("the quota is spent", { status: 429, code: "insufficient_quota" }, OPENAI),
  final("the stream rejects the prompt", { cut: "error", code: "context_length_exceeded" }, OPENAI),
  native("the token limit cuts the text", { text: "It is", finish: "length" }),
  native("the token limit cuts the reasoning", { reasoning: "Hm", finish: "length" }, OPENAI),
  native("the token limit cuts a call", { calls: [["cancel", '{"order": "12']], finish: "length" }, OPENAI),
  native("a call is not JSON", { calls: [["cancel", '{"order": "12']] }, OPENAI),
  native("a filter cuts the text", { text: "It is", finish: "content_filter" }),
  native("the model refuses", { refusal: "I cannot." }),
  {
    name: "the token limit cuts a call before its arguments",
    apis: ALL,
    replies: [{ calls: [["cancel", ""]], finish: "length" }, ANSWER],
  },
  {
    name: "a call's id is reused",
    apis: ["chat"],
    replies: [calling("cancel", "1", "call_0"), calling("cancel", "2", "call_0"), ANSWER],
    expected: answered(3, { cancelled: ["1", "2"], shown: ["cancel 1", "cancelled 1", "cancel 2", "cancelled 2"] }),
  },
  {
    name: "a result is hard to serialize",
    apis: ["chat"],
    replies: [calling("report"), ANSWER],
    expected: answered(2, { told: ["mean"] }),
  },
  {
    name: "a denial has a reason",
    apis: ALL,
    replies: [calling("refund", "1"), ANSWER],
    expected: answered(2, { told: ["voucher"] }),
  },
  showing("the answer was cut short", { finish: "length" }, ["chat", "anthropic", "gemini"], ["length"], {
    warnings: ["answer_truncated"],
  }),
  {
    name: "a cut answer fails the task",
    apis: ["chat", "anthropic", "gemini"],
    replies: [{ ...ANSWER, finish: "length" }],
    expected: { status: "failed", error: "answer_truncated", requests: 1 },
  },
  showing("the model makes an image", { image: PNG }, ["responses", "gemini"], [`data:image/png;base64,${PNG}`]),
  showing("the model cites a page", { citation: SOURCE }, ["responses"], [SOURCE]),
  showing(
    "messages have phases",
    { preamble: "Wait. " },
    ["responses"],
    ["commentary: Wait. ", `final_answer: ${text}`],
    { text: `Wait. ${text}` },
  ),
  billed("tokens are cached", OPENAI, {}, [1000, 50, 900, 40, 30]),
  billed("tokens are cached", ["anthropic"], {}, [1000, 50, 900, 40, 0]),
  billed("tokens are cached", ["gemini"], {}, [1000, 50, 900, 0, 30]),
  billed("a response at the token limit is billed", ["responses"], { finish: "length" }, [1000, 50, 900, 40, 30]),
  billed("each chunk has the totals", ["chat"], { repeatsUsage: true }, [1000, 50, 900, 40, 30]),
  billed(
    "the input lacks the cache",
    ["chat"],
    { usage: { ...HIDDEN, total_tokens: 1010, prompt_tokens_details: { cached_tokens: 900 } } },
    [1000, 10, 900, 0, 0],
  ),
  billed("only the total has the reasoning", ["chat"], { usage: HIDDEN }, [100, 15, 0, 0, 5]),
  billed(
    "the output lacks the reasoning",
    ["chat"],
    { usage: { ...HIDDEN, completion_tokens_details: { reasoning_tokens: 5 } } },
    [100, 15, 0, 0, 5],
  ),
];

/** The short run has one case for each mechanism, with the API that it names. */
const SHORT = {
  "the stream ends within the text": "chat",
  "the request is invalid": "chat",
  "the token limit cuts the reasoning": "responses",
  "the token limit cuts a call": "chat",
  "the token limit cuts a call before its arguments": "chat",
  "a call's id is reused": "chat",
  "a result is hard to serialize": "chat",
  "a denial has a reason": "chat",
  "the answer was cut short": "chat",
  "the model makes an image": "responses",
  "the model cites a page": "responses",
  "messages have phases": "responses",
  "each chunk has the totals": "chat",
  "only the total has the reasoning": "chat",
};

/** Returns a case for each API. */
export const providerCases = () =>
  CASES.flatMap(({ apis, expected, ...fields }) =>
    apis
      .filter((api) => sized(api === SHORT[fields.name], true))
      .map((api) => ({ ...fields, api, expected: { cancelled: [], ...expected } })),
  );
