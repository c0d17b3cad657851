// A worker's options, with their defaults from the environment.

import { hostname } from "node:os";
import type { ConnectionOptions } from "../../client/http/api.js";
import { InvalidRequest } from "../../client/errors.js";
import { setting } from "../../client/http/settings.js";
import { TIMER_MS_MAX } from "../operations/race-waits.js";

const DRAIN_MS = 25_000;

/** The options of a `Worker`. */
export interface WorkerOptions extends ConnectionOptions {
  /**
   * How long the worker waits for running steps during shutdown. After this time, it returns the remaining tasks to the
   * queue. The default is 25 seconds. `MUSTER_DRAIN_SECONDS` overrides this option.
   */
  drainTimeoutMs?: number;
  /**
   * The Ed25519 seed for signing offers, encoded as base64 or hex. The default is
   * `MUSTER_SIGNING_KEY`.
   */
  signingKey?: string | undefined;
  /**
   * The name of the worker. Muster records this name with each attempt that the worker runs. If a handler has the
   * `sticky` option, Muster also uses the name to send a task back to the same worker. The default name comes from
   * `MUSTER_WORKER_NAME`. If that variable is not set, the name is `host:pid`.
   */
  name?: string | undefined;
  /**
   * The port for the health probes `GET /ready` and `GET /live`. The default is `MUSTER_PROBE_PORT`. The probes respond
   * even while the event loop is blocked. The worker listens on all interfaces unless you set `MUSTER_PROBE_HOST`.
   */
  probePort?: number | undefined;
  /**
   * If a replay does not match its task's records, Muster holds the task until a worker with matching code claims it.
   * With this option, the task fails instead, which suits tests.
   */
  strict?: boolean | undefined;
}

export interface ProbeAddress {
  port: number;
  host: string | undefined;
}

export interface WorkerSettings {
  name: string;
  drainMs: number;
  probe: ProbeAddress | undefined;
}

const invalid = (message: string): Error => new InvalidRequest(message, "invalid_setting");

export function workerName(options: WorkerOptions): string {
  const name = options.name || setting(["MUSTER_WORKER_NAME"]) || `${hostname().slice(0, 180)}:${process.pid}`;
  if (/^\P{Cc}{1,200}$/u.test(name)) return name;
  throw invalid("The worker's name (MUSTER_WORKER_NAME) must have at most 200 characters, and no control characters.");
}

function drainTimeout({ drainTimeoutMs }: WorkerOptions): number {
  const seconds = setting(["MUSTER_DRAIN_SECONDS"]);
  if (seconds && !(Number(seconds) >= 0)) throw invalid("MUSTER_DRAIN_SECONDS must be a number that is 0 or more.");
  if (Number.isNaN(Number(drainTimeoutMs ?? 0))) throw invalid("`drainTimeoutMs` must be a number of milliseconds.");
  return Math.min(seconds ? Number(seconds) * 1_000 : (drainTimeoutMs ?? DRAIN_MS), TIMER_MS_MAX);
}

function probeAddress({ probePort }: WorkerOptions): ProbeAddress | undefined {
  const portSetting = probePort ?? setting(["MUSTER_PROBE_PORT"]);
  if (portSetting === undefined) return undefined;
  const port = Number(portSetting);
  if (Number.isInteger(port) && port >= 1 && port <= 65_535) return { port, host: setting(["MUSTER_PROBE_HOST"]) };
  throw invalid("The health probe's port (MUSTER_PROBE_PORT) must be an integer from 1 to 65535.");
}

export function settingsOf(options: WorkerOptions): WorkerSettings {
  return { name: workerName(options), drainMs: drainTimeout(options), probe: probeAddress(options) };
}
