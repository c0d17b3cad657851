apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: muster-worker
spec:
  scaleTargetRef:
    name: muster-worker
  # One worker stays, so that cleanups and the worker's other capabilities are always served.
  minReplicaCount: 1
  maxReplicaCount: 20
  triggers:
    - type: prometheus
      metricType: AverageValue
      metadata:
        serverAddress: http://prometheus.monitoring:9090
        # Every node reports the whole cluster, hence `max`. Running tasks count, so that busy workers are not stopped.
        query: max(muster_queue_tasks_waiting{capability="chat"} + muster_queue_tasks_running{capability="chat"})
        # The slots of one worker.
        threshold: "10"
        # Missing metrics are an error, which keeps the current size. They would otherwise count as an empty queue.
        ignoreNullValues: "false"
