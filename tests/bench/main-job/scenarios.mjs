// What callers do with a system, and the figures that come of it.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import http from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { nowMs } from "./model.mjs";

const agent = new http.Agent({ keepAlive: true });
export const together = (count, act) => Promise.all(Array.from({ length: count }, (_, index) => act(index)));

export const quantile = (values, share) => values.toSorted((a, b) => a - b)[Math.floor((values.length - 1) * share)];

export function request({ port, key }, path, body, onText, method = body ? "POST" : "GET") {
  const headers = {
    authorization: `Bearer ${key}`,
    "content-type": "application/json",
    accept: body ? "application/json" : "text/event-stream",
  };
  return new Promise((resolve, reject) => {
    const sent = http.request({ host: "127.0.0.1", port, path, agent, headers, method }, (response) => {
      if (response.statusCode >= 300) reject(new Error(`${path}: ${response.statusCode}`));
      response.setEncoding("utf8").on("data", onText).on("end", resolve).on("error", reject);
    });
    sent.on("error", reject).end(body && JSON.stringify(body));
  });
}

/** The body of a task or a turn. It has a random key, as every library gives it. */
export const submission = (fields) => ({ capability: "chat", key: randomUUID(), ...fields });

/** Submits a task, or a turn if a conversation is named, and reads its stream to the end. */
export async function chat(system, input, conversation) {
  const beganMs = nowMs();
  let created = "";
  const [path, body] = conversation
    ? [`/conversations/${conversation}/turns`, { message: "Hello", options: input }]
    : ["/tasks", { input }];
  await request(system, `/api/v1${path}`, submission({ ...body, ...system.terms?.() }), (text) => (created += text));
  const lagsMs = [];
  let firstTokenMs;
  let unfinished = "";
  await request(system, `/api/v1/tasks/${JSON.parse(created).data.id}/stream`, undefined, (text) => {
    const events = (unfinished + text).split("\n\n");
    unfinished = events.pop();
    for (const token of events.map((event) => /"content":"([\d.]+)"/.exec(event)).filter(Boolean)) {
      firstTokenMs ??= nowMs() - beganMs;
      lagsMs.push(nowMs() - token[1]);
    }
  });
  assert.equal(lagsMs.length, input.tokens, "every token arrives once");
  return { firstTokenMs, lagsMs };
}

export function warmUp(system) {
  return together(32, async () => {
    for (let count = 0; count < 10; count += 1) await chat(system, { tokens: 5 });
  });
}

/** One task at a time. */
export async function firstToken(system) {
  const times = [];
  while (times.length < 150) {
    times.push((await chat(system, { tokens: 1 })).firstTokenMs);
    await sleep(10);
  }
  return { firstTokenMs: quantile(times, 0.5) };
}

/** 64 tasks of one token in flight, for four seconds. With `prefix` they are turns, each caller in its own conversation. */
export async function taskRate(system, prefix) {
  const cpuBeforeMs = system.cpuMs();
  const beganMs = nowMs();
  let tasks = 0;
  await together(64, async (index) => {
    while (nowMs() - beganMs < 4_000) {
      await chat(system, { tokens: 1 }, prefix && `${prefix}-${index}`);
      tasks += 1;
    }
  });
  return { tasksPerSecond: (tasks * 1_000) / (nowMs() - beganMs), taskCpuMs: (system.cpuMs() - cpuBeforeMs) / tasks };
}

/** 200 chats at 50 tokens a second, for five seconds. */
export async function chats(system) {
  await system.makeRoom(200);
  const cpuBeforeMs = system.cpuMs();
  // Started out of step, as people would.
  const all = await together(200, (index) => sleep(index * 2.1).then(() => chat(system, { tokens: 250, gapMs: 20 })));
  const lagsMs = all.flatMap((one) => one.lagsMs);
  const tokenCpuUs = ((system.cpuMs() - cpuBeforeMs) * 1_000) / lagsMs.length;
  return { lagMs: quantile(lagsMs, 0.5), slowLagMs: quantile(lagsMs, 0.99), tokenCpuUs };
}

export async function wholeJob(system) {
  return { ...(await firstToken(system)), ...(await taskRate(system)), ...(await chats(system)) };
}

/** Each figure's median over the rounds that have it. */
export function medians(rounds, digits) {
  const median = (name) =>
    Number(
      quantile(
        rounds.flatMap((figures) => figures[name] ?? []),
        0.5,
      ).toFixed(digits),
    );
  return Object.fromEntries(rounds.flatMap(Object.keys).map((name) => [name, median(name)]));
}
