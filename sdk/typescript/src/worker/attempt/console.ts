// Copies a handler's console output to the log of its task. The console still prints the output.

import { format } from "node:util";
import { logToTask } from "./attempt.js";

const LEVELS = { debug: "debug", log: "info", info: "info", warn: "warning", error: "error" } as const;

let isCapturing = false;

export function captureConsole(): void {
  if (isCapturing) return;
  isCapturing = true;
  for (const [method, level] of Object.entries(LEVELS) as [keyof typeof LEVELS, string][]) {
    const print = console[method].bind(console);
    console[method] = (...values: unknown[]): void => {
      logToTask(level, () => format(...values));
      print(...values);
    };
  }
}
