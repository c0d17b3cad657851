#!/usr/bin/env bash
# Installs the rivals if they are missing, and runs main.mjs, or BENCH_MAIN, on TEST_MUSTER_BIN in a network that has only loopback.
set -euo pipefail
here=$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")
PATH=$PATH:/usr/sbin:/sbin
if [[ $here/package-lock.json -nt $here/node_modules/.package-lock.json ]]; then
  # An install script of Restate's would report the installation.
  npm --prefix "$here" ci --ignore-scripts --silent --no-audit --no-fund
fi
# Restate's check for a newer release has no switch.
network=(--net)
((EUID == 0)) || network+=(--map-current-user --keep-caps)
exec unshare "${network[@]}" sh -c 'ip link set lo up && exec "$@"' sh node "$here/${BENCH_MAIN:-main.mjs}" "$@"
