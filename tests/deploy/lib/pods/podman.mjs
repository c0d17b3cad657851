// Translates a pod's specification into the arguments of `podman run`. A field that it does not know is an error, so that
// the chart cannot come to depend on something that was never run.

import assert from "node:assert/strict";
import { chmodSync, chownSync, mkdirSync, writeFileSync } from "node:fs";
import path from "node:path";
import { run } from "../files.mjs";

const POD_FIELDS = ["containers", "volumes", "securityContext", "terminationGracePeriodSeconds", "restartPolicy"];
const CONTAINER_FIELDS = ["name", "image", "args", "env", "ports", "volumeMounts", "securityContext", "lifecycle"];
const PROBES = ["startupProbe", "readinessProbe", "livenessProbe"];

/** There is no scheduler, API server or registry here, and the containers have no cgroups to limit their resources. */
const IGNORED_POD_FIELDS = ["affinity", "topologySpreadConstraints", "serviceAccountName"];
const IGNORED_CONTAINER_FIELDS = ["resources", "imagePullPolicy", "terminationMessagePolicy"];

/** These add a token and variables to a pod unless they are false. */
const DISABLED_POD_FIELDS = ["automountServiceAccountToken", "enableServiceLinks"];

export function assertOnlyFields(object, known) {
  const unknown = Object.keys(object).filter((field) => !known.includes(field));
  assert.deepEqual(unknown, [], "the stand-in for the kubelet does not implement these fields");
}

/** Gives Podman a store in `folder`, and loads the image archive. Returns the image's name. */
export async function loadImage(archive, folder) {
  // A nested container gets no overlay, journal or higher limits, and must leave this machine's cgroups alone.
  const files = {
    CONTAINERS_STORAGE_CONF: `
      [storage]
      driver = "vfs"
      graphroot = "${folder}/images"
      runroot = "/run/containers"`,
    CONTAINERS_CONF: `
      [containers]
      cgroups = "disabled"
      default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
      log_driver = "k8s-file"
      [network]
      network_config_dir = "${folder}/networks"
      [engine]
      runtime = "crun"
      cgroup_manager = "cgroupfs"
      events_logger = "none"
      lock_type = "file"`,
  };
  for (const [variable, content] of Object.entries(files)) {
    process.env[variable] = path.join(folder, variable);
    writeFileSync(process.env[variable], content);
  }

  const { stdout } = await run("podman", ["load", "--quiet", "--input", archive]);
  return /Loaded image.*: (\S+)/.exec(stdout)[1];
}

/** Returns the arguments that run the pod's only container, and writes its volumes to the pod's folder. */
export function runArguments(pod) {
  const { spec, container } = pod;
  assertOnlyFields(spec, [...POD_FIELDS, ...IGNORED_POD_FIELDS, ...DISABLED_POD_FIELDS]);
  assertOnlyFields(container, [...CONTAINER_FIELDS, ...PROBES, ...IGNORED_CONTAINER_FIELDS]);
  assert.equal(spec.containers.length, 1);
  for (const field of DISABLED_POD_FIELDS) assert.equal(spec[field], false, field);

  const variables = environmentOf(pod);
  return [
    ...["run", "--rm", "--pull=never", `--name=${pod.name}`],
    // Podman would add this machine's proxy variables, and make the image's volumes writable. Kubernetes need not.
    ...["--http-proxy=false", "--image-volume=ignore", "--read-only-tmpfs=false"],
    ...networkArguments(pod),
    ...securityArguments(pod),
    ...(container.volumeMounts ?? []).map((mount) => volumeArgument(pod, mount)),
    ...[...variables].map(([name, value]) => `--env=${name}=${value}`),
    container.image,
    ...(container.args ?? []).map((argument) => expand(argument, variables)),
  ];
}

/** Replaces `$(NAME)`. As in Kubernetes, `$$` is a dollar sign, and the reference to an unknown variable stays. */
function expand(text, variables) {
  return text.replaceAll(/\$\$|\$\(([^)]*)\)/g, (match, name) =>
    match === "$$" ? "$" : (variables.get(name) ?? match),
  );
}

function environmentOf(pod) {
  const variables = new Map();
  for (const { name, value = "", valueFrom } of pod.container.env ?? []) {
    const resolved = valueFrom ? referencedValue(pod, valueFrom) : expand(value, variables);
    if (resolved !== undefined) variables.set(name, resolved);
  }
  return variables;
}

/** Returns undefined for an optional key that is missing. */
function referencedValue(pod, source) {
  assertOnlyFields(source, ["fieldRef", "secretKeyRef"]);
  if (source.fieldRef) {
    const fields = { "metadata.name": pod.name, "metadata.namespace": pod.namespace, "status.podIP": pod.address };
    assert.ok(source.fieldRef.fieldPath in fields, `unknown field ${source.fieldRef.fieldPath}`);
    return fields[source.fieldRef.fieldPath];
  }

  const { name, key, optional } = source.secretKeyRef;
  const value = pod.dataOf("Secret", name)?.[key];
  assert.ok(value !== undefined || optional, `${pod.name} needs the key ${key} of the Secret ${name}`);
  return value;
}

function networkArguments(pod) {
  const search = `${pod.namespace}.svc.cluster.local svc.cluster.local cluster.local`;
  const files = {
    "resolv.conf": `search ${search}\nnameserver ${pod.nameServer}\noptions ndots:5\n`,
    hosts: `127.0.0.1 localhost\n::1 localhost\n${pod.address} ${pod.domainName ?? ""} ${pod.name}\n`,
  };

  const words = [`--network=ns:${pod.link.namespaceFile}`, `--hostname=${pod.name}`, "--no-hosts"];
  for (const [name, content] of Object.entries(files)) {
    writeFileSync(path.join(pod.folder, name), content);
    words.push(`--volume=${path.join(pod.folder, name)}:/etc/${name}:ro`);
  }
  return words;
}

function securityArguments({ spec, container }) {
  const context = { ...spec.securityContext, ...container.securityContext };
  const identity = ["runAsNonRoot", "runAsUser", "runAsGroup", "fsGroup", "fsGroupChangePolicy"];
  const limits = ["seccompProfile", "allowPrivilegeEscalation", "readOnlyRootFilesystem", "capabilities"];
  assertOnlyFields(context, [...identity, ...limits]);
  assertOnlyFields(context.capabilities, ["drop"]);
  // Podman applies its default profile unless it is told otherwise.
  assert.deepEqual(context.seccompProfile, { type: "RuntimeDefault" });

  const words = [`--user=${context.runAsUser}:${context.runAsGroup}`];
  if (context.fsGroup !== undefined) words.push(`--group-add=${context.fsGroup}`);
  if (context.readOnlyRootFilesystem) words.push("--read-only");
  if (context.allowPrivilegeEscalation === false) words.push("--security-opt=no-new-privileges");
  return [...words, ...context.capabilities.drop.map((capability) => `--cap-drop=${capability}`)];
}

function volumeArgument(pod, mount) {
  assertOnlyFields(mount, ["name", "mountPath", "readOnly"]);
  const volume = pod.spec.volumes.find(({ name }) => name === mount.name);
  assertOnlyFields(volume, ["name", "emptyDir", "configMap", "secret"]);
  const folder = path.join(pod.folder, "volumes", volume.name);
  mkdirSync(folder, { recursive: true });

  if (volume.emptyDir) chmodSync(folder, 0o777);
  if (volume.configMap) writeKeys(pod, folder, "ConfigMap", volume.configMap);
  if (volume.secret) writeKeys(pod, folder, "Secret", volume.secret);

  const isWritable = volume.emptyDir && !mount.readOnly;
  return `--volume=${folder}:${mount.mountPath}:${isWritable ? "rw" : "ro"}`;
}

/** Writes the keys of a ConfigMap or a Secret as files. They belong to root, and the pod's `fsGroup` can read them. */
function writeKeys(pod, folder, kind, source) {
  assertOnlyFields(source, ["name", "secretName", "defaultMode"]);
  const name = source.secretName ?? source.name;
  const data = pod.dataOf(kind, name);
  assert.ok(data, `${pod.name} needs the ${kind} ${name}, which does not exist when it starts`);

  const { fsGroup } = pod.spec.securityContext;
  const mode = source.defaultMode ?? 0o644;
  for (const [key, content] of Object.entries(data)) {
    const file = path.join(folder, key);
    writeFileSync(file, content);
    chownSync(file, 0, fsGroup ?? 0);
    chmodSync(file, fsGroup === undefined ? mode : mode | 0o440);
  }
}
