// Copies a handler's console output to the log of its task. The console still prints the output.
//
// The application may have wrapped the console or the output streams in order to redact secrets. The task's log
// therefore gets the text that reaches the streams, and not the arguments of the console's method.

import { format, stripVTControlCharacters } from "node:util";
import { currentContext, logToTask } from "./attempt.js";

const LEVELS = { debug: "debug", log: "info", info: "info", warn: "warning", error: "error" } as const;

type Print = (...values: unknown[]) => void;

let isCapturing = false;
/** The text that has reached the streams during the current call to the console. */
let printed: string[] | undefined;

export function captureConsole(): void {
  if (isCapturing) return;
  isCapturing = true;
  watchStream(process.stdout);
  watchStream(process.stderr);

  for (const [method, level] of Object.entries(LEVELS) as [keyof typeof LEVELS, string][]) {
    const print = console[method].bind(console) as Print;
    const bypassesStreams = isBuiltIntoBun(Reflect.get(console, method));
    console[method] = (...values: unknown[]): void => {
      // A wrapper of one method may call another method. The outer call then gets the output.
      if (printed || !currentContext.getStore()) return print(...values);

      const output = outputOf(() => print(...values));
      if (bypassesStreams) logToTask(level, () => format(...values));
      else if (output) logToTask(level, () => textToStore(output, values));
    };
  }
}

/** Bun's own console writes directly to the file descriptors. Unlike a bound wrapper, its methods keep their names. */
const isBuiltIntoBun = (print: Print): boolean =>
  "bun" in process.versions && print.name in LEVELS && String(print).includes("[native code]");

function watchStream(stream: NodeJS.WriteStream): void {
  // If the application has already replaced `write`, only the stream's lower layer sees the redacted text.
  const method = Object.hasOwn(stream, "write") ? "_write" : "write";
  const write = stream[method].bind(stream) as (...values: unknown[]) => boolean;
  stream[method] = (chunk: unknown, ...rest: unknown[]): boolean => {
    printed?.push(chunk instanceof Uint8Array ? Buffer.from(chunk).toString() : String(chunk));
    return write(chunk, ...rest);
  };
}

function outputOf(print: () => void): string {
  const chunks: string[] = [];
  printed = chunks;
  try {
    print();
  } finally {
    printed = undefined;
  }
  return chunks.join("");
}

/** If a wrapper has only added something, such as the time, the bare message is enough. */
function textToStore(output: string, values: unknown[]): string {
  const plainOutput = stripVTControlCharacters(output);
  const message = format(...values);
  return output.includes(message) || plainOutput.includes(message) ? message : plainOutput.trimEnd();
}
