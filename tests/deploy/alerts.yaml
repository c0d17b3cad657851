# What the alerts of deploy/prometheus/alerts.yaml say of given metrics: promtool test rules.
rule_files:
  - ../../deploy/prometheus/alerts.yaml
evaluation_interval: 1m

tests:
  - name: a node that is there and does its work is no news
    interval: 1m
    input_series:
      - {series: 'up{job="muster", instance="a"}', values: "1x60"}
      - {series: 'muster_actor_crashes_total{job="muster", instance="a", kind="join"}', values: "3x60"}
      - {series: 'muster_http_requests_total{job="muster", instance="a", status="200"}', values: "0+600x60"}
      - {series: 'muster_http_requests_total{job="muster", instance="a", status="503"}', values: "0+1x60"}
      - {series: 'muster_chunks_refused_total{job="muster", instance="a", reason="rate_limited"}', values: "0+10x60"}
      - {series: 'muster_connections_refused_total{job="muster", instance="a", reason="rate"}', values: "0+10x60"}
      - {series: 'muster_connections{job="muster", instance="a"}', values: "79000x60"}
      - {series: 'muster_stream_memory_bytes{job="muster", instance="a"}', values: "400000000x60"}
      - {series: 'muster_chunk_acknowledgement_seconds_bucket{job="muster", instance="a", le="0.256"}', values: "0+1000x60"}
      - {series: 'muster_chunk_acknowledgement_seconds_bucket{job="muster", instance="a", le="+Inf"}', values: "0+1000x60"}
      - {series: 'muster_http_request_seconds_bucket{job="muster", instance="a", le="0.512"}', values: "0+1000x60"}
      - {series: 'muster_http_request_seconds_bucket{job="muster", instance="a", le="+Inf"}', values: "0+1000x60"}
      - {series: 'muster_broadcasts_dropped_total{job="muster", instance="a"}', values: "7x60"}
      - {series: 'muster_sockets_overloaded_total{job="muster", instance="a"}', values: "0+1x60"}
      - {series: 'muster_readers_stalled_total{job="muster", instance="a"}', values: "0+10x60"}
      # Queues that are idle, leased over REST, and served at another node; and no quota.
      - {series: 'muster_queue_tasks_waiting{job="muster", instance="a", capability="idle"}', values: "0x60"}
      - {series: 'muster_queue_tasks_running{job="muster", instance="a", capability="idle"}', values: "0x60"}
      - {series: 'muster_queue_workers{job="muster", instance="a", capability="idle"}', values: "0x60"}
      - {series: 'muster_queue_tasks_waiting{job="muster", instance="a", capability="leased"}', values: "5x60"}
      - {series: 'muster_queue_tasks_running{job="muster", instance="a", capability="leased"}', values: "1x60"}
      - {series: 'muster_queue_workers{job="muster", instance="a", capability="leased"}', values: "0x60"}
      - {series: 'muster_queue_tasks_waiting{job="muster", instance="a", capability="busy"}', values: "5x60"}
      - {series: 'muster_queue_tasks_running{job="muster", instance="a", capability="busy"}', values: "0x60"}
      - {series: 'muster_queue_workers{job="muster", instance="a", capability="busy"}', values: "0x60"}
      - {series: 'muster_queue_tasks_waiting{job="muster", instance="b", capability="busy"}', values: "5x60"}
      - {series: 'muster_queue_tasks_running{job="muster", instance="b", capability="busy"}', values: "0x60"}
      - {series: 'muster_queue_workers{job="muster", instance="b", capability="busy"}', values: "1x60"}
      - {series: 'muster_stored_bytes{job="muster", instance="a", owner="none"}', values: "9x60"}
      - {series: 'muster_quota_bytes{job="muster", instance="a", owner="none"}', values: "0x60"}
      - {series: 'muster_tasks_stuck{job="muster", instance="a"}', values: "0x37 1x22"}
      - {series: 'muster_store_failures_total{job="muster", instance="a"}', values: "0x37 1x22"}
      - {series: 'muster_store_damaged_rows_total{job="muster", instance="a"}', values: "0x60"}
      - {series: 'muster_job_failures_total{job="muster", instance="a", name="deadlines"}', values: "0x36 1x23"}
      - {series: 'muster_task_warnings_total{job="muster", instance="a", code="option_ignored"}', values: "0+1x60"}
      - {series: 'muster_deliveries_lost_total{job="muster", instance="a", kind="webhook_events"}', values: "3x60"}
      - {series: 'muster_store_commits_lost{job="muster", instance="a", certainty="certain"}', values: "0x60"}
      - {series: 'muster_store_commits_lost{job="muster", instance="a", certainty="possible"}', values: "0x60"}
      - {series: 'muster_store_lock_timeouts_total{job="muster", instance="a"}', values: "0+1x60"}
      - {series: 'muster_expiry_backlog_seconds{job="muster", instance="a", kind="streams"}', values: "60x60"}
      - {series: 'muster_store_free_bytes{job="muster", instance="a"}', values: "9000000000-1000000x60"}
      # Two nodes of a cluster, shortly after another has gone: a is given no Redis, b has no other way.
      - {series: 'muster_cluster_nodes{job="muster", instance="a"}', values: "2x60"}
      - {series: 'muster_cluster_nodes{job="muster", instance="b"}', values: "2x60"}
      - {series: 'muster_cluster_isolated{job="muster", instance="a"}', values: "0x39 1x20"}
      - {series: 'muster_cluster_cannot_work{job="muster", instance="a"}', values: "0x39 1x20"}
      - {series: 'muster_cluster_links{job="muster", instance="a", transport="direct"}', values: "1x60"}
      - {series: 'muster_cluster_links{job="muster", instance="a", transport="redis"}', values: "0x29 1x30"}
      - {series: 'muster_cluster_connections_total{job="muster", instance="a", outcome="linked"}', values: "0+1x60"}
      - {series: 'muster_cluster_connections_total{job="muster", instance="a", outcome="linked_already"}', values: "0+10x60"}
      - {series: 'muster_cluster_connections_total{job="muster", instance="a", outcome="broken"}', values: "0x37 30x22"}
      - {series: 'muster_chunks_refused_total{job="muster", instance="a", reason="unauthorized"}', values: "0+10x60"}
      - {series: 'muster_chunks_refused_total{job="muster", instance="a", reason="owner_unreachable"}', values: "0x38 9x21"}
      - {series: 'muster_cluster_messages_dropped_total{job="muster", instance="a"}', values: "0x37 100x22"}
      - {series: 'muster_cluster_session_resets_total{job="muster", instance="a"}', values: "0x37 2x22"}
      - {series: 'muster_cluster_messages_passed_over_total{job="muster", instance="a"}', values: "0x25 5+5x35"}
      - {series: 'muster_cluster_outbox_bytes{job="muster", instance="a"}', values: "53000000x37 54000000x22"}
      - {series: 'muster_cluster_round_trip_seconds_bucket{job="muster", instance="a", le="0.1024"}', values: "0+1000x37 37000x22"}
      - {series: 'muster_cluster_round_trip_seconds_bucket{job="muster", instance="a", le="0.4096"}', values: "0+1000x60"}
      - {series: 'muster_cluster_round_trip_seconds_bucket{job="muster", instance="a", le="+Inf"}', values: "0+1000x60"}
      - {series: 'muster_cluster_redis_up{job="muster", instance="a"}', values: "0x60"}
      - {series: 'muster_cluster_redis_connected_total{job="muster", instance="a"}', values: "0x60"}
      - {series: 'muster_cluster_redis_failed_total{job="muster", instance="a"}', values: "0x60"}
      - {series: 'muster_cluster_redis_up{job="muster", instance="b"}', values: "1x37 0x22"}
      - {series: 'muster_cluster_redis_connected_total{job="muster", instance="b"}', values: "1x60"}
      - {series: 'muster_cluster_redis_failed_total{job="muster", instance="b"}', values: "3x60"}
      - {series: 'muster_cluster_redis_dropped_total{job="muster", instance="b", reason="down"}', values: "0+1x60"}
      - {series: 'muster_cluster_redis_dropped_total{job="muster", instance="b", reason="full"}', values: "0x37 5x22"}
      - {series: 'muster_cluster_redis_refused_total{job="muster", instance="b", reason="repeated"}', values: "0+1x60"}
      - {series: 'muster_cluster_frames_refused_total{job="muster", instance="b", reason="address"}', values: "7x60"}
      - {series: 'muster_presence_refused_total{job="muster", instance="a", what="events"}', values: "3x37 9x22"}
      - {series: 'muster_cluster_links{job="muster", instance="b", transport="redis"}', values: "1x60"}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"}) or vector(0)', eval_time: 40m, exp_samples: [{labels: "{}", value: 0}]}

  - name: each has its alert
    interval: 1m
    input_series:
      - {series: 'up{job="muster", instance="a"}', values: "0x60"}
      - {series: 'muster_actor_crashes_total{job="muster", instance="a", kind="join"}', values: "0x30 1x30"}
      - {series: 'muster_http_requests_total{job="muster", instance="a", status="200"}', values: "0+600x60"}
      - {series: 'muster_http_requests_total{job="muster", instance="a", status="503"}', values: "0+10x60"}
      - {series: 'muster_chunks_refused_total{job="muster", instance="a", reason="store_unavailable"}', values: "0+10x60"}
      - {series: 'muster_connections_refused_total{job="muster", instance="a", reason="full"}', values: "0+10x60"}
      - {series: 'muster_connections{job="muster", instance="a"}', values: "81000x60"}
      - {series: 'muster_stream_memory_bytes{job="muster", instance="a"}', values: "500000000x60"}
      - {series: 'muster_chunk_acknowledgement_seconds_bucket{job="muster", instance="a", le="0.512"}', values: "0+900x60"}
      - {series: 'muster_chunk_acknowledgement_seconds_bucket{job="muster", instance="a", le="1.024"}', values: "0+1000x60"}
      - {series: 'muster_chunk_acknowledgement_seconds_bucket{job="muster", instance="a", le="+Inf"}', values: "0+1000x60"}
      - {series: 'muster_http_request_seconds_bucket{job="muster", instance="a", le="1.024"}', values: "0+900x60"}
      - {series: 'muster_http_request_seconds_bucket{job="muster", instance="a", le="2.048"}', values: "0+1000x60"}
      - {series: 'muster_http_request_seconds_bucket{job="muster", instance="a", le="+Inf"}', values: "0+1000x60"}
      - {series: 'muster_broadcasts_dropped_total{job="muster", instance="a"}', values: "0+1x60"}
      - {series: 'muster_sockets_overloaded_total{job="muster", instance="a"}', values: "0+10x60"}
      - {series: 'muster_readers_stalled_total{job="muster", instance="a"}', values: "0+100x60"}
      - {series: 'muster_cluster_nodes{job="muster", instance="a"}', values: "1x60"}
      - {series: 'muster_cluster_nodes{job="muster", instance="b"}', values: "2x60"}
      - {series: 'muster_cluster_isolated{job="muster", instance="a"}', values: "1x60"}
      - {series: 'muster_cluster_cannot_work{job="muster", instance="a"}', values: "1x60"}
      - {series: 'muster_cluster_links{job="muster", instance="a", transport="redis"}', values: "1x60"}
      - {series: 'muster_cluster_connections_total{job="muster", instance="a", outcome="broken"}', values: "0+20x60"}
      - {series: 'muster_chunks_refused_total{job="muster", instance="a", reason="owner_unreachable"}', values: "0+1x60"}
      - {series: 'muster_cluster_messages_dropped_total{job="muster", instance="a"}', values: "0+1x60"}
      - {series: 'muster_cluster_session_resets_total{job="muster", instance="a"}', values: "0+1x60"}
      - {series: 'muster_cluster_messages_passed_over_total{job="muster", instance="a"}', values: "0+1x60"}
      - {series: 'muster_cluster_outbox_bytes{job="muster", instance="a"}', values: "54000000x60"}
      - {series: 'muster_cluster_round_trip_seconds_bucket{job="muster", instance="a", le="0.2048"}', values: "0+900x60"}
      - {series: 'muster_cluster_round_trip_seconds_bucket{job="muster", instance="a", le="0.4096"}', values: "0+1000x60"}
      - {series: 'muster_cluster_round_trip_seconds_bucket{job="muster", instance="a", le="+Inf"}', values: "0+1000x60"}
      - {series: 'muster_cluster_redis_up{job="muster", instance="a"}', values: "0x60"}
      - {series: 'muster_cluster_redis_connected_total{job="muster", instance="a"}', values: "0x60"}
      - {series: 'muster_cluster_redis_failed_total{job="muster", instance="a"}', values: "0+10x60"}
      - {series: 'muster_cluster_redis_dropped_total{job="muster", instance="a", reason="full"}', values: "0+1x60"}
      - {series: 'muster_cluster_frames_refused_total{job="muster", instance="a", reason="membership"}', values: "0+1x60"}
      - {series: 'muster_presence_refused_total{job="muster", instance="a", what="entries"}', values: "0+1x60"}
      - {series: 'muster_queue_tasks_waiting{job="muster", instance="a", capability="chat"}', values: "50x60"}
      - {series: 'muster_queue_tasks_running{job="muster", instance="a", capability="chat"}', values: "0x60"}
      - {series: 'muster_queue_workers{job="muster", instance="a", capability="chat"}', values: "0x60"}
      - {series: 'muster_queue_tasks_waiting{job="muster", instance="b", capability="chat"}', values: "50x60"}
      - {series: 'muster_queue_tasks_running{job="muster", instance="b", capability="chat"}', values: "0x60"}
      - {series: 'muster_queue_workers{job="muster", instance="b", capability="chat"}', values: "0x60"}
      - {series: 'muster_tasks_stuck{job="muster", instance="a"}', values: "50x60"}
      - {series: 'muster_tasks_stuck{job="muster", instance="b"}', values: "50x60"}
      - {series: 'muster_agent_instances_waiting{job="muster", instance="a"}', values: "1x60"}
      - {series: 'muster_users_at_quota{job="muster", instance="a"}', values: "1x60"}
      - {series: 'muster_stored_bytes{job="muster", instance="a", owner="none"}', values: "9x60"}
      - {series: 'muster_quota_bytes{job="muster", instance="a", owner="none"}', values: "9x60"}
      - {series: 'muster_store_failures_total{job="muster", instance="a"}', values: "0+1x60"}
      - {series: 'muster_store_damaged_rows_total{job="muster", instance="a"}', values: "1x60"}
      - {series: 'muster_job_failures_total{job="muster", instance="a", name="deadlines"}', values: "0+1x60"}
      - {series: 'muster_task_warnings_total{job="muster", instance="a", code="cleanup_failed"}', values: "0x30 1x30"}
      - {series: 'muster_work_events_total{job="muster", instance="a", event="held"}', values: "0x30 1x30"}
      - {series: 'muster_deliveries_lost_total{job="muster", instance="a", kind="webhook_events"}', values: "0x30 1x30"}
      - {series: 'muster_store_commits_lost{job="muster", instance="a", certainty="certain"}', values: "1x60"}
      - {series: 'muster_store_commits_lost{job="muster", instance="a", certainty="possible"}', values: "1x60"}
      - {series: 'muster_store_pool_wait_seconds_bucket{job="muster", instance="a", le="0.512"}', values: "0+900x60"}
      - {series: 'muster_store_pool_wait_seconds_bucket{job="muster", instance="a", le="1.024"}', values: "0+1000x60"}
      - {series: 'muster_store_pool_wait_seconds_bucket{job="muster", instance="a", le="+Inf"}', values: "0+1000x60"}
      - {series: 'muster_store_rule_lock_wait_seconds_bucket{job="muster", instance="a", le="0.128"}', values: "0+900x60"}
      - {series: 'muster_store_rule_lock_wait_seconds_bucket{job="muster", instance="a", le="0.256"}', values: "0+1000x60"}
      - {series: 'muster_store_rule_lock_wait_seconds_bucket{job="muster", instance="a", le="+Inf"}', values: "0+1000x60"}
      - {series: 'muster_store_lock_timeouts_total{job="muster", instance="a"}', values: "0+12x60"}
      - {series: 'muster_expiry_backlog_seconds{job="muster", instance="a", kind="streams"}', values: "0+60x60"}
      - {series: 'muster_store_free_bytes{job="muster", instance="a"}', values: "0x60"}
      - {series: 'muster_store_free_bytes{job="muster", instance="b"}', values: "9000000000-100000000x60"}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="MusterActorCrashed"}', value: 1}
          - {labels: '{alertname="MusterAlmostFull"}', value: 1}
          - {labels: '{alertname="MusterBroadcastsDropped"}', value: 1}
          - {labels: '{alertname="MusterCommitsLost"}', value: 1}
          - {labels: '{alertname="MusterCommitsPossiblyLost"}', value: 1}
          - {labels: '{alertname="MusterDeliveriesLost"}', value: 1}
          - {labels: '{alertname="MusterDiskAlmostFull"}', value: 2}
          - {labels: '{alertname="MusterDiskFull"}', value: 1}
          - {labels: '{alertname="MusterExpiryBehind"}', value: 1}
          - {labels: '{alertname="MusterFull"}', value: 1}
          - {labels: '{alertname="MusterHostsMissing"}', value: 1}
          - {labels: '{alertname="MusterJobFails"}', value: 1}
          - {labels: '{alertname="MusterLinksOverRedis"}', value: 1}
          - {labels: '{alertname="MusterLinksRefused"}', value: 1}
          - {labels: '{alertname="MusterNobodyThere"}', value: 1}
          - {labels: '{alertname="MusterNodeCannotWork"}', value: 1}
          - {labels: '{alertname="MusterNodeDown"}', value: 1}
          - {labels: '{alertname="MusterNodeFramesRefused"}', value: 1}
          - {labels: '{alertname="MusterNodeIsolated"}', value: 1}
          - {labels: '{alertname="MusterNodeMessagesDropped"}', value: 1}
          - {labels: '{alertname="MusterNodeOutbox"}', value: 1}
          - {labels: '{alertname="MusterNodeSessionsReset"}', value: 1}
          - {labels: '{alertname="MusterNodesApart"}', value: 1}
          - {labels: '{alertname="MusterOwnerlessAtQuota"}', value: 1}
          - {labels: '{alertname="MusterOwnersUnreachable"}', value: 1}
          - {labels: '{alertname="MusterPresenceIncomplete"}', value: 1}
          - {labels: '{alertname="MusterQueueWithoutWorker"}', value: 1}
          - {labels: '{alertname="MusterReadersStalled"}', value: 1}
          - {labels: '{alertname="MusterRedisAway"}', value: 1}
          - {labels: '{alertname="MusterRedisOverloaded"}', value: 1}
          - {labels: '{alertname="MusterRuleLockWaits"}', value: 1}
          - {labels: '{alertname="MusterServerErrors"}', value: 1}
          - {labels: '{alertname="MusterSlowAcknowledgements"}', value: 1}
          - {labels: '{alertname="MusterSlowAnswers"}', value: 1}
          - {labels: '{alertname="MusterSlowLinks"}', value: 1}
          - {labels: '{alertname="MusterSocketsOverloaded"}', value: 1}
          - {labels: '{alertname="MusterStoreDamaged"}', value: 1}
          - {labels: '{alertname="MusterStoreFails"}', value: 1}
          - {labels: '{alertname="MusterStoreLockHeld"}', value: 1}
          - {labels: '{alertname="MusterStorePoolWaits"}', value: 1}
          - {labels: '{alertname="MusterStoreRefuses"}', value: 1}
          - {labels: '{alertname="MusterStreamMemory"}', value: 1}
          - {labels: '{alertname="MusterTasksHeld"}', value: 1}
          - {labels: '{alertname="MusterTasksNeedRepair"}', value: 1}
          - {labels: '{alertname="MusterTasksStuck"}', value: 1}
          - {labels: '{alertname="MusterUsersAtQuota"}', value: 1}
          - {labels: '{alertname="MusterVersionsDiffer"}', value: 1}

  - name: the first crash there ever was, and no longer than ten minutes
    interval: 1m
    input_series:
      - {series: 'up{job="muster", instance="a"}', values: "1x60"}
      - {series: 'muster_actor_crashes_total{job="muster", instance="a", kind="stream"}', values: "_x30 1x30"}
    alert_rule_test:
      - {alertname: MusterActorCrashed, eval_time: 29m, exp_alerts: []}
      - alertname: MusterActorCrashed
        eval_time: 33m
        exp_alerts:
          - exp_labels: {severity: warning, job: muster, instance: a, kind: stream}
            exp_annotations:
              summary: "A stream crashed on a"
              description: "It was contained and its clients came back, but it is a fault of the server: the log has where."
      - {alertname: MusterActorCrashed, eval_time: 45m, exp_alerts: []}

  - name: nobody is there where Prometheus knows of nobody
    interval: 1m
    input_series:
      - {series: 'up{job="other"}', values: "1x60"}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 5m, exp_samples: [{labels: '{alertname="MusterNobodyThere"}', value: 1}]}

  - name: of three nodes that do not all see each other, those that miss one say so, and each cluster by itself
    interval: 1m
    input_series:
      - {series: 'muster_cluster_nodes{job="muster", instance="a"}', values: "3x10 1x10 3x20"}
      - {series: 'muster_cluster_nodes{job="muster", instance="b"}', values: "3x10 2x10 3x20"}
      - {series: 'muster_cluster_nodes{job="muster", instance="c"}', values: "3x10 2x10 3x20"}
      - {series: 'muster_cluster_nodes{job="other", instance="d"}', values: "1x40"}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MusterNodesApart"}) or vector(0)', eval_time: 9m, exp_samples: [{labels: "{}", value: 0}]}
      - {expr: 'count(ALERTS{alertname="MusterNodesApart", alertstate="firing"}) or vector(0)', eval_time: 12m, exp_samples: [{labels: "{}", value: 0}]}
      - expr: 'sum by (instance) (ALERTS{alertname="MusterNodesApart", alertstate="firing"})'
        eval_time: 15m
        exp_samples: [{labels: '{instance="a"}', value: 1}, {labels: '{instance="b"}', value: 1}, {labels: '{instance="c"}', value: 1}]
      - {expr: 'count(ALERTS{alertname="MusterNodesApart"}) or vector(0)', eval_time: 25m, exp_samples: [{labels: "{}", value: 0}]}

  - name: two Helm releases in one namespace are separate clusters
    interval: 1m
    input_series:
      - {series: 'muster_cluster_nodes{job="muster", instance="a", app_kubernetes_io_instance="staging"}', values: "1x10"}
      - {series: 'muster_cluster_nodes{job="muster", instance="b", app_kubernetes_io_instance="prod"}', values: "2x10"}
      - {series: 'muster_cluster_nodes{job="muster", instance="c", app_kubernetes_io_instance="prod"}', values: "1x10"}
    promql_expr_test:
      - expr: 'sum by (instance) (ALERTS{alertname="MusterNodesApart"})'
        eval_time: 9m
        exp_samples: [{labels: '{instance="c"}', value: 1}]

  - name: somebody who writes to Redis without the secret, and what only an old connection left there
    interval: 1m
    input_series:
      - {series: 'muster_cluster_redis_refused_total{job="muster", instance="a", reason="forged"}', values: "0+1x30"}
      - {series: 'muster_cluster_redis_refused_total{job="muster", instance="a", reason="repeated"}', values: "0+9x30"}
    alert_rule_test:
      - {alertname: MusterNodeFramesRefused, eval_time: 9m, exp_alerts: []}
      - alertname: MusterNodeFramesRefused
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, reason: forged}
            exp_annotations:
              summary: "a does not listen to what it is sent as from other nodes: forged"
              description: "membership is two processes with one name; version is a node too old to speak with; cluster is another cluster.name; forged and malformed is whoever writes to this Redis without this cluster's MUSTER_CLUSTER_SECRET. The log has who it was."

  # As Prometheus' usual configuration for Kubernetes labels what it finds by annotations.
  - name: pods that are found by their annotations have the same alerts
    interval: 1m
    input_series:
      - {series: 'up{job="kubernetes-pods", instance="a", namespace="one"}', values: "1x10 0x20"}
      - {series: 'muster_connections{job="kubernetes-pods", instance="a", namespace="one"}', values: "5x10 stale"}
      - {series: 'up{job="kubernetes-pods", instance="b", namespace="one"}', values: "1x30"}
      - {series: 'muster_connections{job="kubernetes-pods", instance="b", namespace="one"}', values: "5x30"}
      # Two clusters in one job, and somebody else's pod that is down.
      - {series: 'muster_cluster_nodes{job="kubernetes-pods", instance="b", namespace="one"}', values: "1x30"}
      - {series: 'muster_cluster_nodes{job="kubernetes-pods", instance="c", namespace="two"}', values: "1x30"}
      - {series: 'up{job="kubernetes-pods", instance="other", namespace="three"}', values: "0x30"}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"}) or vector(0)', eval_time: 9m, exp_samples: [{labels: "{}", value: 0}]}
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples: [{labels: '{alertname="MusterNodeDown", instance="a"}', value: 1}]

  - name: when the last of them is gone, nobody is there
    interval: 1m
    input_series:
      - {series: 'up{job="kubernetes-pods", instance="a"}', values: "1x10 0x20"}
      - {series: 'muster_connections{job="kubernetes-pods", instance="a"}', values: "5x10 stale"}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MusterNodeDown"}', value: 1}
          - {labels: '{alertname="MusterNobodyThere"}', value: 1}
