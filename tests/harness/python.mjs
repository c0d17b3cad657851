// Runs a client that is written in Python, in one of the environments that scripts/test makes.

import { spawn } from "node:child_process";
import path from "node:path";
import { fileURLToPath } from "node:url";
import { PATIENCE_MS } from "./server.mjs";

const here = path.dirname(fileURLToPath(import.meta.url));
const environments = process.env.TEST_PYTHON_CLIENTS ?? path.resolve(here, "../../target/python-clients");

export const interpreter = (environment) => path.join(environments, environment, "bin/python");

/**
 * Runs a script of `tests/harness/python` with these arguments to its end, and gives { code, out, err }.
 * `environment` is "current", or "mcp-1" for the first major version of MCP's client, or "realtime".
 */
export async function python(script, args = [], { environment = "current", env = {}, ms = PATIENCE_MS } = {}) {
  const client = startPython(script, args, { environment, env });
  const timer = setTimeout(() => client.kill("SIGKILL"), ms);
  let out = "";
  let err = "";
  client.stdout.on("data", (data) => (out += data));
  client.stderr.on("data", (data) => (err += data));
  try {
    const code = await new Promise((resolve, reject) => {
      client.on("error", reject);
      client.on("close", (status) => resolve(status));
    });
    return { code, out, err };
  } finally {
    clearTimeout(timer);
  }
}

/** The same, as a process that the caller talks to and ends. */
export function startPython(script, args = [], { environment = "current", env = {} } = {}) {
  return spawn(interpreter(environment), [path.resolve(here, "python", script), ...args], {
    env: { PATH: process.env.PATH, PYTHONUNBUFFERED: "1", ...env },
    stdio: ["pipe", "pipe", "pipe"],
  });
}
