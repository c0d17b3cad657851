// Conversations with the message lists that they must give. A case names only the lists that it is about.

import { base64, inline, PNG } from "./histories.mjs";

const text = (text) => ({ type: "text", text });
export const turn = (said, parts = [], context = null) => ({
  context,
  message: { parts: typeof said === "string" ? [text(said)] : said },
  parts,
});
const call = (id, fields) => ({ type: "tool_call", id, name: "find", arguments: "{}", ...fields });
const result = (call, output) => ({ type: "tool_result", call, output });
const user = (content) => ({ role: "user", content });
const assistant = (content) => ({ role: "assistant", content });
const calling = (id, fields, name = "find") => ({
  ...assistant(""),
  tool_calls: [{ id, type: "function", function: { name, arguments: "{}" }, ...fields }],
});
const tool = (tool_call_id, content) => ({ role: "tool", tool_call_id, content });
const using = (...before) => assistant([...before, { type: "tool_use", id: "c", name: "find", input: {} }]);
const USED = user([{ type: "tool_result", tool_use_id: "c", content: "7", is_error: false }]);
const delta = (delta) => ({ type: "raw", protocol: "openai", event: { delta } });
const file = (media_type, bytes) => ({ type: "file", media_type, url: inline(media_type, bytes) });

/** What the OpenAI door makes of a request that ends with no user's message. */
const atDoor = (repeated, ...context) => ({
  context: [{ role: "user", parts: [text("a")] }, ...context],
  message: { parts: [text(repeated)], extra: { openai: { in_context: true } } },
  parts: [],
});
export const PREFILLED = [atDoor("Dear \ufeff\x85", { role: "assistant", parts: [text("Dear \ufeff\x85")] })];

const THINKING = { type: "thinking", thinking: "I see.", signature: "s" };
const SIGNED = { thinking_blocks: [THINKING], reasoning_content: "I see." };
const THOUGHT = { extra_content: { google: { thought_signature: "s" } } };
const WAV = file("audio/wav", "RIFF\0\0\0\0WAVE");
const LOG = "x".repeat(256 * 1024);
const IMAGE = file("image/png", PNG);
const ended = (status, ...args) => ({ ...turn(...args), status });
const HALF = "😀".repeat(16 * 1024);
const [LONG, CUT] = [`${HALF}x${HALF}`, `${HALF} […] ${HALF}`];
const PRICES = "Tea,5 £\n".repeat(200);

export const EXAMPLES = [
  {
    title: "a tool's text file is read in the charset that the tool declares",
    turns: [
      turn("a", [
        call("c"),
        result("c", `data:text/csv; charset=Windows-1252;base64,${Buffer.from(PRICES, "latin1").toString("base64")}`),
      ]),
    ],
    lists: { openai: [user("a"), calling("c"), tool("c", `[File (text/csv)]\n${PRICES}\n[End of file]`)] },
  },
  {
    title: "the AI SDK gets an attachment's name",
    turns: [turn([{ ...IMAGE, name: "logo.png" }])],
    lists: { aiSdk: [user([{ type: "file", data: IMAGE.url, mediaType: "image/png", filename: "logo.png" }])] },
  },
  {
    title: "a denial has its reason, which a later call with the same id does not inherit",
    turns: [
      turn("a", [
        call("c"),
        { type: "wait", questions: [{ id: "q", kind: "approval", call: "c" }] },
        { type: "answer", question: "q", value: false, reason: "Too much" },
        { type: "tool_result", call: "c", denied: true },
        call("c"),
        { type: "tool_result", call: "c", denied: true },
      ]),
    ],
    lists: {
      openai: [
        user("a"),
        calling("c"),
        tool("c", "denied: Too much"),
        calling("call00001"),
        tool("call00001", "denied"),
      ],
    },
  },
  {
    title: "the messages around a turn without text are joined",
    turns: [turn("a", [{ type: "reasoning", text: "Hm" }, text("\n")]), turn("b")],
    lists: { openai: [user("a\n\nb")], anthropic: [user("a\n\nb")], aiSdk: [user("a\n\nb")] },
  },
  {
    title: "a steering message that was never taken is the user's, even behind an open call",
    turns: [turn("a", [call("c"), { type: "message", id: "m", text: "b" }]), turn("c")],
    lists: { openai: [user("a"), calling("c"), tool("c", "[No result]"), assistant("[No answer]"), user("b\n\nc")] },
  },
  {
    title: "a greeting and a blank message get a note, and system messages come first",
    turns: [
      turn(
        " ",
        [],
        [
          { role: "developer", parts: [text("One.")] },
          { role: "assistant", parts: [text("Hi")] },
          { role: "system", parts: [text("Two.")] },
        ],
      ),
    ],
    lists: {
      openai: [
        { role: "developer", content: "One.\n\nTwo." },
        user("[No message]"),
        assistant("Hi"),
        user("[No message]"),
      ],
    },
  },
  {
    title: "a result that ends a request to the OpenAI door comes once, after the call's signed reasoning",
    turns: [
      atDoor("7", {
        role: "assistant",
        parts: [call("c", { extra: { openai: { ...THOUGHT, other: 1 } } }), result("c", "7")],
        extra: { openai: { ...SIGNED, refusal: null } },
      }),
    ],
    lists: {
      openai: [user("a"), { ...calling("c", THOUGHT), ...SIGNED }, tool("c", "7")],
      anthropic: [user("a"), using(THINKING), USED],
    },
  },
  {
    title: "the start of an answer that ends such a request comes once",
    turns: PREFILLED,
    lists: { openai: [user("a"), assistant("Dear \ufeff\x85")], anthropic: [user("a"), assistant("Dear")] },
  },
  ...["", "I see."].map((repeated) => ({
    title: `a relayed model's reasoning is joined, with "${repeated}" beside its signature`,
    turns: [
      turn("a", [
        { type: "reasoning", text: "I see.", extra: { openai: { field: "reasoning_content" } } },
        call("c"),
        ...["I ", "see."].map((thinking) => delta({ thinking_blocks: [{ type: "thinking", thinking }] })),
        delta({ thinking_blocks: [{ ...THINKING, thinking: repeated }] }),
        result("c", 7),
      ]),
    ],
    lists: { openai: [user("a"), { ...calling("c"), ...SIGNED }, tool("c", "7")] },
  })),
  {
    title: "the AI SDK gets its providers' signatures back",
    turns: [
      turn("a", [
        { type: "reasoning", extra: { "ai-sdk": { providerMetadata: { openai: { itemId: "rs", encrypted: "e" } } } } },
        call("c", { extra: { "ai-sdk": { providerMetadata: { google: { thoughtSignature: "s" } } } } }),
        { type: "tool_result", call: "c", denied: true },
      ]),
    ],
    lists: {
      aiSdk: [
        user("a"),
        assistant([
          { type: "reasoning", text: "", providerOptions: { openai: { encrypted: "e" } } },
          {
            type: "tool-call",
            toolCallId: "c",
            toolName: "find",
            input: {},
            providerOptions: { google: { thoughtSignature: "s" } },
          },
        ]),
        {
          role: "tool",
          content: [
            { type: "tool-result", toolCallId: "c", toolName: "find", output: { type: "error-text", value: "denied" } },
          ],
        },
      ],
    },
  },
  {
    title: "calls of one id keep their own results, of which the last counts, and a result without a call gets one",
    turns: [turn("a", [call("c"), result("c", 0), result("c", 1), call("c"), result("c", 2), result("d", 3)])],
    lists: {
      openai: [
        ...[user("a"), calling("c"), tool("c", "1"), calling("call00001"), tool("call00001", "2")],
        ...[calling("d", {}, "tool"), tool("d", "3")],
      ],
    },
  },
  {
    title: "a tool's and the assistant's images are notes",
    turns: [turn("a", [call("c"), result("c", { data: base64(PNG), mimeType: "image/png" }), file("image/png", PNG)])],
    lists: {
      openai: [
        ...[user("a"), calling("c"), tool("c", '{"data":"[File (image/png), not shown]","mimeType":"image/png"}')],
        assistant("[File (image/png), not shown]"),
      ],
    },
  },
  {
    title: "the AI SDK gets a recording in its own turn",
    turns: [turn([WAV])],
    lists: {
      aiSdk: [user([{ type: "file", data: WAV.url, mediaType: "audio/wav" }])],
      openai: [user("[File (audio/wav), not shown]")],
    },
  },
  {
    title: "a long text is whole in its own turn, and cut in later ones",
    turns: [turn([file("text/plain", `${LOG}y`)], [text("a")]), turn([file("text/plain", `${LOG}y`)])],
    lists: {
      openai: [
        user(`[File (text/plain)]\n${LOG}\n[The rest of the file is not shown]`),
        assistant("a"),
        user(`[File (text/plain)]\n${LOG}y\n[End of file]`),
      ],
    },
  },
  ...[
    ["failed", "completed"],
    ["cancelled", "failed"],
  ].map(([first, second]) => {
    const notes =
      "[File (image/png), not shown]\n\n[File (text/plain)]\nmilk\n[End of file]\n\n[File (text/csv), not shown]";
    const list = [user(notes), assistant("a"), user("b\n\nc")];
    const files = [IMAGE, file("text/plain", "milk"), file("text/csv", "x".repeat(32 * 1024 + 1))];
    return {
      title: `files become notes after a ${first} and a ${second} turn`,
      turns: [ended(first, files, [text("a")]), ended(second, "b"), turn("c")],
      lists: { openai: list, anthropic: list, aiSdk: list },
    };
  }),
  ...[
    ["completed", "failed"],
    ["cancelled", "completed"],
  ].map(([first, second]) => ({
    title: `a file stays after a ${first} and a ${second} turn, also if it was taken from a failed one`,
    turns: [ended(first, [{ ...IMAGE, suspect: true }], [text("a")]), ended(second, "b")],
    lists: { openai: [user([{ type: "image_url", image_url: { url: IMAGE.url } }]), assistant("a"), user("b")] },
  })),
  {
    title: "a failed turn's long texts lose their middle, except for its system message",
    turns: [
      ended(
        "failed",
        [text(LONG), { type: "data", name: "d", data: LONG }],
        [call("c"), result("c", LONG)],
        [{ role: "system", parts: [text(LONG)] }],
      ),
      turn(LONG),
    ],
    lists: {
      openai: [
        ...[{ role: "system", content: LONG }, user(`${CUT}\n\n${CUT}`), calling("c"), tool("c", CUT)],
        ...[assistant("[No answer]"), user(LONG)],
      ],
    },
  },
  {
    title: "Anthropic gets a note for an image above its limit",
    turns: [turn([file("image/png", PNG.padEnd((5 * 1024 * 1024 * 3) / 4 + 1, "\0"))])],
    lists: { anthropic: [user("[File (image/png), not shown]")] },
  },
];
