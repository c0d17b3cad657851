// Runs the command of MCP's conformance suite for each line of input, which has its arguments.
// One process for all scenarios, since the suite's dependencies take longer to load than a scenario to run.

import { createInterface } from "node:readline";

const COMMAND = import.meta.resolve("@modelcontextprotocol/conformance/dist/index.js");

let runs = 0;
process.exit = (code) => console.log(`The command has ended with ${code}`);
for await (const line of createInterface(process.stdin)) {
  process.argv.splice(2, Infinity, ...line.split(" "));
  await import(`${COMMAND}?${(runs += 1)}`);
}
