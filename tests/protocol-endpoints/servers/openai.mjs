// A stand-in for a model server, which does what the user's last message names.

import { recording, sse } from "../lib/http.mjs";

const HEAD = { id: "chatcmpl-1", object: "chat.completion.chunk", created: 1, model: "small" };
export const delta = (fields, reason = null) => ({
  ...HEAD,
  choices: [{ index: 0, delta: fields, finish_reason: reason }],
});
const call = (index, fields, more) => delta({ tool_calls: [{ index, function: fields, ...more }] });

export function openAiServer(open) {
  return recording(open, (response, { body }) => {
    const starts = [0, 1].map((index) =>
      call(index, { name: "locate", arguments: '{"z":' }, { id: `call_${index}`, type: "function" }),
    );
    const calls = [...starts, call(0, { arguments: "0}" }), call(1, { arguments: "1}" }), delta({}, "tool_calls")];
    const text = [
      delta({ reasoning_content: "Hm." }),
      delta({ content: "It is " }),
      delta({ content: "done." }),
      delta({}, body.max_tokens ? "length" : "stop"),
    ];
    const usage = {
      ...HEAD,
      choices: [],
      usage: { prompt_tokens: body.messages.length, completion_tokens: 2, total_tokens: 9 },
    };
    response.end(
      sse(delta({ role: "assistant" }), ...(body.messages.at(-1).content === "locate" ? calls : text), usage, "[DONE]"),
    );
  });
}
