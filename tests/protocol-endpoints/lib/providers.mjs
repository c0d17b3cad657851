// The AI SDK's real provider classes, by the API that they call.

import { createAnthropic } from "@ai-sdk/anthropic";
import { createGoogleGenerativeAI } from "@ai-sdk/google";
import { createOpenAI } from "@ai-sdk/openai";

export const MODELS = {
  chat: (options) => createOpenAI(options).chat("mock"),
  responses: (options) => createOpenAI(options).responses("mock"),
  anthropic: (options) => createAnthropic(options)("mock"),
  gemini: (options) => createGoogleGenerativeAI(options)("mock"),
};
