// Stands in for a model that has a prompt for each role.

import { setTimeout as sleep } from "node:timers/promises";

const ANSWERS = {
  planner: (topic) => ["history", "costs", "risks"].map((aspect) => `the ${aspect} of ${topic}`).join("\n"),
  researcher: (question) => `Notes on ${question}.`,
  writer: (findings) => `Report: ${findings.replaceAll("\n", " ")}`,
  reviewer: (draft) => `Reviewed ${draft.split(" ").length} words.`,
};

export async function* model(role, text) {
  for (const token of ANSWERS[role](text).split(/(?<= )/)) yield sleep(30, token);
}
