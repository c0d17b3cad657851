// Who reaches a hosted agent, and what the options of its class keep from clients.

import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, test } from "node:test";
import { Agent, callable, host, routeAgentRequest } from "muster-agents";
import WebSocket from "ws";
import { becomes, World } from "../harness/hosted-world.mjs";
import { frames, messages } from "../harness/hosting.mjs";
import { until } from "../harness/server.mjs";

describe("access to hosted agents", { concurrency: true }, () => {
  let hosting;
  const world = World.ofSuite(async () => (hosting = await world.host("access.mjs", { closed: true })));

  test("a class without an access rule is rejected, unless it has checks for both sockets and requests", async () => {
    class Open extends Agent {}
    const start = (options) => host({ Open }, { url: world.server.url, key: world.agent.key, ...options });
    for (const options of [{}, { onBeforeConnect() {} }, { onBeforeRequest() {} }])
      await assert.rejects(start(options).ready, /open needs `access` \(owner, credential or anyone\).*`--public`/);
    await assert.rejects(world.host("routed.mjs", { closed: true }), /diary needs `access`/);
    assert.match(await (await world.fetch("open/a")).text(), /no host/i);

    const published = start({ public: true });
    await published.ready;
    await published.close();
    await assert.rejects(start({}).ready, /open needs `access`/);
  });

  test("a misspelt option of a class, a host or a call is an error, and env lacks the host's key", async () => {
    const connection = { url: world.server.url, key: world.agent.key };
    class Vault extends Agent {
      static options = { acess: "owner" };
    }
    assert.throws(() => host({ Vault }, connection), /"acess" is not an option of the class Vault.*"access"/);
    assert.throws(() => host({}, { ...connection, onBeforeConect() {} }), /Did you mean "onBeforeConnect"/);
    assert.throws(() => callable({ streming: true }), /Did you mean "streaming"/);
    await assert.rejects(routeAgentRequest(new Request(world.server.url), {}, { onBeforRequest() {} }), /Did you mean/);

    const { errors, variables } = await (await world.fetch("raw/options")).json();
    assert.match(errors.join("\n"), /mean "props".*\n.*`jurisdiction` has no effect.*\n.*mean "idempotent"/);
    assert.deepEqual(variables, [["PATH"], ["PATH"]]);
  });

  test("a credential in a header or the query tells the code who calls, and is itself kept from the code", async () => {
    const [user, agent] = [await world.server.user(), await world.server.agent()];
    const ways = [
      [{ "x-api-key": agent.key }, {}, [agent.id, null]],
      [{ authorization: `Bearer ${user.token}` }, {}, [null, user.id]],
      [{}, { token: agent.key }, [agent.id, null]],
    ];
    for (const [headers, query, ids] of ways) {
      class Socket extends WebSocket {
        constructor(url) {
          super(url, { headers });
        }
      }
      const member = world.connect("members", "club", { query, WebSocket: Socket });
      const response = await world.fetch(`members/club?${new URLSearchParams(query)}`, { headers });
      for (const seen of [await response.text(), await until("it is greeted", () => messages(member)[0])]) {
        const { caller } = JSON.parse(seen);
        assert.deepEqual([caller.agent_id, caller.user_id], ids);
        assert.ok(caller.scopes.includes("read"));
        assert.ok(!seen.includes(agent.key) && !seen.includes(user.token), seen);
      }
    }
  });

  test("a write is not echoed to its sender, but reaches another caller with the same connection id", async () => {
    const connectAs = ({ key }) => world.ready("members", "twins", { id: "same", query: { token: key } });
    const writer = await connectAs(await world.server.agent());
    const twin = await connectAs(await world.server.agent());
    writer.setState("mine");
    await becomes(() => twin.state, "mine");
    await writer.call("whoAmI");
    assert.ok(!frames(writer).includes("cf_agent_state"));
    assert.deepEqual([writer.closes, twin.closes], [[], []]);
  });

  test("a connection's caller outlasts the instance's sleep", async () => {
    const member = await world.ready("members", "dozing", { query: { token: world.owner.token } });
    await until("it sleeps", () => hosting.logs.includes("dozing sleeps"));
    assert.equal((await member.call("whoAmI")).user_id, world.owner.id);
  });

  test("without a credential a socket is closed with 4401 and a request gets 401; a wrong one is 401 for both", async () => {
    const stranger = world.connect("members", "club");
    await becomes(() => stranger.closes[0]?.[0], 4401);
    assert.deepEqual([stranger.heard, stranger.shouldReconnect], [[], false]);
    assert.equal((await world.fetch("members/club")).status, 401);
    assert.equal((await world.fetch("members/club?token=wrong")).status, 401);
    await assert.rejects(once(new WebSocket(`${world.server.ws}/agents/members/club?token=wrong`), "open"), /401/);
  });

  test("onBeforeConnect and onBeforeRequest refuse before anything is told, or change the request", async () => {
    const guest = await world.ready("guarded", "cave", { query: { password: "sesame" } });
    await becomes(() => [guest.state, messages(guest)], [{ region: "north" }, ["cave"]]);
    assert.equal(await (await world.fetch("guarded/cave?password=sesame")).text(), "cave");
    const thief = world.connect("guarded", "cave");
    thief.setState("robbed");
    await becomes(() => thief.closes[0]?.[0], 4403);
    const refused = await world.fetch("guarded/cave");
    assert.deepEqual([refused.status, await refused.text()], [403, "Wrong password"]);
    assert.deepEqual([thief.heard, guest.state], [[], { region: "north" }]);
  });

  test("the checks in a default export and in routeAgentRequest's options run, however the path is spelt", async () => {
    const routed = await world.host("routed.mjs");
    const post = async (route) => {
      const response = await world.fetch(route, { method: "POST", body: "hello" });
      return `${response.status} ${await response.text()}`;
    };
    assert.equal(await post("diary/a%2Fb ü?pass=open"), "200 a/b ü hello");
    assert.equal(await post("diary/ada"), "403 wrong password");
    for (const route of ["diary/admin", "Diary/%61dmin"]) assert.equal(await post(`${route}?pass=open`), "401 no");
    assert.match(await post("diary/me?pass=open"), /^500/);
    await post("diary/prefixed");
    await until("the prefix is reported", () => routed.logs.includes("looks for /api/ does not apply"));

    const [thief, intruder] = [world.connect("diary", "ada"), world.connect("diary", "admin")];
    await becomes(() => [thief.closes[0]?.[0], intruder.closes[0]?.[0]], [4403, 4401]);
    assert.deepEqual([thief.heard, intruder.heard], [[], []]);
    const writer = await world.ready("diary", "ada", { query: { pass: "open" } });
    await becomes(() => [writer.state, writer.closes], [{ secret: 1 }, []]);
    assert.equal(await writer.call("read"), 1);
  });

  test("a raw class gets the SDK's frames as messages, and its clients get none of Muster's", async () => {
    const speaker = world.connect("raw", "wire");
    const frame = '{"type":"cf_agent_state","state":2}';
    speaker.send(frame);
    await becomes(() => speaker.heard, [`got ${frame}`]);
  });

  test("a class may keep the names of its instances from clients", async () => {
    const visitor = world.connect("nameless", "hidden");
    await becomes(() => frames(visitor), ["cf_agent_state", "cf_agent_mcp_servers"]);
  });
});
