// The agent as a worker, in which each request to the model and each call of a tool is a step.

import { Worker } from "muster-agents";
import { run } from "muster-agents/ai-sdk";
import { agent } from "./agent.ts";

export const worker = new Worker().task("support", (task) => run(task, agent));

// A test imports this file, and serves the worker by itself.
if (import.meta.main) await worker.run();
