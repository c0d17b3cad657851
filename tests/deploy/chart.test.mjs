// What the Helm chart renders. It agrees with deploy/kubernetes, so kubernetes.test.mjs covers the chart too.

import assert from "node:assert/strict";
import { cp, mkdir, readFile, writeFile } from "node:fs/promises";
import path from "node:path";
import { after, before, describe, test } from "node:test";
import { muster, scratch } from "../harness/cli.mjs";
import { configuration, deploy, documents, LEAVE_MS, root, run, text, tool, yaml } from "./lib/files.mjs";
import { codeBlocks } from "./lib/manual.mjs";

const chart = path.join(deploy, "helm/muster");
const CLUSTER = { cluster: { enabled: true } };

let files;
before(async () => (files = await scratch()));
after(() => files.remove());

/** Renders the chart with one values file for each element of `values`. */
async function renderText(values, release = "muster") {
  const args = ["template", release, chart, "--kube-version=1.30.0"];
  for (const [index, content] of values.entries()) {
    await writeFile(files.file(`values-${index}.json`), JSON.stringify(content));
    args.push("--values", files.file(`values-${index}.json`));
  }
  return (await run("helm", args)).stdout;
}

const render = async (...values) => documents(await renderText(values));

function find(objects, kind, name = "muster") {
  const found = objects.find((object) => object.kind === kind && object.metadata.name === name);
  assert.ok(found, `${kind} ${name}`);
  return found;
}

const podOf = (workload) => workload.spec.template.spec;

/** Returns all settings that a node reads from a ConfigMap. */
async function settingsIn(configMap) {
  await writeFile(files.file("muster.toml"), configMap.data["muster.toml"]);
  const { ok, settings, stderr } = await configuration({ file: files.file("muster.toml") });
  assert.ok(ok, stderr);
  return settings;
}

describe("the chart agrees with the Kustomize files", () => {
  async function kustomize(name, overlay, components) {
    await cp(path.join(deploy, "kubernetes"), files.file(name), { recursive: true });
    const folder = files.file(`${name}/overlays/own`);
    await mkdir(folder);
    const kustomization = {
      resources: [`../${overlay}`],
      components: components.map((component) => `../../components/${component}`),
    };
    await writeFile(path.join(folder, "kustomization.yaml"), JSON.stringify(kustomization));
    return documents((await run("kubectl", ["kustomize", folder])).stdout);
  }

  /** Removes what only one of the tools needs, and the order of lists in which order has no meaning. */
  function withoutToolDetails(key, value) {
    if (key === "app.kubernetes.io/instance" || key === "checksum/settings") return undefined;
    if (key === "configMap") return { name: "muster" };
    if (key === "env") return Object.fromEntries(value.map((variable) => [variable.name, variable]));
    // Kustomize copies its label to the volume claims.
    if (key === "volumeClaimTemplates") return value.map(({ metadata, spec }) => ({ name: metadata.name, spec }));
    return value;
  }

  async function comparable(objects) {
    const byName = {};
    for (const object of objects) {
      if (object.kind === "ConfigMap") {
        byName.settings = await settingsIn(object);
      } else {
        byName[`${object.kind} ${object.metadata.name}`] = JSON.parse(JSON.stringify(object, withoutToolDetails));
      }
    }
    return byName;
  }

  const cases = [
    { name: "single", values: {}, overlay: "single", components: [] },
    { name: "cluster", values: CLUSTER, overlay: "cluster", components: ["node-scaling"] },
    {
      name: "cert-manager",
      values: { cluster: { enabled: true, certManager: true } },
      overlay: "cluster",
      components: ["cert-manager", "node-scaling"],
    },
  ];
  for (const { name, values, overlay, components } of cases) {
    test(name, async () => {
      const expected = await comparable(await kustomize(name, overlay, components));
      assert.deepEqual(await comparable(await render(values)), expected);
    });
  }
});

test("the chart passes Helm's linter, and has the server's version", async () => {
  await run("helm", ["lint", "--strict", "--kube-version=1.30.0", chart]);

  const [, version] = /^version = "(.*)"$/m.exec(await readFile(path.join(root, "Cargo.toml"), "utf8"));
  const metadata = yaml(await text("helm/muster/Chart.yaml"));
  assert.deepEqual([metadata.version, metadata.appVersion], [version, version]);
});

test("the optional objects are valid for the oldest supported Kubernetes", async () => {
  const values = {
    ...CLUSTER,
    image: { pullSecrets: ["registry"] },
    autoscaling: { enabled: true },
    migration: { enabled: true, grantTo: "muster" },
    ingress: { enabled: true, className: "nginx", host: "muster.example", tlsSecret: "tls" },
    monitoring: { grafanaDashboard: true },
    serviceAccountAnnotations: { role: "files" },
    nodeSelector: { pool: "realtime" },
    tolerations: [{ key: "pool", operator: "Exists" }],
  };
  await writeFile(files.file("all.yaml"), await renderText([values]));
  await run(tool("venv/bin/kubernetes-validate"), ["--strict", "--quiet", "-k", "1.30", files.file("all.yaml")]);
});

test("values that cannot work are rejected with the reason", async () => {
  const cases = [
    [{ replicas: 3 }, /replicas.*not allowed/],
    [{ cluster: { enabled: "yes" } }, /boolean/],
    [{ autoscaling: { enabled: true } }, /autoscaling.enabled requires cluster.enabled/],
    [{ migration: { enabled: true } }, /migration.enabled requires cluster.enabled/],
    [{ ...CLUSTER, autoscaling: { minReplicas: 3, maxReplicas: 3 } }, /only with autoscaling.enabled/],
    [{ ...CLUSTER, migration: { enabled: true } }, /requires migration.grantTo/],
    [{ ...CLUSTER, migration: { enabled: true, secret: "muster-stores", grantTo: "node" } }, /would not use the role/],
    [{ ingress: { enabled: true } }, /requires ingress.host/],
    [{ httpRoute: { enabled: true } }, /requires httpRoute.parentRefs/],
    [{ settings: { store: { url: "postgres://muster:password@db/muster" } } }, /store.url is not allowed.*Secret/],
    [{ settings: { oidc: { client_secret: "secret" } } }, /client_secret is not allowed.*Secret/],
    [{ settings: { http: { listen: "0.0.0.0:80" } } }, /http.listen is not allowed/],
    [{ settings: { http: { tls_key: "key.pem" } } }, /http.tls_key is not allowed.*plain HTTP/],
    [{ settings: { http: { origins: [null] } } }, /http.origins has a null/],
    [{ settings: { drain: { timeout_ms: "60s" } } }, /timeout_ms must be a number of milliseconds/],
    [{ settings: { oidc: { client_id: 1234 } } }, /client_id.*string/],
    [{ settings: { limits: { connects_per_ip: { burst: 2 ** 53 } } } }, /connects_per_ip has a number so large/],
  ];
  for (const [values, reason] of cases) await assert.rejects(render(values), { stderr: reason });
  await assert.rejects(renderText([], "x".repeat(46)), { stderr: /name is too long/ });
  for (const release of ["2026", "1prod", "prod.eu"]) {
    await assert.rejects(renderText([], release), { stderr: /must start with a letter and contain no dots/ });
  }
});

test("a null leaves a setting at the node's default", async () => {
  const objects = await render({ settings: { log: { level: null }, limits: { ip_limit_exempt: null } } });
  const settings = await settingsIn(find(objects, "ConfigMap"));
  assert.equal(settings["log.level"], "info");
  assert.notEqual(settings["limits.ip_limit_exempt"], "[]");
});

test("large numbers, tables and any text reach the node unchanged", async () => {
  const prefix = 'a"\\\n[x] <é> {{ .Release.Name }} $(POD_NAME)';
  const limits = { stream_memory_bytes_max: 8_589_934_592, connects_per_ip: { tokens: 7, period_ms: 1_000, burst: 9 } };
  const objects = await render({ settings: { limits, files: { prefix } } });

  const settings = await settingsIn(find(objects, "ConfigMap"));
  assert.equal(settings["limits.stream_memory_bytes_max"], 8_589_934_592);
  assert.equal(settings["limits.connects_per_ip.burst"], 9);
  const { stdout } = await muster(["config", "--config", files.file("muster.toml")]);
  const script = "import sys, tomllib; print(tomllib.loads(sys.argv[1])['files']['prefix'], end='')";
  assert.equal((await run("python3", ["-c", script, stdout])).stdout, prefix);
});

test("a longer drain gets a longer grace period", async () => {
  const pod = podOf(find(await render({ settings: { drain: { timeout_ms: 120_999 } } }), "StatefulSet"));
  const pauseMs = pod.containers[0].lifecycle.preStop.sleep.seconds * 1_000;
  assert.ok(pauseMs + 5_000 + 120_999 + LEAVE_MS < pod.terminationGracePeriodSeconds * 1_000);
});

test("the manual's values for sign-in are settings that a node accepts", async () => {
  const examples = [...(await codeBlocks("Helm", "yaml")), ...(await codeBlocks("Staff sign-in", "yaml"))];
  const objects = await render(...examples.map(yaml));

  assert.equal((await settingsIn(find(objects, "ConfigMap")))["oidc.issuer"], "https://login.example");
  const { env } = podOf(find(objects, "StatefulSet")).containers[0];
  const { valueFrom } = env.find(({ name }) => name === "MUSTER_OIDC_CLIENT_SECRET");
  assert.deepEqual(valueFrom.secretKeyRef, { name: "muster-oidc", key: "client-secret" });
});

test("only the Job gets the privileged role, and it shares the nodes' settings and files", async () => {
  const variable = { name: "MUSTER_STORE_TLS_CA", value: "/etc/postgres/ca.crt" };
  const mount = { name: "postgres", mountPath: "/etc/postgres" };
  const volume = { name: "postgres", secret: { secretName: "postgres-ca" } };
  const objects = await render(CLUSTER, {
    migration: { enabled: true, grantTo: "a $(MUSTER_STORE_URL)" },
    extraEnv: [variable],
    extraVolumeMounts: [mount],
    extraVolumes: [volume],
  });
  const job = podOf(find(objects, "Job", "muster-migrate"));
  const node = podOf(find(objects, "StatefulSet"));

  assert.deepEqual(job.containers[0].args, ["migrate", "--grant-to=a $$(MUSTER_STORE_URL)"]);
  assert.doesNotMatch(JSON.stringify(node), /muster-migration/);
  assert.equal(node.containers[0].env.find(({ name }) => name === "MUSTER_STORE_MIGRATE").value, "false");
  assert.deepEqual(find(objects, "ConfigMap", "muster-migrate").data, find(objects, "ConfigMap").data);
  for (const { containers, volumes } of [job, node]) {
    assert.deepEqual(
      [containers[0].env.at(-1), containers[0].volumeMounts.at(-1), volumes.at(-1)],
      [variable, mount, volume],
    );
  }
});

test("the Job has its own annotations and service account", async () => {
  const [example] = await codeBlocks("Migrating in a Job", "yaml");
  const objects = await render(CLUSTER, yaml(example), { migration: { serviceAccount: "owner" } });

  const { metadata, spec } = find(objects, "Job", "muster-migrate").spec.template;
  assert.deepEqual(metadata.annotations, { "sidecar.istio.io/inject": "false" });
  assert.equal(spec.serviceAccountName, "owner");
  assert.doesNotMatch(JSON.stringify(find(objects, "StatefulSet")), /istio|"owner"|"muster-stores"/);
});

test("without Redis, the nodes need none of its secrets", async () => {
  const node = find(await render({ cluster: { enabled: true, redis: false } }), "StatefulSet");
  assert.doesNotMatch(JSON.stringify(node), /redis-url|MUSTER_CLUSTER_SECRET/);
});

test("the routes lead to the nodes, and outwait an idle WebSocket", async () => {
  const objects = await render(CLUSTER, {
    ingress: { enabled: true, host: "muster.example", annotations: { team: "platform" } },
    httpRoute: { enabled: true, parentRefs: [{ name: "public" }] },
  });
  const { labels } = find(objects, "StatefulSet").spec.template.metadata;
  const idleMs = (await settingsIn(find(objects, "ConfigMap")))["limits.socket_idle_timeout_ms"];

  const hashedPaths = [];
  for (const { metadata, spec } of objects.filter(({ kind }) => kind === "Ingress")) {
    const [route] = spec.rules[0].http.paths;
    assert.deepEqual(find(objects, "Service", route.backend.service.name).spec.selector, labels);
    assert.ok(metadata.annotations["nginx.ingress.kubernetes.io/proxy-read-timeout"] * 1_000 > idleMs);
    assert.equal(metadata.annotations["nginx.ingress.kubernetes.io/proxy-next-upstream"], "off");
    assert.equal(metadata.annotations.team, "platform");
    if (metadata.annotations["nginx.ingress.kubernetes.io/upstream-hash-by"]) hashedPaths.push(route.path);
  }
  assert.deepEqual(hashedPaths, ["/mcp"]);

  const [{ backendRefs, timeouts }] = find(objects, "HTTPRoute").spec.rules;
  assert.equal(find(objects, "Service", backendRefs[0].name).spec.ports[0].port, backendRefs[0].port);
  assert.deepEqual(timeouts, { request: "0s" });

  const [policy] = await codeBlocks("Gateways", "yaml");
  const [{ kind, name }] = yaml(policy).spec.targetRefs;
  assert.equal(find(objects, kind, name).spec.rules[0].matches[0].path.value, "/mcp");
});

test("monitoring has the alerts, the dashboard, and the job's name that the alerts need", async () => {
  const labels = { release: "prometheus" };
  const objects = await render({ monitoring: { prometheusOperator: true, grafanaDashboard: true, labels } });

  const rules = find(objects, "PrometheusRule");
  assert.deepEqual(rules.spec, yaml(await text("prometheus/alerts.yaml")));
  assert.equal(rules.metadata.labels.release, "prometheus");
  assert.equal(
    find(objects, "ConfigMap", "muster-dashboard").data["muster.json"],
    await text("grafana/dashboard.json"),
  );

  const monitor = find(objects, "PodMonitor").spec;
  const pods = find(objects, "StatefulSet").spec.template;
  assert.deepEqual(monitor.selector.matchLabels, pods.metadata.labels);
  assert.equal(pods.metadata.labels[monitor.jobLabel], "muster");
  assert.deepEqual(monitor.podTargetLabels, ["app.kubernetes.io/instance"]);
  assert.ok(pods.spec.containers[0].ports.some(({ name }) => name === monitor.podMetricsEndpoints[0].port));
});

test("two releases in one namespace share no object, and their nodes look for different peers", async () => {
  const values = {
    cluster: { enabled: true, certManager: true },
    autoscaling: { enabled: true },
    migration: { enabled: true, grantTo: "muster" },
    httpRoute: { enabled: true, parentRefs: [{ name: "public" }] },
    ingress: { enabled: true, host: "muster.example" },
    monitoring: { prometheusOperator: true, grafanaDashboard: true },
  };
  const objects = documents(await renderText([values], "staging"));

  for (const { metadata } of objects) assert.match(metadata.name, /^staging-muster/);
  const { containers, volumes } = podOf(find(objects, "StatefulSet", "staging-muster"));
  const writtenSecrets = objects.filter(({ kind }) => kind === "Certificate").map(({ spec }) => spec.secretName);
  assert.deepEqual(writtenSecrets, ["staging-muster-cluster-ca", "staging-muster-cluster-tls"]);
  assert.equal(volumes.find(({ name }) => name === "cluster").secret.secretName, "staging-muster-cluster-tls");

  const { env } = containers[0];
  assert.equal(env.find(({ name }) => name === "MUSTER_CLUSTER_DNS").value, "staging-muster-headless:4100");
  const { selector } = find(objects, "Service", "staging-muster-headless").spec;
  assert.equal(selector["app.kubernetes.io/instance"], "staging");
});
