// A stand-in for a server of the Responses API. It calls the tool `locate` at the message "locate", and else answers.

import { recording, sse } from "../lib/http.mjs";

export const REASONING = { type: "reasoning", id: "rs_1", summary: [], encrypted_content: "sealed" };
const CALL = { type: "function_call", id: "fc_1", call_id: "call_1", name: "locate", arguments: "{}" };

export function responsesServer(open, { reasons = true } = {}) {
  return recording(open, (response, { body: { input, include } }) => {
    if (include && !reasons) {
      const error = { message: "Encrypted content is not supported with this model.", param: "include" };
      response.writeHead(400, { "content-type": "application/json" }).end(JSON.stringify({ error }));
      return;
    }
    const text = `It is ${input.at(-1).output ?? "done"}.`;
    const message = { type: "message", id: "msg_1", role: "assistant", content: [{ type: "output_text", text }] };
    const output = input.at(-1).content === "locate" ? [REASONING, CALL] : [message];
    const words = output.includes(message) ? text.split(/(?= )/) : [];
    response.end(
      sse(
        { type: "response.created", response: { status: "in_progress", output: [] } },
        ...words.map((delta) => ({ type: "response.output_text.delta", item_id: message.id, delta })),
        ...output.map((item) => ({ type: "response.output_item.done", item })),
        {
          type: "response.completed",
          response: { status: "completed", output, usage: { input_tokens: 5, output_tokens: 2, total_tokens: 7 } },
        },
      ),
    );
  });
}
