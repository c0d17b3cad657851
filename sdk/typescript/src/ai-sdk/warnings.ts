// The warnings that only this adapter gives. A message must be the same in every replay.

import type { Warning } from "../worker/attempt/warnings.js";

export const costUnknown = (model: string): Warning => ({
  code: "usage_missing",
  message: `The \`cost\` function returned nothing for the model '${model}', so that cost does not count towards any budget.`,
  remedy: "Return a cost for every model. If the model is free, or you report its cost with `use`, return 0.",
});

export const TOKEN_LIMIT_REACHED: Warning = {
  code: "answer_truncated",
  message: "A model reached its token limit, so its response is incomplete.",
  remedy: "Raise the token limit, or shorten the history.",
};

export const RESPONSE_FILTERED: Warning = {
  code: "answer_truncated",
  message: "The provider's content filter stopped a model's response, so the response is incomplete.",
  remedy: "Check the task's result before you use it.",
};
