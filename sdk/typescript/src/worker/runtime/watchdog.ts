// While a handler blocks the main event loop, the worker cannot use its connections. The watchdog is a background
// thread that keeps working during that time. It renews the worker's claims (the right to run its tasks), fails the
// tasks whose handler has timed out, and answers the health probes. If the block lasts, the thread also returns the
// tasks whose handler has not begun, so that another worker can run them without using up a try.

import { once } from "node:events";
import { Worker as Thread } from "node:worker_threads";
import type { Api } from "../../client/http/api.js";
import { MusterError } from "../../client/errors.js";
import { SILENCE_MS } from "./channel.js";
import type { ProbeAddress } from "./settings.js";

const CHECK_MS = 1_500;
/**
 * The health probes fail after this many checks without a message from the main thread. By then, the server has closed
 * the worker's silent sockets and assigns it no more tasks.
 */
const SILENT_CHECKS_MAX = 5;

/**
 * The source code of the watchdog thread. It is a string, because a bundler would not include a separate file. If the
 * library has been bundled, the thread cannot import the module that supports proxies, and falls back to Node's own
 * `fetch`.
 *
 * The thread treats every message from the main thread as proof that the main event loop is still running.
 */
const PROGRAM = `import("node:worker_threads").then(async ({ parentPort, receiveMessageOnPort, workerData }) => {
  let { url, headers, file, probe, readiness, releaseCount } = workerData;
  const findRoute = async () => (await import(new URL("../../client/http/network.js", file))).routeTo(url);
  const send = (await findRoute().catch(() => {}))?.fetch ?? fetch;
  const claims = new Map();
  const begunClaims = new Set();
  const connections = new Map();
  let checks = 0;

  function onMessage({ add, begin, remove, consumer, connection, renewed = headers, timeoutMs = Infinity, error }) {
    headers = renewed;
    checks = 0;
    if (add) claims.set(add, { timesOutAt: performance.now() + timeoutMs, error });
    if (begin) begunClaims.add(begin);
    if (connection) connections.set(consumer, connection);
    else connections.delete(consumer);
    claims.delete(remove);
    begunClaims.delete(remove);
  }
  parentPort.on("message", onMessage);

  async function request(method, path, body) {
    const sending = { method, headers, body: JSON.stringify(body), signal: AbortSignal.timeout(5000) };
    const response = await send(url + "/api/v1/" + path, sending);
    await response.text();
    return response.status;
  }

  function releaseUnbegun() {
    // The main thread posts "begin" and then reads the count. This thread does the opposite, so one sees the other.
    Atomics.add(releaseCount, 0, 1);
    for (let next; (next = receiveMessageOnPort(parentPort)); ) onMessage(next.message);
    const holding = [...begunClaims].map((claim) => JSON.parse(claim));
    for (const connection of connections.values()) {
      request("POST", "unbegun-work", { connection, holding }).catch(() => {});
    }
  }

  async function renewOrFail(claim, { timesOutAt, error }) {
    const body = JSON.parse(claim);
    if (performance.now() < timesOutAt) return request("POST", "tasks/" + body.task_id + "/renew", body);
    const status = await request("PUT", "tasks/" + body.task_id + "/fail", { ...body, error, retry: true });
    if (status < 500 && status !== 429) claims.delete(claim);
  }

  setInterval(() => {
    checks += 1;
    if (checks > ${SILENT_CHECKS_MAX} && connections.size > 0) releaseUnbegun();
    if (checks > 1) for (const entry of claims) renewOrFail(...entry).catch(() => {});
  }, ${CHECK_MS});

  function answerTo(path) {
    if (path !== "/live" && path !== "/ready") return [404, "The probes are at /ready and /live."];
    if (checks > ${SILENT_CHECKS_MAX}) return [503, "The event loop is blocked."];
    if (path === "/ready" && !Atomics.load(readiness, 0)) return [503, "The worker is disconnected or draining."];
    return [200, "OK"];
  }

  if (!probe) return;
  const server = (await import("node:http")).createServer((request, response) => {
    const [status, text] = answerTo(request.url.split("?")[0]);
    response.writeHead(status, { "content-type": "text/plain", connection: "close" }).end(text);
  });
  server.maxConnections = 100;
  server.setTimeout(5000);
  server.on("error", ({ message }) => parentPort.postMessage(message));
  server.listen(probe, () => parentPort.postMessage(""));
})`;

export class Watchdog {
  readonly #thread: Thread;
  readonly #timer: NodeJS.Timeout;
  /**
   * Whether the worker is ready. The value is in memory that is shared with the thread, so the readiness probe sees a
   * change at once.
   */
  readonly #readiness = new Int32Array(new SharedArrayBuffer(4));
  readonly #releaseCount = new Int32Array(new SharedArrayBuffer(4));
  #lastHeartbeatAt = performance.now();
  #previousHeartbeatAt = this.#lastHeartbeatAt;

  /** Resolves once the probes are being served. */
  static async start(api: Api, probe: ProbeAddress | undefined): Promise<Watchdog> {
    const watchdog = new Watchdog(api, probe);
    if (!probe) return watchdog;
    const [problem] = (await once(watchdog.#thread, "message").catch((error) => [String(error)])) as [string];
    if (!problem) return watchdog;
    await watchdog.close();
    const advice = "set probePort or MUSTER_PROBE_PORT to a free port";
    throw new MusterError(
      `The health probe cannot listen on port ${probe.port} (${problem}): ${advice}.`,
      "invalid_setting",
    );
  }

  private constructor(api: Api, probe: ProbeAddress | undefined) {
    const sharedMemory = { readiness: this.#readiness, releaseCount: this.#releaseCount };
    const workerData = { url: api.url, headers: api.headers, file: import.meta.url, probe, ...sharedMemory };
    this.#thread = new Thread(PROGRAM, { eval: true, workerData, execArgv: [] });
    this.#timer = setInterval(() => {
      this.#previousHeartbeatAt = this.#lastHeartbeatAt;
      this.#lastHeartbeatAt = performance.now();
      this.renewKey(api);
    }, CHECK_MS / 2);

    this.#thread.on("error", (error) =>
      console.warn(
        "the worker's watchdog thread failed. If a handler now blocks the event loop, Muster may assume that the " +
          "worker has died. The thread's error was:",
        error,
      ),
    );
  }

  /**
   * Whether the event loop has just been blocked for so long that the messages waiting on the sockets may be outdated.
   */
  get wasBlocked(): boolean {
    return performance.now() - this.#previousHeartbeatAt > SILENCE_MS;
  }

  /** How often the thread has returned the tasks whose handler had not begun. */
  get releaseCount(): number {
    return Atomics.load(this.#releaseCount, 0);
  }

  /** Tells the thread the server's name for a consumer's current connection. */
  setConnection(consumer: string, connection: string | undefined): void {
    this.#thread.postMessage({ consumer, connection });
  }

  /** Tells the thread that the claim's handler begins, so that the thread does not return the task. */
  begin(claim: object): void {
    this.#thread.postMessage({ begin: JSON.stringify(claim) });
  }

  renewKey({ headers }: Api): void {
    this.#thread.postMessage({ renewed: headers });
  }

  setReady(isReady: boolean): void {
    Atomics.store(this.#readiness, 0, Number(isReady));
  }

  /** Keeps the claim alive during a blocked event loop, until the returned function is called. */
  watch(claim: object): () => void {
    const body = JSON.stringify(claim);
    this.#thread.postMessage({ add: body });
    return () => this.#thread.postMessage({ remove: body });
  }

  /**
   * Tells the thread about the handler's timeout. If the main event loop is blocked when `timeoutMs` has passed, the
   * thread fails the task itself.
   */
  startTimeout(claim: object, timeoutMs: number): void {
    const message = `the handler took longer than ${timeoutMs} ms, and the worker's event loop is blocked`;
    this.#thread.postMessage({ add: JSON.stringify(claim), timeoutMs, error: { type: "TimedOut", message } });
  }

  async close(): Promise<void> {
    clearInterval(this.#timer);
    await this.#thread.terminate();
  }
}
