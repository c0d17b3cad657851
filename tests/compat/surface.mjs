// What programs are written against: routes, events, errors, settings, commands, metrics, tools and the libraries'
// exports.

import { muster } from "../harness/cli.mjs";
import { Session } from "../harness/mcp.mjs";
import { exportsOf } from "./exports/index.mjs";
import { missedNow, places, refusedNow } from "./schemas.mjs";
import { UNLISTED } from "./story/parties.mjs";

/** The surface of a running node, its binary and its libraries, as files of text by name. What was never counted shows no figures yet. */
export async function surface(server, libraries) {
  const served = async (name) => (await server.request("GET", `/api/v1/${name}`)).text;
  // A session puts its agent online, which must not show in the answers that are recorded.
  const agent = await server.agent({ owner: await server.user(), ...UNLISTED });
  const session = await Session.open(server, agent);
  const { tools } = (await session.request("tools/list", {})).message.result;
  return {
    "openapi.json": await served("openapi.json"),
    "asyncapi.json": await served("asyncapi.json"),
    "errors.json": await served("errors.json"),
    "config.toml": (await muster(["config"])).stdout,
    "cli.txt": await help(),
    "metrics.txt": (await server.request("GET", "/metrics")).text,
    "tools.json": `${JSON.stringify(tools, null, 1)}\n`,
    ...exportsOf(libraries),
  };
}

/** What every command says of itself. */
async function help() {
  const texts = [];
  const pending = [[]];
  while (pending.length > 0) {
    const command = pending.shift();
    const { stdout } = await muster([...command, "--help"]);
    texts.push(command.length > 0 ? `== ${command.join(" ")}\n${stdout}` : stdout);
    // The top level lists its commands under several headings.
    const listed = stdout.match(/^(?!Options|Arguments)[A-Z][\w ]*:\n(?: {2}.*\n)+/gm)?.join("") ?? "";
    for (const [, name] of listed.matchAll(/^ {2}(\S+)/gm)) if (name !== "help") pending.push([...command, name]);
  }
  return texts.join("");
}

const under = (what, wrong) => wrong.map((one) => `${what} ${one}`);

/** What the document of REST had and has no more. */
function lostOfRest(then, now) {
  const schema = (holder) => holder?.content?.["application/json"]?.schema;
  return Object.entries(then.paths).flatMap(([path, item]) =>
    Object.entries(item).flatMap(([method, was]) => {
      const name = `${method.toUpperCase()} ${path}`;
      const is = now.paths[path]?.[method];
      if (!is) return [`${name} is gone`];
      const wrong = refusedNow(places(then, schema(was.requestBody)), places(now, schema(is.requestBody)));
      for (const { name: parameter } of was.parameters ?? []) {
        const same = (one) => one.name.toLowerCase() === parameter.toLowerCase();
        if (!(is.parameters ?? []).some(same)) wrong.push(`takes no ${parameter} any more`);
      }
      for (const { name: parameter, required } of is.parameters ?? []) {
        const same = (one) => one.name.toLowerCase() === parameter.toLowerCase();
        if (required && !(was.parameters ?? []).some(same)) wrong.push(`needs ${parameter} now`);
      }
      for (const [status, answer] of Object.entries(was.responses)) {
        if (Number(status) >= 300) continue;
        if (!is.responses[status]) wrong.push(`answers ${status} no more`);
        else wrong.push(...missedNow(places(then, schema(answer)), places(now, schema(is.responses[status]))));
      }
      return under(name, wrong);
    }),
  );
}

/** What the document of topics had and has no more. */
function lostOfTopics(then, now) {
  return Object.entries(then.channels).flatMap(([name, was]) => {
    const is = now.channels[name];
    if (!is) return [`topic ${was.address} is gone`];
    const wrong = refusedNow(places(then, was["x-join"]), places(now, is["x-join"]));
    for (const [key, message] of Object.entries(was.messages)) {
      const today = is.messages[key];
      if (!today) {
        wrong.push(`${key} is gone`);
        continue;
      }
      const compare = key.startsWith("receive.") ? refusedNow : missedNow;
      wrong.push(...under(key, compare(places(then, message.payload), places(now, today.payload))));
      wrong.push(
        ...under(`${key}: the reply`, missedNow(places(then, message["x-reply"]), places(now, today["x-reply"]))),
      );
    }
    return under(was.address, wrong);
  });
}

function lostOfErrors(then, now) {
  return then.flatMap((was) => {
    const is = now.find(({ reason }) => reason === was.reason);
    if (!is) return [`error ${was.reason} is gone`];
    const changed = ["rest_code", "http_status", "retryable"].filter((field) => is[field] !== was[field]);
    return changed.map((field) => `error ${was.reason}: ${field} was ${was[field]}, and is ${is[field]}`);
  });
}

/** Every setting by its whole name, with its value as it stands in TOML. */
export function settings(toml) {
  const found = new Map();
  let section = "";
  const onOneLine = (_, items) => `= [${items.trim().replace(/,$/, "").replaceAll(/\s+/g, " ")}]`;
  for (const line of toml.replaceAll(/= \[\n([^\]]*)\]/g, onOneLine).split("\n")) {
    section = line.match(/^\[(.+)\]$/)?.[1] ?? section;
    const [, name, value] = line.match(/^(\w+) *= *(.*)$/) ?? [];
    if (name) found.set(`${section}.${name}`, value);
  }
  return found;
}

/** Commands: { options, needed, variables } by their words. `needed`: what stands outside of brackets in their usage. */
function commands(text) {
  const blocks = text
    .split(/^== /m)
    .map((block, n) => (n === 0 ? ["", block] : [block.slice(0, block.indexOf("\n")), block]));
  return new Map(
    blocks.map(([name, block]) => {
      const usage =
        block
          .match(/^Usage: \S+ ?(.*)$/m)?.[1]
          .slice(name.length)
          .replaceAll(/\[[^\]]*\]/g, "") ?? "";
      const options = [...block.matchAll(/^ +(?:-\w, )?(--[\w-]+)/gm)].map(([, option]) => option);
      return [
        name,
        {
          options,
          needed: usage.match(/--[\w-]+|<[^>]+>/g) ?? [],
          variables: [...block.matchAll(/\[env: (\w+)=/g)].map(([, variable]) => variable),
        },
      ];
    }),
  );
}

function lostOfCommands(then, now) {
  const [before, today] = [commands(then), commands(now)];
  return [...before].flatMap(([name, was]) => {
    const is = today.get(name);
    if (!is) return [`command ${name} is gone`];
    const gone = ["options", "variables"].flatMap((kind) =>
      was[kind].filter((one) => !is[kind].includes(one)).map((one) => `takes no ${one} any more`),
    );
    const more = is.needed.filter((one) => !was.needed.includes(one)).map((one) => `needs ${one} now`);
    return under(`command ${name}`, [...gone, ...more]);
  });
}

/** Metrics: { type, labels } by name. */
function metrics(text) {
  const found = new Map(
    [...text.matchAll(/^# TYPE (\S+) (\S+)$/gm)].map(([, name, type]) => [name, { type, labels: new Set() }]),
  );
  for (const [, sample, labels] of text.matchAll(/^([a-z_]+)\{(.*)\} /gm)) {
    const name = [sample, sample.replace(/_(total|bucket|count|sum|info)$/, "")].find((one) => found.has(one));
    for (const [, label] of labels.matchAll(/(\w+)="/g)) if (name && label !== "le") found.get(name).labels.add(label);
  }
  return found;
}

function lostOfMetrics(then, now) {
  const today = metrics(now);
  return [...metrics(then)].flatMap(([name, was]) => {
    const is = today.get(name);
    if (!is) return [`metric ${name} is gone`];
    if (is.type !== was.type) return [`metric ${name} was a ${was.type}, and is a ${is.type}`];
    // What was never counted shows no labels.
    const gone = is.labels.size === 0 ? [] : [...was.labels].filter((label) => !is.labels.has(label));
    return gone.map((label) => `metric ${name} has no ${label} any more`);
  });
}

/** The metrics that had labels and show none now, so that `lost` cannot compare those. */
export function uncounted(then, now) {
  const today = metrics(now["metrics.txt"]);
  return [...metrics(then["metrics.txt"])]
    .filter(([name, was]) => was.labels.size > 0 && today.get(name)?.labels.size === 0)
    .map(([name]) => `metric ${name} was never counted`);
}

function lostOfTools(then, now) {
  return then.flatMap((was) => {
    const is = now.find(({ name }) => name === was.name);
    if (!is) return [`tool ${was.name} is gone`];
    return under(
      `tool ${was.name}`,
      refusedNow(places(was.inputSchema, was.inputSchema), places(is.inputSchema, is.inputSchema)),
    );
  });
}

function lostOfSettings(then, now) {
  const today = settings(now);
  return [...settings(then).keys()].filter((name) => !today.has(name)).map((name) => `setting ${name} is gone`);
}

const lostOfLibrary = (library) => (then, now) => {
  const today = new Set(now.split("\n"));
  return then
    .split("\n")
    .filter((name) => !today.has(name))
    .map((name) => `${library} has no ${name} any more`);
};

const json = (compare) => (then, now) => compare(JSON.parse(then), JSON.parse(now));
const KINDS = {
  "openapi.json": json(lostOfRest),
  "asyncapi.json": json(lostOfTopics),
  "errors.json": json(lostOfErrors),
  "config.toml": lostOfSettings,
  "cli.txt": lostOfCommands,
  "metrics.txt": lostOfMetrics,
  "tools.json": json(lostOfTools),
  "python.txt": lostOfLibrary("the Python library"),
  "typescript.txt": lostOfLibrary("the TypeScript library"),
  "rust.txt": lostOfLibrary("the Rust library"),
};

/** All that programs written against `then` miss in `now`, a line each. */
export const lost = (then, now) => Object.entries(then).flatMap(([file, text]) => KINDS[file](text, now[file]));

/** Compares what `lost` has found with the patterns of breaks.mjs. Returns the findings and patterns that have no match. */
export function matchBreaks(findings, patterns) {
  function matches(pattern, finding) {
    const escaped = pattern.replaceAll(/[\\^$.+?()[\]{}|]/g, "\\$&");
    return new RegExp(`^${escaped.replaceAll("*", ".*")}$`).test(finding);
  }
  return {
    unlisted: findings.filter((finding) => !patterns.some((pattern) => matches(pattern, finding))),
    stale: patterns.filter((pattern) => !findings.some((finding) => matches(pattern, finding))),
  };
}
