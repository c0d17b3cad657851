# Which files of JavaScript tests belong to which part of scripts/test. A file that no heavy part names is in `clients`.

heavy_parts=(protocols access hosted postgres cluster failover operations examples packages deploy browsers scale faults)

# files_of PART: one line for each run, in the form that run.mjs takes.
files_of() {
  case $1 in
    clients)
      # Copying a store needs both stores, so that file runs only with PostgreSQL.
      lines sdk/tests/*.test.mjs tests/*/*.test.mjs | not_in "${heavy_parts[@]}" | grep -vxF tests/compat/copy.test.mjs
      lines postgres:tests/{queues/claims,conversations/conversations,tasks/named-provider}.test.mjs
      ;;
    protocols)
      lines tests/rest/{http2,hangups,openapi}.test.mjs tests/phoenix/{websocket-frames,longpoll-clients}.test.mjs
      lines tests/mcp/{sessions,resuming}.test.mjs tests/protocol-endpoints/{mcp-conformance,versions,relay-faults,providers}.test.mjs
      lines tests/streams/{event-source,rates,chunk-lines}.test.mjs tests/{messages/retries,agents/offline-agents}.test.mjs
      lines tests/libraries/channel-patterns.test.mjs
      ;;
    access) lines tests/access/{access,leaks,tenants,shared-address,end-user-defaults,end-user-shares}.test.mjs ;;
    hosted)
      lines tests/hosted/{durable,hooks,instances,marketplace,owners,rust}.test.mjs tests/libraries/{hosted,steps-hosted,fleet-hosted}.test.mjs
      lines tests/projects/{differential,library-agent}.test.mjs
      ;;
    postgres)
      lines postgres:tests/{tasks/{tasks,report,steps,waits,list-filters},libraries/steps-rust}.test.mjs
      lines postgres:tests/queues/{events,matching,tags,rules,schedules,usage}.test.mjs
      lines postgres:tests/streams/{streams,replay,crashes,packed}.test.mjs pooled:tests/streams/{parts,packed}.test.mjs
      lines postgres:tests/store/{damage,damage-outside-tasks,erasure,retention,quotas,restore}.test.mjs
      lines postgres:tests/{files/{transfers,holders},conversations/{lists,states}}.test.mjs
      lines postgres:tests/{tasks/{cleanups,undos,retries,named-workers},operations/failing-store}.test.mjs
      lines postgres:tests/compat/{previous-store,earlier-stores,copy}.test.mjs
      lines {,postgres:}tests/store/{upgrades,rewrites}.test.mjs
      lines postgres:tests/{console/{admin-api,deals,map-api,tasks},rest/null-characters,hosted/durable,money/{recovery,strangers,invitations}}.test.mjs
      lines tests/{store/{postgres-providers,round-trips,separate-migration},queues/query-plans,tasks/statement-count}.test.mjs
      ;;
    cluster)
      lines tests/*/*cluster.test.mjs | not_in faults
      lines tests/{cluster/node-failures,cluster/clocks,rest/idempotency-failures}.test.mjs
      ;;
    failover)
      lines tests/chaos/{lossy-failover,failures}.test.mjs tests/cluster/membership.test.mjs
      lines tests/store/{failover,lost-commits,moves}.test.mjs tests/{streams,realtime}/failover.test.mjs
      ;;
    operations)
      lines tests/{operations,console,store}/*.test.mjs | not_in postgres cluster failover browsers scale
      lines tests/compat/earlier-stores.test.mjs
      lines tests/{files/{bucket,bucket-client},commands/{fleet,doctor-and-bench,spellings,watch}}.test.mjs
      ;;
    examples)
      lines tests/manual/*.test.mjs | not_in packages
      lines tests/examples/fleet.test.mjs
      lines tests/frameworks/*.test.mjs tests/compat/frameworks.test.mjs tests/libraries/{parked-check,typed-checks,reference-examples}.test.mjs
      lines tests/{libraries/examples,libraries/example-workers,libraries/test-kit,projects/site,commands/demo}.test.mjs
      ;;
    packages)
      lines tests/deploy/{packages,image,release,registry,pods}.test.mjs tests/{libraries/packages,hosted/package}.test.mjs
      lines tests/manual/{connect,examples,quick-start}.test.mjs tests/rest/generated-clients.test.mjs
      ;;
    deploy) lines tests/deploy/*.test.mjs | not_in packages ;;
    browsers)
      lines tests/{console/{pages,oidc-browser},protocol-endpoints/example,examples/assistant,front-ends/pages,projects/chat}.test.mjs
      lines tests/libraries/language-features.test.mjs
      ;;
    scale)
      lines tests/{console/scale,hosted/scale,cluster/joins,bench/peer}.test.mjs
      lines tests/{protocol-endpoints/attachments,rest/large-documents,phoenix/longpoll-load}.test.mjs
      lines tests/streams/{slow-readers,fan-out}.test.mjs tests/realtime/{large-rooms,untracked-subscribers}.test.mjs
      lines tests/{protocol-endpoints/random,hosted/limits,phoenix/socket-limits}.test.mjs
      lines {,postgres:}tests/tasks/many-undos.test.mjs
      ;;
    faults)
      lines tests/chaos/*.test.mjs | not_in failover
      lines tests/libraries/lost-commits.test.mjs tests/hosted/{partition,failures}.test.mjs tests/cluster/rolling-restart.test.mjs
      lines tests/libraries/{outages,kills,network,older-values,{fleet,long-running}-{python,typescript,rust}}.test.mjs tests/streams/crashes.test.mjs
      lines tests/compat/upgrade.test.mjs
      lines tests/scenarios/*.test.mjs tests/libraries/saga-{python,typescript,rust}.test.mjs
      ;;
  esac
}

# not_in PART...: leaves the files of these parts out of its input.
not_in() {
  local part
  grep -vxFf <(for part; do files_of "$part"; done)
}

lines() {
  printf '%s\n' "$@"
}
