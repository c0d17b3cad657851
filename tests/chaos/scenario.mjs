// The language of scenarios: a step a line, plain data, and the generator that writes such lines from a seed. Pure.
//
//   # a comment                        behind a step too
//   nodes 3   clients 60   rate 100    what the run has, each on a line of its own; a command line may say otherwise
//   deals 200 50 50                    messages, negotiations and transfers a second besides
//   with mail channels progress jobs   further loads, any of these (see load/extras.mjs)
//   transport redis   without redis    how nodes speak
//   kill n2                            SIGKILL; `any` instead of a name is one of those that run
//   restart n2                         a new process, after SIGTERM if the old one runs; `restart all`: all that are down
//   stop n2                            SIGTERM, and its orderly end
//   remove n2                          SIGKILL for good; a later `restart` starts a node of a new name in its place
//   pause n1 [15s]   resume n1         SIGSTOP and SIGCONT; with a time it is resumed after that
//   partition n1 n2 [10s]              nothing goes either way; also with redis, postgres
//   partition n1 -> n3 [10s]           nothing goes from n1 to n3
//   isolate n1 [10s]                   nothing goes to or from the other nodes
//   lose-links n1 [10s]                the same, and nothing goes to or from Redis
//   lose-database n1 [30s]             nothing goes to or from PostgreSQL
//   start-unlinked n1 15s              it is restarted, and has neither links nor Redis for so long
//   vanish 10s                         roaming clients have no network, and their nodes never see a close
//   flap n1 n2 200ms 10s               cut and whole by turns, for so long
//   slow n1 n2 64KiB/s [10s]           so much a second each way
//   lossy n1 n2 20% [10s]              so many packets get lost each way
//   heal   heal n1 n2                  all that lies between hosts is as it was; also resumes nodes (without names)
//   redis kill|start   postgres kill|start|restart   balancer kill|start
//   redis switchover                   a replica takes over, and open connections stay with the demoted primary
//   clock n2 +30s   clock n2 0         its clock shows so much more (or less) than before; as it was
//   tasks 100                          so many short tasks, each step of them at any node, with readers at any others
//   failover                           a standby that has confirmed every commit takes PostgreSQL's place
//   failover lossy 2s [n2]             the standby lacks the commits of so long; the node crashes with the primary
//   switchover                         the standby is restarted, and PostgreSQL hands over to it in good order
//   rolling-restart                    each node in turn: stopped, started, ready, before the next
//   wait 5s
//   expect ready within 60s            every node that runs is ready and sees the others
//   expect presence within 5s          every node shows who is online
//   expect streams exact [within 30s]  every reader has what is acknowledged
//   expect clients 95% within 10s      so many clients are back
//   expect members within 60s          no node lists a node that was removed
//   expect clocks within 10s           every node goes by the same time
//   expect memory below 400MiB         of each node, all through the run
//   expect silence below 5s            between two messages of a pair on one node
//   repeat 3 … end                     the lines between, so many times

/** A scenario that cannot be read: which line, and why. */
export class ScenarioError extends Error {
  constructor(line, reason) {
    super(`line ${line}: ${reason}`);
    this.line = line;
  }
}

/** Steps of a scenario, after repeats. */
const STEPS_MAX = 10_000;
/** Longest wait of one step, ms. */
const WAIT_MS_MAX = 3_600_000;
export const NODES_MAX = 9;
export const CLIENTS_MAX = 5_000;
export const RATE_MAX = 20_000;
/** Short tasks of one step. */
const TASKS_MAX = 10_000;

const UNITS = { ms: 1, s: 1_000, min: 60_000 };
const SIZES = { KiB: 1024, MiB: 1024 ** 2, GiB: 1024 ** 3 };
/** What `with` may name. */
export const EXTRAS = ["mail", "channels", "progress", "jobs"];
/** The load of a random scenario, which a debug build carries on two cores. */
export const LIGHT_LOAD = { clients: 24, rate: 24 };
const SERVICES = ["redis", "postgres", "balancer"];

class Words {
  constructor(line, text) {
    Object.assign(this, { line, words: text.split(/\s+/).filter(Boolean), at: 0 });
  }

  fail(reason) {
    throw new ScenarioError(this.line, reason);
  }

  get isDone() {
    return this.at === this.words.length;
  }

  peek() {
    return this.words[this.at];
  }

  next(what) {
    return this.isDone ? this.fail(`${what} is missing`) : this.words[this.at++];
  }

  word(...allowed) {
    const word = this.next(allowed.join(" or "));
    return allowed.includes(word)
      ? word
      : this.fail(`"${word}" where ${allowed.map((one) => `"${one}"`).join(" or ")} must be`);
  }

  #measure(what, units, most) {
    const text = this.next(what);
    const [, digits, unit] = /^(\d+(?:\.\d+)?)([A-Za-z%/]+)$/.exec(text) ?? [];
    const value = Math.round(Number(digits) * (units[unit] ?? NaN));
    if (!(value > 0)) this.fail(`"${text}" is no ${what}, which is a number with ${Object.keys(units).join(", ")}`);
    return value <= most ? value : this.fail(`"${text}" is more than there may be`);
  }

  time(what = "time") {
    return this.#measure(what, UNITS, WAIT_MS_MAX);
  }

  optionalTime() {
    return this.isDone ? null : this.time();
  }

  /** How far a clock is moved, ms; 0: it is as it was. */
  shift() {
    const [, sign, rest] = /^([+-]?)(.*)$/.exec(this.next("how far")) ?? [];
    if (sign === "" && rest === "0") return 0;
    if (sign === "") this.fail(`"${rest}" is no way to move a clock: +30s, -30s, or 0`);
    this.words[--this.at] = rest;
    return sign === "-" ? -this.time() : this.time();
  }

  size(what = "size") {
    return this.#measure(what, SIZES, 2 ** 40);
  }

  speed() {
    return this.#measure(
      "speed",
      Object.fromEntries(Object.entries(SIZES).map(([unit, size]) => [`${unit}/s`, size])),
      2 ** 40,
    );
  }

  percent() {
    return this.#measure("share", { "%": 1 }, 100);
  }

  count(what, least, most) {
    const text = this.next(what);
    const value = Number(text);
    return /^\d+$/.test(text) && value >= least && value <= most
      ? value
      : this.fail(`${what} is a whole number from ${least} to ${most}, not "${text}"`);
  }

  node() {
    const name = this.next("a node");
    return name === "any" || /^n[1-9]$/.test(name)
      ? name
      : this.fail(`"${name}" is no node: n1 to n${NODES_MAX}, or any`);
  }

  /** One end of a link. */
  host() {
    return ["redis", "postgres"].includes(this.peek()) ? this.next() : this.node();
  }

  pair() {
    const [from, to] = [this.host(), this.host()];
    if (from === to && from !== "any") this.fail(`${from} has no link to itself`);
    if (![from, to].some((end) => end.startsWith("n") || end === "any")) this.fail("one end of a link is a node");
    return { from, to };
  }

  end() {
    if (!this.isDone) this.fail(`"${this.peek()}" is too much`);
  }
}

const deals = (words) => {
  const [messages, negotiations, transfers] = ["messages", "negotiations", "transfers"].map((what) =>
    words.count(what, 1, RATE_MAX),
  );
  return { messages, negotiations, transfers };
};

function extras(words) {
  const names = [words.word(...EXTRAS)];
  while (!words.isDone) names.push(words.word(...EXTRAS));
  return names;
}

const HEADERS = {
  nodes: (words) => ({ nodes: words.count("nodes", 1, NODES_MAX) }),
  clients: (words) => ({ clients: words.count("clients", 1, CLIENTS_MAX) }),
  rate: (words) => ({ rate: words.count("rate", 1, RATE_MAX) }),
  deals: (words) => ({ deals: deals(words) }),
  with: (words) => ({ extras: extras(words) }),
  transport: (words) => ({ transport: words.word("auto", "redis") }),
  without: (words) => ({ redis: words.word("redis") !== "redis" }),
};

const EXPECTATIONS = {
  ready: (words) => ({ within: within(words) }),
  presence: (words) => ({ within: within(words) }),
  members: (words) => ({ within: within(words) }),
  clocks: (words) => ({ within: within(words) }),
  streams: (words) => {
    words.word("exact");
    return { within: words.isDone ? 30_000 : within(words) };
  },
  clients: (words) => ({ percent: words.percent(), within: within(words) }),
  memory: (words) => {
    words.word("below");
    return { bytes: words.size() };
  },
  silence: (words) => {
    words.word("below");
    return { below: words.time() };
  },
};

function within(words) {
  words.word("within");
  return words.time();
}

function failover(words) {
  if (words.isDone) return {};
  words.word("lossy");
  return { lostMs: words.time(), node: words.isDone ? null : words.node() };
}

const STEPS = {
  kill: (words) => ({ node: words.node() }),
  restart: (words) => (words.peek() === "all" ? { node: words.next() } : { node: words.node() }),
  stop: (words) => ({ node: words.node() }),
  remove: (words) => ({ node: words.node() }),
  pause: (words) => ({ node: words.node(), ms: words.optionalTime() }),
  resume: (words) => ({ node: words.node() }),
  partition: (words) => {
    if (words.words[2] !== "->") return { ...words.pair(), oneWay: false, ms: words.optionalTime() };
    words.words.splice(2, 1);
    return { ...words.pair(), oneWay: true, ms: words.optionalTime() };
  },
  isolate: (words) => ({ node: words.node(), ms: words.optionalTime() }),
  "lose-links": (words) => ({ node: words.node(), ms: words.optionalTime() }),
  "lose-database": (words) => ({ node: words.node(), ms: words.optionalTime() }),
  "start-unlinked": (words) => ({ node: words.node(), ms: words.time() }),
  vanish: (words) => ({ ms: words.time() }),
  flap: (words) => ({ ...words.pair(), period: words.time("period"), ms: words.time() }),
  slow: (words) => ({ ...words.pair(), bytes: words.speed(), ms: words.optionalTime() }),
  lossy: (words) => ({ ...words.pair(), percent: words.percent(), ms: words.optionalTime() }),
  heal: (words) => (words.isDone ? { from: null, to: null } : words.pair()),
  redis: (words) => ({ what: words.word("kill", "start", "switchover") }),
  balancer: (words) => ({ what: words.word("kill", "start") }),
  postgres: (words) => ({ what: words.word("kill", "start", "restart") }),
  clock: (words) => ({ node: words.node(), shift: words.shift() }),
  tasks: (words) => ({ count: words.count("tasks", 1, TASKS_MAX) }),
  failover,
  switchover: () => ({}),
  "rolling-restart": () => ({}),
  wait: (words) => ({ ms: words.time() }),
  expect: (words) => {
    const what = words.next("what to expect");
    if (!Object.hasOwn(EXPECTATIONS, what))
      words.fail(`"${what}" is nothing to expect: ${Object.keys(EXPECTATIONS).join(", ")}`);
    return { what, ...EXPECTATIONS[what](words) };
  },
};

/** Reads a scenario: { nodes, clients, rate, extras, transport, redis, steps: [{ line, text, do, … }] }. */
export function parse(text) {
  const scenario = { steps: [] };
  let block = null;
  text.split("\n").forEach((raw, index) => {
    const line = index + 1;
    const source = raw.replace(/#.*$/, "").trim();
    if (source === "") return;
    const words = new Words(line, source);
    const name = words.next();
    if (Object.hasOwn(HEADERS, name)) {
      if (scenario.steps.length > 0 || block) words.fail(`"${name}" comes before the steps`);
      Object.assign(scenario, HEADERS[name](words));
    } else if (name === "repeat") {
      if (block) words.fail("a repeat inside a repeat");
      block = { line, count: words.count("how often", 1, 1_000), steps: [] };
    } else if (name === "end") {
      if (!block) words.fail("an end without a repeat");
      for (let n = 0; n < block.count; n++) scenario.steps.push(...block.steps);
      block = null;
    } else if (Object.hasOwn(STEPS, name)) {
      (block ?? scenario).steps.push({ line, text: source, do: name, ...STEPS[name](words) });
    } else {
      words.fail(`"${name}" is no step: ${Object.keys(STEPS).join(", ")}, repeat`);
    }
    words.end();
    if (scenario.steps.length > STEPS_MAX) words.fail(`more than ${STEPS_MAX} steps`);
  });
  if (block) throw new ScenarioError(block.line, "a repeat without an end");
  check(scenario);
  return scenario;
}

/** What a step names must be there. */
function check(scenario) {
  const names = ["any", "all", ...Array.from({ length: scenario.nodes ?? 3 }, (_, n) => `n${n + 1}`), ...SERVICES];
  for (const step of scenario.steps) {
    for (const name of [step.node, step.from, step.to]) {
      if (name && !names.includes(name))
        throw new ScenarioError(step.line, `there is no ${name}: the nodes are n1 to n${scenario.nodes ?? 3}`);
    }
    const usesRedis = step.do === "redis" || [step.from, step.to].includes("redis");
    if (usesRedis && scenario.redis === false) throw new ScenarioError(step.line, "this run is without redis");
    if (step.lostMs && scenario.deals)
      throw new ScenarioError(step.line, "the checker cannot follow deals through a lossy failover");
  }
}

/** Numbers from a seed, the same on every machine: SplitMix32. */
export function random(seed) {
  let state = seed >>> 0;
  const next = () => {
    state = (state + 0x9e3779b9) >>> 0;
    let z = state;
    z = Math.imul(z ^ (z >>> 16), 0x21f0aaad);
    z = Math.imul(z ^ (z >>> 15), 0x735a2d97);
    return ((z ^ (z >>> 15)) >>> 0) / 2 ** 32;
  };
  const below = (n) => Math.floor(next() * n);
  return {
    next,
    below,
    between: (from, to) => from + below(to - from + 1),
    pick: (items) => items[below(items.length)],
  };
}

/** Kinds of trouble for the generator: how long it takes in s at most, and its lines. */
const TROUBLES = {
  kill: (dice, nodes) => {
    const node = dice.pick(nodes);
    return [`kill ${node}`, `wait ${dice.between(1, 8)}s`, `restart ${node}`, "expect ready within 60s"];
  },
  stop: (dice, nodes) => {
    const node = dice.pick(nodes);
    return [`stop ${node}`, `wait ${dice.between(1, 5)}s`, `restart ${node}`, "expect ready within 60s"];
  },
  pause: (dice, nodes) => [`pause ${dice.pick(nodes)} ${dice.pick([1, 3, 5, 8, 15, 20])}s`],
  partition: (dice, nodes) => {
    const [from, to] = two(dice, nodes);
    return [`partition ${from} ${dice.below(2) ? "-> " : ""}${to} ${dice.between(2, 15)}s`];
  },
  isolate: (dice, nodes) => [`isolate ${dice.pick(nodes)} ${dice.between(2, 15)}s`],
  flap: (dice, nodes) => {
    const [from, to] = two(dice, nodes);
    return [`flap ${from} ${to} ${dice.pick([100, 200, 500, 1000, 3000])}ms ${dice.between(5, 15)}s`];
  },
  slow: (dice, nodes) => {
    const [from, to] = two(dice, nodes);
    return [`slow ${from} ${to} ${dice.pick([16, 64, 256])}KiB/s ${dice.between(5, 15)}s`];
  },
  lossy: (dice, nodes) => {
    const [from, to] = two(dice, nodes);
    return [`lossy ${from} ${to} ${dice.pick([5, 15, 30, 60])}% ${dice.between(5, 15)}s`];
  },
  redis: (dice) => ["redis kill", `wait ${dice.between(1, 10)}s`, "redis start"],
  // Nodes speak over Redis while a link is cut; then that goes too.
  fallback: (dice, nodes) => {
    const [from, to] = two(dice, nodes);
    return [
      `partition ${from} ${to}`,
      `wait ${dice.between(3, 10)}s`,
      "redis kill",
      `wait ${dice.between(1, 5)}s`,
      "redis start",
      `wait ${dice.between(1, 5)}s`,
      "heal",
    ];
  },
  postgres: (dice) =>
    dice.below(2) ? ["postgres restart"] : ["postgres kill", `wait ${dice.between(1, 5)}s`, "postgres start"],
  clock: (dice, nodes) => {
    const node = dice.pick(nodes);
    return [
      `clock ${node} ${dice.pick(["+", "-"])}${dice.pick([1, 5, 30, 300])}s`,
      `tasks ${dice.between(5, 30)}`,
      `wait ${dice.between(1, 8)}s`,
      `clock ${node} 0`,
    ];
  },
  failover: () => ["failover"],
  "lossy-failover": (dice, nodes) => {
    const crashed = nodes.length > 2 && dice.below(3) === 0 ? dice.pick(nodes) : null;
    const step = `failover lossy ${dice.between(1, 3)}s`;
    return [...(crashed ? [`${step} ${crashed}`, `restart ${crashed}`] : [step]), "expect ready within 60s"];
  },
  // A node that starts afterwards must not take the switchover for a restore.
  switchover: (dice, nodes) => [
    "switchover",
    `wait ${dice.between(1, 5)}s`,
    `restart ${dice.pick(nodes)}`,
    "expect ready within 60s",
  ],
  "lose-database": (dice, nodes) => [
    `lose-database ${dice.pick(nodes)}`,
    `wait ${dice.between(24, 28)}s`,
    "tasks 9",
    "heal",
    "expect ready within 60s",
  ],
  "lose-links": (dice, nodes) => [
    `${dice.pick(["lose-links", "start-unlinked"])} ${dice.pick(nodes)} ${dice.between(8, 20)}s`,
    "expect ready within 60s",
  ],
  // The cluster is scaled down by one node, and then by another in good order, and grows again.
  remove: (dice, nodes) => {
    const [removed, stopped] = two(dice, nodes);
    return [
      `remove ${removed}`,
      `wait ${dice.between(8, 12)}s`,
      `stop ${stopped}`,
      `wait ${dice.between(5, 10)}s`,
      "tasks 6",
      "restart all",
      "expect ready within 60s",
    ];
  },
  // A restarted node finds the new primary, and then has only Redis to reach the nodes that knew the old one.
  "redis-switchover": (dice, nodes) => {
    const node = dice.pick(nodes);
    return [
      "redis switchover",
      `restart ${node}`,
      "expect ready within 60s",
      `isolate ${node}`,
      `wait ${dice.between(10, 15)}s`,
      "expect presence within 10s",
      "heal",
    ];
  },
  vanish: (dice) => [`vanish ${dice.between(3, 15)}s`, "wait 8s"],
  // Two troubles at a time.
  both: (dice, nodes) => {
    const [from, to] = two(dice, nodes);
    return [
      `partition ${from} ${to}`,
      `wait ${dice.between(1, 6)}s`,
      `kill ${to}`,
      `wait ${dice.between(1, 6)}s`,
      "heal",
      `restart ${to}`,
      "expect ready within 60s",
    ];
  },
};

/** What there is for --kinds. */
export const KINDS = Object.keys(TROUBLES);
/** The kinds that need more than one node, with the number of nodes. */
const NODES_MIN = {
  partition: 2,
  isolate: 2,
  flap: 2,
  slow: 2,
  lossy: 2,
  redis: 2,
  fallback: 2,
  both: 2,
  "lose-database": 2,
  "lose-links": 2,
  "redis-switchover": 2,
  remove: 3,
};
/** The kinds that each random scenario has early on, because one scenario is too short to draw every kind by chance. */
const EARLY = ["vanish", "lossy-failover", "switchover", "lose-database", "lose-links", "remove", "redis-switchover"];

function shuffled(dice, items) {
  const left = [...items];
  const drawn = [];
  while (left.length > 0) drawn.push(...left.splice(dice.below(left.length), 1));
  return drawn;
}

function two(dice, nodes) {
  const from = dice.pick(nodes);
  return [from, dice.pick(nodes.filter((node) => node !== from))];
}

/** Milliseconds that steps take by what they say. */
export function duration(steps) {
  return steps.reduce((sum, step) => sum + (step.ms ?? step.lostMs ?? 0), 0);
}

/** A scenario of so many minutes, as text: the same for the same wish. */
export function generate({
  seed,
  minutes,
  kinds = KINDS,
  nodes = 3,
  clients = LIGHT_LOAD.clients,
  rate = LIGHT_LOAD.rate,
}) {
  const dice = random(seed);
  const names = Array.from({ length: nodes }, (_, n) => `n${n + 1}`);
  const possible = kinds.filter((kind) => nodes >= (NODES_MIN[kind] ?? 1));
  if (possible.length === 0) throw new Error(`none of ${kinds.join(", ")} can be done to ${nodes} node`);
  const lines = [
    `# seed ${seed}`,
    `nodes ${nodes}`,
    `clients ${clients}`,
    `rate ${rate}`,
    `with ${EXTRAS.join(" ")}`,
    "wait 5s",
  ];
  const early = shuffled(
    dice,
    EARLY.filter((kind) => possible.includes(kind)),
  );
  let budget = minutes * 60_000;
  while (budget > 0) {
    const kind = early.length > 0 && dice.below(3) > 0 ? early.pop() : dice.pick(possible);
    const trouble = TROUBLES[kind](dice, names);
    const some = [...trouble, `wait ${dice.between(2, 10)}s`];
    // Now and then it is given the time to come right, and has to.
    if (dice.below(3) === 0) some.push("expect presence within 5s", "expect streams exact within 60s");
    lines.push(...some);
    // A restart takes its time too.
    budget -= Math.max(5_000, duration(parse([`nodes ${nodes}`, ...some].join("\n")).steps));
  }
  lines.push(
    "heal",
    "restart all",
    "expect ready within 60s",
    "wait 10s",
    "expect presence within 5s",
    "expect streams exact within 60s",
  );
  return `${lines.join("\n")}\n`;
}
