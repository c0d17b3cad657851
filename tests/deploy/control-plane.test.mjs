// Runs the commands of deploy/README.md against a real API server and controller manager, under the "restricted" pod
// security level. No container runs here.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { ControlPlane } from "./lib/control-plane.mjs";
import { Installation } from "./lib/installation.mjs";
import { codeBlocks } from "./lib/manual.mjs";
import { PodStatuses } from "./lib/pod-statuses.mjs";

let plane, statuses;
before(async () => {
  plane = await ControlPlane.start();
  statuses = new PodStatuses(plane);
});
after(async () => {
  try {
    await statuses?.end();
  } finally {
    await plane?.end();
  }
});

const newUser = (namespace) => Installation.create({ plane, kubelet: statuses }, namespace);
const imagesOf = (pods) => [...new Set(pods.map(({ spec }) => spec.containers[0].image))];
const uidsOf = (pods) => pods.map(({ metadata }) => metadata.uid);

/** Takes the steps of an upgrade that stops all nodes, with `upgrade` as the step in the middle. */
async function upgradeStopped(user, upgrade) {
  const [stop, , , start] = await codeBlocks("Upgrading in Kubernetes", "sh");
  const assertNoPods = 'test -z "$(kubectl get pods --selector app.kubernetes.io/name=muster --output name)"';
  await user.run(stop, assertNoPods, upgrade, start);
}

test("the namespaces reject a pod that is not restricted", async () => {
  const user = await newUser("unrestricted");
  await assert.rejects(user.run("kubectl run plain --image muster"), { stderr: /violates PodSecurity "restricted/ });
});

test("the chart installs and upgrades one node, and keeps its volume for the move to a cluster", async () => {
  const user = await newUser("single");
  const [operatorSecret, clusterSecrets] = await codeBlocks("Secrets", "sh");
  const [install] = await codeBlocks("Helm", "sh");
  await user.run(operatorSecret, install);
  await user.rolledOut(1);
  const claim = await user.get("persistentvolumeclaims/data-muster-0");

  const upgrade = "helm upgrade muster deploy/helm/muster --reuse-values";
  const pods = await user.runKeepingSize(1, `${upgrade} --set image.tag=build-2`);
  assert.deepEqual(imagesOf(pods), ["registry.example/muster:build-2"]);

  await user.run("kubectl scale statefulset muster --replicas 2");
  await user.rolledOut(2);
  const { selector } = (await user.get("services/muster")).spec;
  const selected = await user.get(`pods?labelSelector=${Object.entries(selector).map((pair) => pair.join("="))}`);
  assert.deepEqual(uidsOf(selected.items), uidsOf(pods), "clients do not reach a second store");
  await assert.rejects(user.run(upgrade), { stderr: /must have one pod/ });
  await user.run("kubectl scale statefulset muster --replicas 1");

  await assert.rejects(user.run(`${upgrade} --set cluster.enabled=true`), { stderr: /cannot switch/ });
  await assert.rejects(user.run(`${upgrade} --set volume.size=20Gi`), { stderr: /volume.size. Restore it to 10Gi/ });
  await assert.rejects(user.run(`${upgrade} --set volume.storageClass=ssd`), { stderr: /change volume.storageClass/ });
  await user.run(`${upgrade} --set volume.size=10240Mi`);

  await user.run(clusterSecrets, ...(await codeBlocks("From one node to a cluster", "sh")));
  const copyPod = statuses.started.find(({ spec }) => spec.containers[0].name === "copy");
  assert.deepEqual(imagesOf([copyPod]), ["registry.example/muster:build-1"]);
  assert.equal(copyPod.spec.volumes[0].persistentVolumeClaim.claimName, claim.metadata.name);
  const { metadata } = await user.get("persistentvolumeclaims/data-muster-0");
  assert.deepEqual([metadata.uid, metadata.deletionTimestamp], [claim.metadata.uid, undefined]);
});

describe("a cluster from the chart", () => {
  const UPGRADE = "helm upgrade muster deploy/helm/muster --values values.yaml --values job.yaml --values oidc.yaml";
  let user;
  const startedPods = () => statuses.started.filter(({ metadata }) => metadata.namespace === user.namespace);

  before(async () => {
    user = await newUser("chart");
    const files = { Helm: "values.yaml", "Migrating in a Job": "job.yaml", "Staff sign-in": "oidc.yaml" };
    for (const [heading, file] of Object.entries(files)) await user.write(file, (await codeBlocks(heading, "yaml"))[0]);
    for (const heading of ["Secrets", "Migrating in a Job", "Staff sign-in"]) {
      await user.run(...(await codeBlocks(heading, "sh")));
    }
  });

  test("installs after its migration, with both IP families", async () => {
    const [, installAndScale] = await codeBlocks("Helm", "sh");
    await user.run(installAndScale.replace("values.yaml", "values.yaml --values job.yaml --values oidc.yaml"));
    await user.rolledOut(3);

    const commands = startedPods().map(({ spec }) => spec.containers[0].args[0]);
    assert.deepEqual(commands, ["migrate", "serve", "serve", "serve"]);
    assert.deepEqual((await user.get("services/muster")).spec.ipFamilies, ["IPv4", "IPv6"]);
    await plane.until("the disruption budget counts the nodes, and allows one eviction", async () => {
      const { status } = await user.get("poddisruptionbudgets/muster", "apis/policy/v1");
      return status.expectedPods === 3 && status.disruptionsAllowed === 1;
    });
  });

  test("scales with one command, and the same upgrade again touches no pod", async () => {
    await user.run("kubectl scale statefulset muster --replicas 5");
    const pods = await user.rolledOut(5);
    assert.deepEqual(uidsOf(await user.runKeepingSize(5, UPGRADE)), uidsOf(pods));
  });

  test("a new image and a rollback keep the size", async () => {
    const upgraded = await user.runKeepingSize(5, `${UPGRADE} --set image.tag=build-2`);
    assert.deepEqual(imagesOf(upgraded), ["registry.example/muster:build-2"]);
    const migration = startedPods().findLast(({ spec }) => spec.containers[0].name === "migrate");
    assert.deepEqual(imagesOf([migration]), imagesOf(upgraded));

    await user.run("kubectl scale statefulset muster --replicas 2");
    const restored = await user.runKeepingSize(2, "helm rollback muster");
    assert.deepEqual(imagesOf(restored), ["registry.example/muster:build-1"]);
  });

  test("a failed migration leaves the nodes unchanged, and the next upgrade succeeds", async () => {
    const change = `${UPGRADE} --set settings.log.level=debug`;
    const oldUids = uidsOf(await user.rolledOut(2));
    statuses.jobPhase = "Failed";
    try {
      await assert.rejects(user.run(change), { stderr: /pre-upgrade hooks failed/ });
    } finally {
      statuses.jobPhase = "Succeeded";
    }
    assert.deepEqual(uidsOf(await user.rolledOut(2)), oldUids);
    assert.ok(await user.get("jobs/muster-migrate", "apis/batch/v1"), "the Job stays for its log");

    const newUids = uidsOf(await user.runKeepingSize(2, change));
    assert.ok(
      newUids.every((uid) => !oldUids.includes(uid)),
      "a changed setting replaces the pods",
    );
  });

  test("the autoscaler scales up and down to its bounds, and removing it keeps the size", async () => {
    await user.run(`${UPGRADE} --set autoscaling.enabled=true,autoscaling.minReplicas=4`);
    await user.rolledOut(4);
    await user.run(`${UPGRADE} --set autoscaling.enabled=true,autoscaling.maxReplicas=3`);
    await user.rolledOut(3);
    await user.runKeepingSize(3, UPGRADE);
  });

  test("the autoscaler starts no pod during an upgrade that stops all nodes", async () => {
    const autoscaled = `${UPGRADE} --set autoscaling.enabled=true`;
    await user.runKeepingSize(3, autoscaled);
    const countBefore = startedPods().length;

    const reason = '{.status.conditions[?(@.type=="ScalingActive")].reason}';
    const untilPaused = `kubectl wait hpa/muster --for=jsonpath='${reason}'=ScalingDisabled`;
    await upgradeStopped(user, `${untilPaused}\n${autoscaled} --set image.tag=build-3`);
    await user.rolledOut(3);

    const started = startedPods().slice(countBefore);
    const commands = started.map(({ spec }) => spec.containers[0].args[0]);
    assert.deepEqual(commands, ["migrate", "serve", "serve", "serve"]);
    assert.deepEqual(imagesOf(started), ["registry.example/muster:build-3"]);
  });
});

describe("the Kustomize overlay", () => {
  const APPLY_OWN = "-k deploy/kubernetes/overlays/own";

  async function userWithOverlay(namespace) {
    const user = await newUser(namespace);
    const [overlay] = await codeBlocks("Kustomize", "yaml");
    const inOwnNamespace = overlay.replace("namespace: muster", `namespace: ${namespace}`);
    await user.write("deploy/kubernetes/overlays/own/kustomization.yaml", inOwnNamespace);
    return user;
  }

  test("installs and scales, and applying it again keeps the size", async () => {
    const user = await userWithOverlay("overlay");
    const [applyAndScale] = await codeBlocks("Kustomize", "sh");
    await user.run(...(await codeBlocks("Secrets", "sh")), applyAndScale);
    await user.rolledOut(3);

    await user.run(...(await codeBlocks("Scaling", "sh")));
    await user.runKeepingSize(5, `kubectl apply ${APPLY_OWN}`);

    const [, , applyOwn] = await codeBlocks("Upgrading in Kubernetes", "sh");
    await upgradeStopped(user, applyOwn);
    await user.rolledOut(5);
  });

  for (const [mode, apply, afterScaling] of [
    ["client-side", "kubectl apply", ""],
    ["server-side", "kubectl apply --server-side", "--force-conflicts"],
  ]) {
    test(`the previous release's cluster upgrades with its Secret, and then becomes scalable (${mode})`, async () => {
      const user = await userWithOverlay(mode);
      const [operatorSecret, clusterSecrets] = await codeBlocks("Secrets", "sh");
      const certificatesForEachPod = (await codeBlocks("Kustomize", "sh")).at(-1);
      await user.addPreviousRelease();
      await user.run(operatorSecret, clusterSecrets, certificatesForEachPod);
      const oldImages = imagesOf(
        await user.runKeepingSize(3, `${apply} -k previous/deploy/kubernetes/overlays/cluster`),
      );

      await upgradeStopped(user, `${apply} ${afterScaling} -k deploy/kubernetes/overlays/cluster`);
      assert.notDeepEqual(imagesOf(await user.rolledOut(3)), oldImages);

      const oldFiles = (await user.get("secrets/muster-cluster-tls")).data;
      await user.run(...(await codeBlocks("Scaling an existing overlay", "sh")));
      const newFiles = (await user.get("secrets/muster-cluster-tls")).data;
      assert.deepEqual({ ...newFiles, ...oldFiles }, newFiles, "the running pods keep their files");
      assert.equal(newFiles["ca.crt"], oldFiles["ca.pem"]);
      await user.runKeepingSize(3, `${apply} ${APPLY_OWN}`);

      await user.run("kubectl scale statefulset muster --replicas 5");
      await user.runKeepingSize(5, `${apply} ${APPLY_OWN}`);
    });
  }
});
