// The commands that show and steer a fleet, and what a node prints when it starts.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { readFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { stripVTControlCharacters } from "node:util";
import { muster, scratch } from "../harness/cli.mjs";
import { codeBlocks } from "../harness/manual.mjs";
import { onNode } from "../harness/node.mjs";
import { Proxy } from "../harness/proxy.mjs";
import { binary, cast, freePort, until } from "../harness/server.mjs";
import { complete, range } from "../harness/streams.mjs";

/** Starts a shell command in a fresh folder, in a pseudo-terminal if asked to, and collects its output. */
async function shell(t, command, { env, terminal } = {}) {
  const files = await scratch();
  const [program, ...args] = terminal ? ["script", "-qefc", `exec ${command}`, "/dev/null"] : ["bash", "-ec", command];
  const PATH = `${path.dirname(path.resolve(binary()))}:${process.env.PATH}`;
  const child = spawn(program, args, { cwd: files.folder, env: { PATH, ...env } });
  const run = { files, stdout: "", stderr: "" };
  for (const name of ["stdout", "stderr"]) child[name].setEncoding("utf8").on("data", (text) => (run[name] += text));
  child.on("close", (code) => (run.end = { code }));
  run.says = (pattern) =>
    until(`${pattern}`, () => pattern.exec(run.stdout)).catch(() =>
      assert.fail(`no ${pattern} in ${run.stdout}${run.stderr}`),
    );
  run.code = async () => (await until(`${command} ends`, () => run.end)).code;
  run.stop = () => {
    if (terminal && !run.end) child.stdin.write("\x03");
    else child.kill("SIGTERM");
    return run.code();
  };
  t.after(() => run.stop().then(files.remove));
  return run;
}

onNode("fleet commands", [], (world) => {
  const env = (token = world.server.adminToken) => ({ MUSTER_URL: world.server.url, MUSTER_ADMIN_TOKEN: token });
  const text = async (args, who) => {
    const { code, stdout, stderr } = await muster(args, { env: env(who?.token) });
    assert.equal(code, 0, stderr);
    return stdout;
  };
  const json = async (args, who) => JSON.parse(await text([...args, "--json"], who));
  const ids = async (args, who) => (await json(args, who)).map(({ id }) => id);

  test("each list is a table or an array, filtered, and a user sees only their own", async () => {
    const { user, client, provider, task } = await cast(world.server);
    await cast(world.server);
    await world.connections.agent(world.server, client);
    await world.ok("POST", "/messages", provider, { to_agent_id: client.id, type: "note", payload: {} });
    await until("it is online", async () => (await ids(["agents", "--status", " Online"])).join() === client.id);
    assert.deepEqual(await ids(["tasks", "--agent", ` ${provider.id.toUpperCase()}\r\n`]), [task.id]);
    assert.deepEqual(await ids(["tasks", "--status", "In-Progress"]), []);
    const stranger = await world.server.user();
    for (const [list, row] of Object.entries({
      agents: /Client +active +yes +\d+s +\d +0 +0 +2\.5 +[\d.]+ +code$/m,
      tasks: /pending +code +Client +Provider +\d+s +- +0 +-$/m,
      connections: new RegExp(`Client .*127\\.0\\.0\\.1.* agent:${client.id}$`, "m"),
      messages: /Provider +Client +note +\w+ +0 +\d+s/,
      keys: /Client +\w+ .*read/,
    })) {
      const table = await text([list], user);
      assert.match(table, row);
      assert.ok(!table.includes(client.key));
      const own = await ids([list], user);
      assert.deepEqual(
        table
          .trimEnd()
          .split("\n")
          .map((line) => line.split(" ")[0]),
        ["ID", ...own],
      );
      assert.deepEqual(
        (await ids([list], stranger)).filter((id) => own.includes(id)),
        [],
        list,
      );
    }
  });

  test("lists follow cursors and say when there is more", async () => {
    const owner = await world.server.user();
    const agents = await Promise.all(
      range(1, 105).map(() => world.server.agent({ owner, capabilities: ["c++ & more"] })),
    );
    assert.deepEqual(
      (await ids(["agents", "--all", "--capability", "c++ & more"])).sort(),
      agents.map(({ id }) => id).sort(),
    );
    const { stdout, stderr } = await muster(["agents", "--limit", "102", "--json"], { env: env(owner.token) });
    assert.equal(JSON.parse(stdout).length, 102);
    assert.match(stderr, /--all/);
  });

  test("users' text cannot control a terminal, and is exact in JSON and pipes", async (t) => {
    const name = "<b>日本 🦀\u202eabc";
    const agent = await world.server.agent({ name });
    assert.ok((await text(["agents", "日本"])).includes("<b>日本 🦀\\u202eabc"));
    assert.deepEqual(
      (await json(["agents", "日本"])).map((row) => row.name),
      [name],
    );
    const task = await world.server.task(await world.server.agent(), agent);
    const content = "a\x1b[2J\u009b\r\nb";
    await world.server.emit(task, agent, content);
    await complete(world.server, agent, task, "fine");
    assert.equal(await text(["task", "watch", task.id]), content);
    const events = await json(["task", "watch", task.id]);
    assert.deepEqual(
      events.slice(1).map(({ event, data }) => [event, data.content ?? data.result]),
      [
        ["stream.chunk", content],
        ["stream.done", "fine"],
      ],
    );
    const shown = await shell(t, `muster task watch ${task.id}`, { env: env(), terminal: true });
    assert.equal(await shown.code(), 0);
    assert.equal(shown.stdout, 'a\\u001b[2J\\u009b\r\nb\r\nCompleted: "fine"\r\n');
  });

  test("a command fails if its output cannot be written, but not if the reader has left", async (t) => {
    const full = await shell(t, "muster config > /dev/full");
    assert.equal(await full.code(), 1);
    assert.match(full.stderr, /the output is incomplete/);
    assert.equal(await (await shell(t, "set -o pipefail; muster config | true")).code(), 0);
  });

  test("tasks are reassigned, cancelled and retried", async () => {
    const { user, client, task } = await cast(world.server);
    const worker = await world.server.agent({ owner: user, capabilities: ["code", "flaky"] });
    assert.deepEqual(await ids(["task", "reassign", task.id, worker.id]), [task.id]);
    assert.equal(await text(["task", "cancel", task.id], user), `Cancelled task ${task.id}\n`);
    assert.deepEqual(await ids(["tasks", "--status", "cancelled", "--agent", worker.id]), [task.id]);
    const watched = await muster(["task", "watch", task.id, "--json"], { env: env() });
    assert.deepEqual([watched.code, JSON.parse(watched.stdout).at(-1).event], [1, "stream.error"]);
    const dead = await world.ok("POST", "/tasks", client, { capability: "flaky", input: {}, tries_max: 1 });
    await world.ok("POST", `/tasks/${dead.id}/claim`, worker, {});
    await world.ok("PUT", `/tasks/${dead.id}/fail`, worker, { attempt: 1, error: { type: "broken" }, retry: true });
    const said = await text(["task", "retry", dead.id]);
    assert.equal(said, `Retried as task ${await ids(["tasks", "--status", "waiting", "--capability", "flaky"])}\n`);
  });

  test("top updates in a terminal and prints once elsewhere", async (t) => {
    const { user, client } = await cast(world.server);
    const live = await shell(t, "muster top --interval 1", { env: env(user.token), terminal: true });
    await live.says(/Queues +0 waiting/);
    await world.ok("POST", "/tasks", client, { capability: "paint", input: {} });
    await live.says(/Queues +1 waiting/);
    assert.equal(await live.stop(), 0);
    assert.match(await text(["top"], user), /^Agents +0 of 1 online\n.*\npaint +1 +0 +\d+s +0 +0 +-\n/s);
    const [totals] = await json(["top"], user);
    assert.deepEqual([totals.tasks_waiting, totals.queues[0].capability], [1, "paint"]);
  });

  test("refusals say what to do", async () => {
    for (const [args, advice] of [
      [["agents", "--token", ""], /401.*\n.*MUSTER_ADMIN_TOKEN/],
      [["top", "--url", `127.0.0.1:${await freePort()}`], /muster serve/],
      [["keys", "--url", `${world.server.url}/elsewhere`], /Check that --url/],
      [["keys", "--url", `${world.server.url}/console`], /Check that --url/],
      [["tasks", "--status", "sleepy"], /status.*\n.*--help/],
      [["task", "watch", "7"], /an id from `muster tasks`/],
      [["task", "watch", randomUUID()], /Check the id/],
      [["task", "cancel", randomUUID()], /Check the id/],
      [["completions", "dos"], /bash.*fish.*zsh/],
    ]) {
      const { code, stdout, stderr } = await muster(args, { env: env() });
      assert.deepEqual([code > 0, stdout], [true, ""], args.join(" "));
      assert.match(stderr, advice);
    }
  });

  test("every block of docs/commands.md runs", async (t) => {
    const { provider, task } = await cast(world.server);
    await world.server.emit(task, provider, "the answer");
    await complete(world.server, provider, task);
    const script = (await codeBlocks("docs/commands.md")).map(({ code }) => code).join("");
    const tab = 'COMP_WORDS=(muster task wa); COMP_CWORD=2; _muster muster wa task; echo "offers $COMPREPLY"';
    const run = await shell(t, script + tab, { env: { ...env(), TASK: task.id } });
    assert.equal(await run.code(), 0, run.stdout + run.stderr);
    assert.equal(await readFile(run.files.file("answer.txt"), "utf8"), "the answer");
    assert.match(run.stdout, /\ndelivered +[1-9].*\nmuster \d.*\noffers watch\n$/);
  });

  test("watch says that a task is pending, and never joins two attempts in a pipe or a file", async (t) => {
    const { server } = world;
    const { user, client } = await cast(server);
    const worker = await server.agent({ owner: user });
    const task = await world.ok("POST", "/tasks", client, { capability: "code" });
    const watch = await shell(t, `exec muster task watch ${task.id}`, { env: env() });
    const toFile = await shell(
      t,
      `file=$(mktemp); echo before > "$file"; muster task watch ${task.id} >> "$file"; code=$?; cat "$file"; rm "$file"; exit $code`,
      { env: env() },
    );
    await until("it says so", () => watch.stderr.includes("pending") && toFile.stderr.includes("pending"));
    for (const [content, method, end] of [
      ["wrong", "POST", "release"],
      ["right", "PUT", "complete"],
    ]) {
      const { attempt } = await until(
        "it can be claimed",
        async () => (await world.ok("POST", "/tasks/claim", worker, {}))[0],
      );
      for (const piece of [content.slice(0, 2), content.slice(2)]) await server.emit(task, worker, piece, { attempt });
      await world.ok(method, `/tasks/${task.id}/${end}`, worker, { attempt });
    }
    assert.deepEqual([await watch.code(), watch.stdout], [1, "wrong"]);
    assert.deepEqual(
      [await toFile.code(), toFile.stdout, await text(["task", "watch", task.id])],
      [0, "before\nright", "right"],
    );
    assert.equal(await text(["task", "watch", task.id, ...watch.stderr.match(/--after \d+/)[0].split(" ")]), "right");
    for (const resume of ["--after 1", "--after 2", "--after 2 >> answer"]) {
      const resumed = await shell(t, `printf wrong > answer; muster task watch ${task.id} ${resume}`, { env: env() });
      assert.equal(await resumed.code(), 1, resume);
      assert.match(resumed.stderr, /started over.*--after 0/);
    }
    assert.match((await muster(["task", "cancel", task.id], { env: env() })).stderr, /status: completed/);
  });

  test("watch resumes after a cut connection and a killed node, without gap or repeat", async (t) => {
    const { server } = world;
    const { provider, task } = await cast(server);
    const proxy = await Proxy.before(server);
    t.after(() => proxy.end());
    await server.emit(task, provider, "one ");
    const watch = await shell(t, `exec muster task watch ${task.id} --url ${proxy.url}`, { env: env() });
    await watch.says(/one/);
    proxy.cut();
    const long = "ü".repeat(30_000);
    await server.emit(task, provider, `${long} two `);
    await watch.says(/two/);
    await server.kill();
    await server.startAgain();
    await server.emit(task, provider, "three");
    await complete(server, provider, task);
    assert.equal(await watch.code(), 0, watch.stderr);
    assert.equal(watch.stdout, `one ${long} two three`);
    assert.equal(await text(["task", "watch", task.id, "--after", "2"]), "three");
  });

  test("a schedule is set and steered by its client's key and name, or by its owner's token and id", async () => {
    const { server } = world;
    const [owner, stranger] = [await server.user(), await server.user()];
    const client = await server.agent({ owner, name: "Client" });
    const [name, endUser] = ["a/b?c #ü", randomUUID()];
    const byName = (verb, ...more) =>
      muster(["schedule", verb, name, ...more], { env: { MUSTER_URL: server.url, MUSTER_CLIENT_KEY: client.key } });
    const ofEndUser = (verb, ...more) => byName(verb, ...more, "--end-user", endUser);
    const terms = ["--every", "90m", "--late", "30", "--spread", "1s", "--conversation", "daily", "--tag", "org=acme"];
    const set = await ofEndUser("set", "digest", "Sum", "up", ...terms);
    assert.equal(set.code, 0, set.stderr);
    const { id, every_ms, late_ms, spread_ms, conversation, task } = JSON.parse(set.stdout);
    assert.deepEqual([every_ms, late_ms, spread_ms, conversation], [5_400_000, 30_000, 1_000, "daily"]);
    assert.deepEqual(task, { capability: "digest", input: { text: "Sum up" }, tags: { org: "acme" } });
    assert.match(
      (await byName("show")).stderr,
      /404.*Check the schedule's name\. If the name is correct, check --end-user/s,
    );
    assert.match((await byName("set", "digest", "--cron", "0 25 * * *")).stderr, /hours must be from 0 to 23/);

    const started = (await ofEndUser("run")).stdout.trim();
    assert.match(await text(["task", "show", started], owner), /^Schedule +a\/b\?c #ü, due at \d/m);
    const skipped = await muster(["schedule", "run", "--id", id], { env: env(owner.token) });
    assert.deepEqual(
      [skipped.code, skipped.stderr],
      [
        1,
        `muster: the schedule did not start a task. This run was skipped: the previous task ${started} was still open\n`,
      ],
    );
    assert.match(
      await text(["schedules", endUser], owner),
      /#ü +active +skipped +\S+ +every 1 h 30 min +Client +\d{4}-/,
    );

    assert.match((await muster(["schedule", "pause", "--id", id], { env: env(stranger.token) })).stderr, /404/);
    await text(["schedule", "pause", "--id", id]);
    assert.deepEqual(await ids(["schedules", "--status", "paused"], owner), [id]);
    assert.equal(JSON.parse((await ofEndUser("resume")).stdout).paused, false);
    await text(["schedule", "delete", "--id", id], owner);
    assert.deepEqual(await ids(["schedules"], owner), []);
  });
});

const SERVE = "muster serve --listen 127.0.0.1:0";

async function assertSignsIn(run) {
  const [, address, token] = await run.says(
    /^Console: (\S+).*\r?\n(?:Sign in with the )?operator token.*: (op_\w+)\r?\n/m,
  );
  assert.match((await fetch(address)).headers.get("content-type"), /html/);
  assert.equal((await muster(["agents", "--url", new URL(address).origin, "--token", token])).code, 0);
}

test("a first start in a terminal is three lines, and later logs are text", async (t) => {
  const node = await shell(t, SERVE, { terminal: true });
  await assertSignsIn(node);
  assert.equal(node.stdout.trimEnd().split("\n").length, 3, node.stdout);
  assert.equal(await node.stop(), 0);
  assert.match(stripVTControlCharacters(node.stdout), /INFO drained/);
});

test("the demo names its console and token", async (t) => {
  await assertSignsIn(await shell(t, "exec muster demo --fleet --listen 127.0.0.1:0"));
});

test("logs are JSON outside a terminal, and a setting wins in both places", async (t) => {
  const env = { MUSTER_ADMIN_TOKEN: "op_test_operator_token" };
  for (const node of [
    await shell(t, `exec ${SERVE} 2>&1`, { env }),
    await shell(t, `${SERVE} --set log.format=json`, { env, terminal: true }),
  ]) {
    await node.says(/serving.*\r?\n/);
    const lines = node.stdout
      .trimEnd()
      .split("\n")
      .map((line) => JSON.parse(line));
    assert.ok(lines.length <= 3, node.stdout);
    assert.equal(lines.at(-1).console, `http://${lines.at(-1).address}/console`);
    assert.match(lines.at(-1).sign_in, /MUSTER_ADMIN_TOKEN/);
  }
  await (await shell(t, `exec ${SERVE} --set log.format=text 2>&1`, { env })).says(/ INFO \S+ serving address=/);
});

test("the version is printed in every form, and completions for zsh and fish", async () => {
  const [{ version }] = JSON.parse((await muster(["version", "--json"])).stdout);
  for (const form of ["version", "--version"]) assert.equal((await muster([form])).stdout, `muster ${version}\n`);
  assert.match((await muster(["completions", "ZSH"])).stdout, /^#compdef muster.*doctor/s);
  assert.match((await muster(["completions", "fish"])).stdout, /^complete -c muster .*doctor/m);
});
