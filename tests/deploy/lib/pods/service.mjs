// What a Service does for its pods: DNS records if it is headless, and otherwise a proxy to those that are ready.

import { randomInt } from "node:crypto";
import { once } from "node:events";
import net from "node:net";
import { pipeline } from "node:stream/promises";
import { authority } from "./network.mjs";

function endpointsOf(service, pods) {
  const { selector, publishNotReadyAddresses } = service.spec;
  const isSelected = (pod) => Object.entries(selector).every(([label, value]) => pod.labels[label] === value);
  return pods.filter((pod) => isSelected(pod) && (pod.isReady || publishNotReadyAddresses));
}

/** A headless Service's name has the addresses of all its pods, and each of its StatefulSet's pods has a name below it. */
export function headlessRecords(service, namespace, pods) {
  const serviceName = `${service.metadata.name}.${namespace}.svc.cluster.local`;
  const records = [];
  for (const { name, domainName, address } of endpointsOf(service, pods)) {
    records.push({ name: serviceName, address });
    if (domainName === `${name}.${serviceName}`) records.push({ name: domainName, address });
  }
  return records;
}

/**
 * Listens on the Service's first port for one client, and returns the URL. As with `sessionAffinity: ClientIP`, new
 * connections go to the client's pod while that is ready, and then to another. Open connections stay where they are.
 */
export async function startProxy({ service, address, currentPods, firstPod }) {
  const [{ port, targetPort = port }] = service.spec.ports;
  let pod = firstPod;

  const proxy = net.createServer({ allowHalfOpen: true, noDelay: true }, (client) => {
    const endpoints = endpointsOf(service, currentPods());
    if (endpoints.length === 0) {
      client.resetAndDestroy();
      return;
    }

    if (!endpoints.includes(pod)) pod = endpoints[randomInt(endpoints.length)];
    const upstream = net.connect({ host: pod.address, port: pod.port(targetPort), allowHalfOpen: true, noDelay: true });
    // An error closes both sides, and the client has to cope with that.
    pipeline(client, upstream).catch(() => {});
    pipeline(upstream, client).catch(() => {});
  });
  await once(proxy.listen(port, address), "listening");
  return `http://${authority(address, port)}`;
}
