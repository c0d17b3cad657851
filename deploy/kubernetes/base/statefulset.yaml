apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: muster
spec:
  replicas: 1
  serviceName: muster-headless
  # Nodes do not wait for each other.
  podManagementPolicy: Parallel
  template:
    metadata:
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9090"
    spec:
      serviceAccountName: muster
      automountServiceAccountToken: false
      # A node needs none of these variables; those of a service called muster look like its settings.
      enableServiceLinks: false
      # More than preStop, drain.unready_ms and drain.timeout_ms together, plus 11 seconds to leave the cluster.
      terminationGracePeriodSeconds: 50
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        # Volumes and secrets are readable by this group.
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: muster
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: muster
      containers:
        - name: muster
          image: muster
          args: ["serve"]
          env:
            - name: MUSTER_CONFIG
              value: /etc/muster/muster.toml
            # The operator's token; made by hand, see deploy/README.md.
            - name: MUSTER_ADMIN_TOKEN
              valueFrom:
                secretKeyRef:
                  name: muster-operator
                  key: token
          ports:
            - name: http
              containerPort: 4000
            - name: metrics
              containerPort: 9090
          # A node answers here from its first second, also while it migrates its store, for as long as that takes; until it
          # works, it is not ready.
          startupProbe:
            httpGet:
              path: /startup
              port: http
            periodSeconds: 1
            failureThreshold: 60
          # The process answers; a store that is away does not get it restarted.
          livenessProbe:
            httpGet:
              path: /live
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # With this query, a pod is unready if it is stopping, cannot link to the other pods, or has lost the database
          # while other pods have not. An outage of the database leaves all pods ready, and requests wait for it.
          readinessProbe:
            httpGet:
              path: /ready?unready=404
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          lifecycle:
            # Goes on as before while the pod is taken off the lists of endpoints, which takes its time to get around.
            preStop:
              sleep:
                seconds: 5
          resources:
            requests:
              cpu: 500m
              memory: 512Mi
            # Streams in memory (limits.stream_memory_bytes_max, 512 MiB), 2 KiB and more for each socket, bodies under
            # way. No limit of CPU: being throttled is felt as latency by everybody connected.
            limits:
              memory: 2Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: config
              mountPath: /etc/muster
              readOnly: true
            - name: data
              mountPath: /var/lib/muster
            - name: tmp
              mountPath: /tmp
      volumes:
        # `muster backup -` makes its copy here.
        - name: tmp
          emptyDir: {}
        - name: config
          configMap:
            name: muster
