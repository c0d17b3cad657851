using Workerd = import "/workerd/workerd.capnp";

const config :Workerd.Config = (
  services = [(name = "main", worker = .worker), (name = "disk", disk = (writable = true))],
  sockets = [(name = "http", http = (), service = "main")],
);

const worker :Workerd.Worker = (
  modules = [
    (name = "worker.mjs", esModule = embed "worker.mjs"),
    (name = "common.mjs", esModule = embed "common.mjs"),
    (name = "storage.mjs", esModule = embed "storage.mjs"),
    (name = "stubs.mjs", esModule = embed "stubs.mjs"),
    (name = "sockets.mjs", esModule = embed "sockets.mjs"),
  ],
  compatibilityDate = "2026-12-01",
  durableObjectNamespaces = [(className = "Subject", uniqueKey = "s", enableSql = true), (className = "Broken", uniqueKey = "b", enableSql = true)],
  durableObjectStorage = (localDisk = "disk"),
  bindings = [(name = "SUBJECT", durableObjectNamespace = "Subject"), (name = "BROKEN", durableObjectNamespace = "Broken")],
);
