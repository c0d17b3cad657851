# Alerts over the metrics of nodes, for Prometheus (rule_files). Nodes are known by their metrics, whatever their job is called:
# with a job of their own it is "muster", pods that are found by their annotations share one with all others. Thresholds that
# follow from a setting name it, and are those of its default: change them with it.
#
#   promtool check rules deploy/prometheus/alerts.yaml

groups:
  - name: muster
    rules:
      - alert: MusterNodeDown
        # Of the job, or of targets that have been nodes within a day.
        expr: (up{job="muster"} or up and on (job, instance) last_over_time(muster_connections[1d])) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Its metrics cannot be fetched. Its clients reconnect to others; a single node has nobody to take over."

      - alert: MusterNobodyThere
        expr: absent((up{job="muster"} or up and on (job, instance) last_over_time(muster_connections[1d])) == 1)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No node answers"
          description: "Either all nodes are down, or Prometheus does not find them: look at its targets."

      - alert: MusterStoreRefuses
        expr: sum by (instance) (rate(muster_chunks_refused_total{reason="store_unavailable"}[5m])) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot store chunks"
          description: "Producers are refused and send again. Is the disk full, is the database reachable? The node's log says what its store answered."

      - alert: MusterStoreFails
        expr: increase(muster_store_failures_total[2m]) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "The store keeps failing {{ $labels.instance }}"
          description: "Requests are refused with store_unavailable. Is the database reachable and writable, and has its disk room? The node's log says what the store answered."

      - alert: MusterStorePoolWaits
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(muster_store_pool_wait_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Calls on {{ $labels.instance }} wait up to {{ $value | humanizeDuration }} for a connection to the store"
          description: "All connections are busy. Look for slow queries and at the database's CPU. If it has room, raise limits.store_connections_max."

      - alert: MusterStoreLockHeld
        # While one lock is held, a node that needs it times out every five seconds.
        expr: rate(muster_store_lock_timeouts_total[5m]) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} keeps finding rows locked"
          description: "The tasks that need those rows wait, and others go on. Look in pg_stat_activity for an open transaction, such as that of a psql session or a frozen node."

      - alert: MusterRuleLockWaits
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(muster_store_rule_lock_wait_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} waits up to {{ $value | humanizeDuration }} for the counters of rules"
          description: "Nodes take turns at a counter that their tasks share. Give a busy rule a `per`, use fewer and larger nodes, or move the database closer."

      - alert: MusterExpiryBehind
        expr: muster_expiry_backlog_seconds > 900
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is {{ $value | humanizeDuration }} behind with deleting expired {{ $labels.kind }}"
          description: "This is expected for a while after you shorten a retention. Otherwise the store keeps growing: look for errors in the node's log, and at the database's load."

      - alert: MusterJobFails
        expr: increase(muster_job_failures_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The background job {{ $labels.name }} keeps failing on {{ $labels.instance }}"
          description: "The job's work, such as deadlines, webhooks or erasures, waits until the job succeeds. Search the node's log for the message background job failed."

      - alert: MusterStoreDamaged
        # Damage does not heal, and a node may find it before its first scrape: so no increase is asked for.
        expr: muster_store_damaged_rows_total > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has found damaged rows in the store"
          description: "Their streams end at the last good chunk. The node's log and muster doctor name them. Check the disk and your backups; a restart of the node clears this alert."

      - alert: MusterCommitsLost
        # Every node shows the same loss for an hour, so one alert is enough.
        expr: max by (job) (muster_store_commits_lost{certainty="certain"}) > 0
        labels:
          severity: critical
        annotations:
          summary: "A failover of the database has lost acknowledged writes"
          description: "Affected tasks are held or fail. Recent messages, payments, revocations and erasures may be missing: repeat the last two. A synchronous standby prevents this."

      - alert: MusterCommitsPossiblyLost
        expr: max by (job) (muster_store_commits_lost{certainty="possible"}) > 0
        labels:
          severity: warning
        annotations:
          summary: "A failover of the database may have lost acknowledged writes"
          description: "Not every node that was writing could confirm its last commits. Nothing is lost if the standby was synchronous. Otherwise, repeat recent revocations and erasures."

      - alert: MusterDiskFull
        expr: muster_store_free_bytes < 8 * 1048576
        labels:
          severity: critical
        annotations:
          summary: "The store's volume on {{ $labels.instance }} is full"
          description: "The node refuses all writes until it has room. Enlarge the volume, or delete other files from it."

      - alert: MusterDiskAlmostFull
        # Or it will be full in six hours, at the pace of the last one.
        expr: muster_store_free_bytes < 256 * 1048576 or muster_store_free_bytes and predict_linear(muster_store_free_bytes[1h], 6 * 3600) < 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The store's volume on {{ $labels.instance }} has {{ $value | humanize1024 }}B left"
          description: "Enlarge the volume, or shorten the retention. The console's page Storage shows who stores what."

      - alert: MusterActorCrashed
        # A counter that was not there before has no increase: what is new counts as well.
        expr: increase(muster_actor_crashes_total[10m]) > 0 or (muster_actor_crashes_total > 0 unless muster_actor_crashes_total offset 10m)
        labels:
          severity: warning
        annotations:
          summary: "A {{ $labels.kind }} crashed on {{ $labels.instance }}"
          description: "It was contained and its clients came back, but it is a fault of the server: the log has where."

      # A hosted agent's code chooses its own statuses.
      - alert: MusterServerErrors
        expr: |
          sum by (instance) (rate(muster_http_requests_total{status=~"5..", route!="hosted"}[5m]))
            / sum by (instance) (rate(muster_http_requests_total[5m])) > 0.01
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} answers {{ $value | humanizePercentage }} of requests with 5xx"
          description: "503 is a store that is away, or too much at once (limits.http_requests_in_flight_max); 500 is a fault of the server."

      - alert: MusterSlowAcknowledgements
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(muster_chunk_acknowledgement_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Of a hundred chunks on {{ $labels.instance }}, one waits {{ $value | humanizeDuration }} to be stored"
          description: "An acknowledgement waits for the disk or the database: look at its latency, and at what else uses it."

      - alert: MusterSlowAnswers
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(muster_http_request_seconds_bucket[5m]))) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Of a hundred requests to {{ $labels.instance }}, one takes {{ $value | humanizeDuration }}"
          description: "Look at the store first, then at the node's CPU."

      - alert: MusterFull
        expr: sum by (instance) (rate(muster_connections_refused_total{reason="full"}[5m])) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} turns connections away"
          description: "It has as many as limits.connections_max lets in: more nodes, or a higher limit with more open files."

      - alert: MusterAlmostFull
        # limits.connections_max, of which four fifths.
        expr: muster_connections > 0.8 * 100000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize }} connections"
          description: "At limits.connections_max it turns new ones away."

      - alert: MusterStreamMemory
        # limits.stream_memory_bytes_max, of which nine tenths.
        expr: muster_stream_memory_bytes > 0.9 * 536870912
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Streams on {{ $labels.instance }} take {{ $value | humanize1024 }}B"
          description: "Above limits.stream_memory_bytes_max readers are served from the store, which is slower."

      - alert: MusterSocketsOverloaded
        expr: rate(muster_sockets_overloaded_total[5m]) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} closes sockets that cannot keep up"
          description: "What was due to them did not fit limits.outbound_queue_bytes_max. Slow clients, or a network that is full."

      - alert: MusterBroadcastsDropped
        expr: rate(muster_broadcasts_dropped_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} drops broadcasts"
          description: "A topic has more published than it can send on: presence and announcements are missed. The node's CPU is the place to look."

      - alert: MusterReadersStalled
        expr: rate(muster_readers_stalled_total[5m]) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} closes readers that take nothing"
          description: "They come back and go on from where they were; many at once are a network that loses connections silently."

  # Every node reports the whole cluster's work. Clusters that share a job differ in their namespace or their Helm release.
  - name: muster-work
    rules:
      - alert: MusterQueueWithoutWorker
        # A worker that holds a lease over REST has no connection, so running tasks count too.
        expr: |
          max by (job, namespace, kubernetes_namespace, app_kubernetes_io_instance, capability) (muster_queue_tasks_waiting) > 0
            unless max by (job, namespace, kubernetes_namespace, app_kubernetes_io_instance, capability) (muster_queue_tasks_running + muster_queue_workers) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} tasks wait for a worker with the capability {{ $labels.capability }}"
          description: "No worker for it is connected, and none of its tasks runs. Start one, or look at why the workers cannot connect."

      - alert: MusterTasksStuck
        expr: max by (job, namespace, kubernetes_namespace, app_kubernetes_io_instance) (muster_tasks_stuck) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} tasks are stuck"
          description: "They have been pending, or without their provider, for limits.provider_absent_ms. The console lists them; its page Queues shows whether workers are missing, busy, or of another owner or version."

      - alert: MusterTasksNeedRepair
        expr: sum by (job, namespace, kubernetes_namespace, app_kubernetes_io_instance, code) (increase(muster_task_warnings_total{code=~"cleanup_failed|cleanup_skipped|undo_not_run"}[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Tasks have got the warning {{ $labels.code }}"
          description: "A cleanup or an undo has not run to its end. Each task's warning says what to check."

      - alert: MusterTasksHeld
        expr: sum by (job, namespace, kubernetes_namespace, app_kubernetes_io_instance) (increase(muster_work_events_total{event="held"}[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Tasks have been held"
          description: "Running them could repeat, skip or mismatch an effect. `muster tasks --status held` lists them with the cause."

      - alert: MusterDeliveriesLost
        expr: sum by (job, namespace, kubernetes_namespace, app_kubernetes_io_instance, kind) (increase(muster_deliveries_lost_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Muster has given up on some {{ $labels.kind }}"
          description: "Their receivers may have missed them. An erasure also discards undelivered events. The node's log and the console's alerts name the webhook or the app."

      - alert: MusterHostsMissing
        expr: muster_agent_instances_waiting > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} hosted agents on {{ $labels.instance }} wait for a host"
          description: "No connected host runs their class, or has room for them. Start one, or look at why the hosts cannot connect."

      - alert: MusterUsersAtQuota
        expr: max by (job, namespace, kubernetes_namespace, app_kubernetes_io_instance) (muster_users_at_quota) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} users have reached their quota"
          description: "Their new work is refused. The console's page Storage names them: have them delete data, or raise limits.stored_bytes_per_owner_max."

      - alert: MusterOwnerlessAtQuota
        expr: max by (job, namespace, kubernetes_namespace, app_kubernetes_io_instance) (muster_stored_bytes{owner="none"} >= (muster_quota_bytes{owner="none"} > 0))
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The agents without an owner have reached their shared quota"
          description: "Their new work is refused. Delete ended tasks, give the agents an owner, or raise limits.stored_bytes_ownerless_max."

  # Of nodes that are one system: a node by itself has none of these metrics.
  - name: muster-cluster
    rules:
      - alert: MusterNodesApart
        # Fewer than give metrics themselves. Clusters that share a job differ in their namespace or their Helm release.
        expr: |
          muster_cluster_nodes < on (job, namespace, kubernetes_namespace, app_kubernetes_io_instance) group_left ()
            count by (job, namespace, kubernetes_namespace, app_kubernetes_io_instance) (muster_cluster_nodes)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} sees {{ $value }} nodes and not all there are"
          description: "What happens at the others does not reach its clients. muster cluster status says who is missing, the node's log why: an address, the network between them, a certificate that has ended."

      - alert: MusterNodeCannotWork
        expr: muster_cluster_cannot_work == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has taken itself out of the cluster"
          description: "The node cannot link to the other nodes, or has lost its own connection to the database. Its log and GET /ready say which. The node returns by itself when the cause is gone."

      - alert: MusterNodeIsolated
        expr: muster_cluster_isolated == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is cut off from other nodes"
          description: "Other nodes are running on the same database, but this node cannot reach them. Check the network between the nodes, their certificates, Redis and the cluster secret."

      - alert: MusterOwnersUnreachable
        expr: sum by (instance) (rate(muster_chunks_refused_total{reason="owner_unreachable"}[5m])) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not reach the owners of streams"
          description: "Producers are refused with owner_unreachable and send again. A node that is paused or cut off holds streams: muster cluster status shows which is suspect; restart that one."

      - alert: MusterLinksOverRedis
        # Where cluster.transport is redis there are no connections to count, and this is as it should be.
        expr: muster_cluster_links{transport="redis"} > 0 and on (job, instance) muster_cluster_connections_total
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} reaches {{ $value }} nodes only over Redis"
          description: "All works, slower, and stops when Redis does. The direct way is blocked or a certificate is not taken: the node's log says which address does not answer, and how."

      - alert: MusterLinksRefused
        expr: sum by (instance, outcome) (rate(muster_cluster_connections_total{outcome=~"broken|malformed|refused|refused_by_peer"}[5m])) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Connections of {{ $labels.instance }} with other nodes keep ending: {{ $labels.outcome }}"
          description: "broken is an address in cluster.peers where nobody answers, or a certificate that is not taken or has ended; refused is another cluster.name, a name that two nodes have, or a certificate for another node. The log has the address and the reason."

      - alert: MusterNodeMessagesDropped
        # A node that goes takes what was under way with it, once; this is more.
        expr: rate(muster_cluster_messages_dropped_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} keeps dropping messages for other nodes"
          description: "Streams and presence are put right afterwards, broadcasts are missed. A node comes and goes, or more waits for it than limits.cluster_outbox_bytes_max: look at its CPU and at the network between."

      - alert: MusterNodeSessionsReset
        # A node that starts again begins its sessions anew, once; this is more.
        expr: rate(muster_cluster_session_resets_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Sessions of {{ $labels.instance }} with other nodes keep beginning anew"
          description: "Each time all of presence and of interest is told again. Either what waits for a node does not fit limits.cluster_outbox_bytes_max, or nodes restart: look at their uptime and logs."

      - alert: MusterNodeOutbox
        # limits.cluster_outbox_bytes_max, which is that of one other node, of which four fifths.
        expr: muster_cluster_outbox_bytes > 0.8 * 67108864
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize1024 }}B wait on {{ $labels.instance }} for other nodes"
          description: "At limits.cluster_outbox_bytes_max for one of them the session with it begins anew and what waits is dropped. It does not take what it is sent: its CPU, or the network between."

      - alert: MusterSlowLinks
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(muster_cluster_round_trip_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Of a hundred round trips from {{ $labels.instance }} to other nodes, one takes {{ $value | humanizeDuration }}"
          description: "Chunks that come to a node other than their stream's owner wait for that long. Look at the network between the nodes, and at their CPU."

      - alert: MusterRedisAway
        # A node that is given no Redis has neither reached nor missed one.
        expr: muster_cluster_redis_up == 0 and (muster_cluster_redis_connected_total > 0 or muster_cluster_redis_failed_total > 0)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not reach Redis"
          description: "Nothing is lost while nodes are linked directly, but there is no way around any more. With cluster.transport = redis there is no other: then nodes do not see each other. The log says what Redis answered."

      - alert: MusterRedisOverloaded
        expr: sum by (instance) (rate(muster_cluster_redis_dropped_total{reason="full"}[5m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Redis does not take what {{ $labels.instance }} gives it"
          description: "More waits than limits.cluster_redis_queue_bytes_max; frames are sent again, later. Look at what else uses this Redis, and why nodes need it."

      - alert: MusterNodeFramesRefused
        expr: |
          sum by (instance, reason) (rate(muster_cluster_frames_refused_total[5m])) > 0
            or sum by (instance, reason) (rate(muster_cluster_redis_refused_total{reason!="repeated"}[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not listen to what it is sent as from other nodes: {{ $labels.reason }}"
          description: "membership is two processes with one name; version is a node too old to speak with; cluster is another cluster.name; forged and malformed is whoever writes to this Redis without this cluster's MUSTER_CLUSTER_SECRET. The log has who it was."

      - alert: MusterVersionsDiffer
        expr: rate(muster_cluster_messages_passed_over_total[5m]) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is told things it does not know"
          description: "It is older than others. While versions change that is normal; by now the change should be over: bring this node to the version of the others."

      - alert: MusterPresenceIncomplete
        expr: sum by (instance, what) (rate(muster_presence_refused_total[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Not all presence of other nodes is shown on {{ $labels.instance }}: {{ $labels.what }}"
          description: "entries are more than limits.presence_entries_per_peer_max or limits.presence_bytes_per_peer_max; too_large is above limits.presence_piece_bytes_max; events and inbox are limits.presence_tells_bytes_max and limits.presence_inbox_bytes_max, and CPU that is short."
