# Which files of JavaScript tests belong to which part of scripts/test. A file that no heavy part names is in `clients`.

heavy_parts=(packages deploy browsers scale faults)

# files_of PART: one line for each run, in the form that run.mjs takes.
files_of() {
  case $1 in
    packages)
      lines tests/deploy/{packages,image}.test.mjs tests/{libraries/packages,hosted/package}.test.mjs
      lines tests/manual/{connect,examples}.test.mjs tests/rest/generated-clients.test.mjs
      ;;
    deploy)
      lines tests/deploy/*.test.mjs | grep -vxFf <(files_of packages)
      lines tests/store/postgres-providers.test.mjs
      ;;
    browsers) lines tests/{console/pages,doors/example,projects/chat}.test.mjs ;;
    scale) lines tests/{console/scale,hosted/scale,access/tenants,cluster/joins,bench/peer}.test.mjs ;;
    faults) lines tests/chaos/*.test.mjs tests/{hosted/partition,cluster/rolling-restart,libraries/outages}.test.mjs ;;
    clients)
      # Copying a store needs both stores, so that file runs only with PostgreSQL.
      lines sdk/tests/*.test.mjs tests/*/*.test.mjs | grep -vxF tests/compat/copy.test.mjs |
        grep -vxFf <(for part in "${heavy_parts[@]}"; do files_of "$part"; done)
      second_store_files
      ;;
  esac
}

# The files that show what clients see of the store run on PostgreSQL too, and two of them behind PgBouncer.
second_store_files() {
  lines postgres:tests/tasks/{tasks,waits,report}.test.mjs postgres:tests/queues/{claims,matching}.test.mjs
  lines postgres:tests/streams/{streams,replay,crashes,parts,packed}.test.mjs postgres:tests/conversations/conversations.test.mjs
  lines postgres:tests/store/{erasure,retention,quotas}.test.mjs postgres:tests/compat/{releases,copy}.test.mjs
  lines postgres:tests/{console/admin-api,rest/null-characters,hosted/durable}.test.mjs
  lines pooled:tests/streams/{parts,packed}.test.mjs
}

lines() {
  printf '%s\n' "$@"
}
