// The settings of `streamText`. They know nothing of Muster.

import { stepCountIs, tool } from "ai";
import { z } from "zod";
import { fakeModel } from "./fake-model.ts";

const refund = tool({
  description: "Pays money back to the customer.",
  inputSchema: z.object({ eur: z.number() }),
  needsApproval: true,
  execute: ({ eur }): string => {
    console.log(`Refunded ${eur} EUR.`);
    return "paid";
  },
});

export const agent = { model: process.env.MODEL ?? fakeModel, tools: { refund }, stopWhen: stepCountIs(5) };
