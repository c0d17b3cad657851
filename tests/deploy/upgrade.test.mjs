// The previous release's chart under load, upgraded to today's with the commands of deploy/README.md. Helm, the API server
// and the controllers are real, and each pod is a process of its release. HAProxy stands in for the Service.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { Loopback } from "../chaos/network.mjs";
import { Postgres } from "../chaos/services.mjs";
import { assertFeaturesWork } from "../compat/features.mjs";
import { Load, previousBinary, REFUSAL, WITHOUT_PREVIOUS_RELEASE } from "../compat/load.mjs";
import { binary } from "../harness/server.mjs";
import { describeUnless } from "../harness/skips.mjs";
import { BALANCERS } from "./lib/balancers.mjs";
import { ControlPlane } from "./lib/control-plane.mjs";
import { Installation } from "./lib/installation.mjs";
import { codeBlocks } from "./lib/manual.mjs";
import { ProcessKubelet } from "./lib/process-kubelet.mjs";

const REPLICAS = 3;
const PLAIN_UPGRADE = "helm upgrade muster deploy/helm/muster --values values.yaml";

let plane;

/** Installs the previous release with `values`, starts the load, and puts today's tag into values.yaml. */
async function installPrevious(t, namespace, values) {
  const binaries = { previous: previousBinary(), today: binary() };
  const kubelet = await ProcessKubelet.start({ plane, namespace, binaries, replicas: REPLICAS });
  t.after(() => kubelet.end());
  const user = await Installation.create({ plane, kubelet }, namespace);

  const network = new Loopback();
  const postgres = await Postgres.start({ host: await network.host("postgres"), network, folder: user.folder });
  t.after(() => postgres.close());

  const [operatorSecret, , certificates] = await codeBlocks("Secrets", "sh");
  const storesSecret = `kubectl create secret generic muster-stores --from-literal=postgres-url='${postgres.url}'`;
  const allValues = { image: { tag: "today" }, cluster: { enabled: true, redis: false }, ...values };
  await user.write("values.yaml", JSON.stringify(allValues));
  await user.addPreviousRelease();
  await user.run(
    operatorSecret,
    storesSecret,
    certificates,
    "helm install muster previous/deploy/helm/muster --values values.yaml --set image.tag=previous",
    `kubectl scale statefulset muster --replicas ${REPLICAS}`,
  );
  await user.rolledOut(REPLICAS);

  const front = await BALANCERS.haproxy(kubelet.places);
  t.after(() => front.end());
  front.adminToken = (await kubelet.dataOf("secrets", "muster-operator")).token;
  const load = await Load.start(t, front);
  await load.flows();
  return { user, kubelet, front, load };
}

/** The image's tag and the name of each node that runs. */
function runningNodes({ processes }) {
  const running = processes.filter(({ child }) => child.alive);
  return running.map(({ pod, container }) => `${container.image} ${pod.metadata.name}`).sort();
}

const nodesOf = (tag, ordinals) => ordinals.map((ordinal) => `muster:${tag} muster-${ordinal}`);

function assertRefused({ code, output }) {
  assert.equal(code, 1, output);
  assert.match(output, REFUSAL);
}

async function upgradeAsDocumented(t, { user, kubelet, front, load }) {
  const countBefore = kubelet.processes.length;
  const [stop, upgrade, , start] = await codeBlocks("Upgrading in Kubernetes", "sh");
  await user.run(stop, upgrade, start);
  await user.rolledOut(REPLICAS);

  assert.deepEqual(runningNodes(kubelet), nodesOf("today", [0, 1, 2]));
  const exits = kubelet.processes.slice(countBefore).flatMap((podProcess) => podProcess.exits);
  const failures = exits.filter(({ code }) => code !== 0);
  assert.deepEqual(failures, [], "the new pods wait instead of failing");

  await load.flows();
  t.diagnostic(`${await load.finish()} orders`);
  await assertFeaturesWork(front);
}

describeUnless(WITHOUT_PREVIOUS_RELEASE, "a cluster from the previous release's chart", () => {
  before(async () => (plane = await ControlPlane.start()));
  after(() => plane?.end());

  // Both tests mostly wait.
  describe("keeps serving through a plain upgrade, and loses nothing in the documented one", { concurrency: 2 }, () => {
    test("if the nodes migrate", async (t) => {
      const cluster = await installPrevious(t, "nodes");
      const { user, kubelet, load } = cluster;

      await user.run(PLAIN_UPGRADE);
      assertRefused(await plane.until("the new pod has exited", () => kubelet.processes[REPLICAS]?.exits[0]));
      await load.flows();
      const oldNodes = runningNodes(kubelet).filter((node) => node.includes("previous"));
      assert.deepEqual(oldNodes, nodesOf("previous", [0, 1]));

      await user.run("helm rollback muster");
      await user.rolledOut(REPLICAS);
      assert.deepEqual(runningNodes(kubelet), nodesOf("previous", [0, 1, 2]));

      await upgradeAsDocumented(t, cluster);
    });

    test("if a Job migrates", async (t) => {
      const cluster = await installPrevious(t, "job", { migration: { enabled: true, secret: "muster-stores" } });
      const { user, kubelet, load } = cluster;

      await assert.rejects(user.run(PLAIN_UPGRADE), { stderr: /pre-upgrade hooks failed/ });
      assertRefused(kubelet.processes.at(-1).exits[0]);
      await load.flows();
      assert.deepEqual(runningNodes(kubelet), nodesOf("previous", [0, 1, 2]));

      await upgradeAsDocumented(t, cluster);
    });
  });
});
