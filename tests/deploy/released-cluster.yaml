# What deploy/kubernetes/overlays/cluster rendered in release 80a154e. The tests upgrade from it, so never edit it.
apiVersion: v1
automountServiceAccountToken: false
kind: ServiceAccount
metadata:
  labels:
    app.kubernetes.io/name: muster
  name: muster
---
apiVersion: v1
data:
  muster.toml: |
    # What all nodes have in common. Secrets, and what differs between overlays, come as variables, which go before this.

    [store]
    # The volume of the node: the root file system is read-only.
    data_dir = "/var/lib/muster"

    [http]
    listen = "0.0.0.0:4000"
    # TLS ends before the pod, at the ingress or the load balancer.
    allow_plaintext = true
    # Apart from clients, so that the network policy can tell them apart.
    metrics_listen = "0.0.0.0:9090"
    # Whose X-Forwarded-For is believed: narrow it to the network of the ingress controller's pods.
    trusted_proxies = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"]

    [accounts]
    # Registering an agent takes a user's token: `muster user create`, then `muster token create`.
    open_registration = false

    [tasks]
    # Other owners must offer an agent's base_price in escrow.
    require_base_price = true

    [drain]
    # Between SIGTERM and the first closed socket, for load balancers that ask /ready themselves.
    unready_ms = 5000
    # Then sockets are closed over half of this, and requests may finish. With the pause before SIGTERM (preStop) and
    # unready_ms it has to stay below terminationGracePeriodSeconds.
    timeout_ms = 25000
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/name: muster
  name: muster-2d45h44bkd
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/name: muster
  name: muster
spec:
  ports:
  - appProtocol: http
    name: http
    port: 4000
    targetPort: http
  selector:
    app.kubernetes.io/name: muster
  sessionAffinity: ClientIP
  sessionAffinityConfig:
    clientIP:
      timeoutSeconds: 3600
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/name: muster
  name: muster-headless
spec:
  clusterIP: None
  ports:
  - name: cluster
    port: 4100
    targetPort: cluster
  - name: http
    port: 4000
    targetPort: http
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: muster
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  labels:
    app.kubernetes.io/name: muster
  name: muster
spec:
  podManagementPolicy: Parallel
  replicas: 3
  selector:
    matchLabels:
      app.kubernetes.io/name: muster
  serviceName: muster-headless
  template:
    metadata:
      annotations:
        prometheus.io/port: "9090"
        prometheus.io/scrape: "true"
      labels:
        app.kubernetes.io/name: muster
    spec:
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: muster
              topologyKey: kubernetes.io/hostname
            weight: 100
      automountServiceAccountToken: false
      containers:
      - args:
        - serve
        env:
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: MUSTER_STORE_URL
          valueFrom:
            secretKeyRef:
              key: postgres-url
              name: muster-stores
        - name: MUSTER_CLUSTER_REDIS_URL
          valueFrom:
            secretKeyRef:
              key: redis-url
              name: muster-stores
        - name: MUSTER_CLUSTER_SECRET
          valueFrom:
            secretKeyRef:
              key: secret
              name: muster-cluster
        - name: MUSTER_CLUSTER_NAME
          value: muster
        - name: MUSTER_CLUSTER_NODE
          value: $(POD_NAME)
        - name: MUSTER_CLUSTER_LISTEN
          value: 0.0.0.0:4100
        - name: MUSTER_CLUSTER_ADVERTISE
          value: $(POD_NAME).muster-headless:4100
        - name: MUSTER_CLUSTER_DNS
          value: muster-headless:4100
        - name: MUSTER_CLUSTER_CA
          value: /etc/muster-cluster/ca.pem
        - name: MUSTER_CLUSTER_CERTIFICATE
          value: /etc/muster-cluster/$(POD_NAME).pem
        - name: MUSTER_CLUSTER_KEY
          value: /etc/muster-cluster/$(POD_NAME)-key.pem
        - name: MUSTER_CONFIG
          value: /etc/muster/muster.toml
        - name: MUSTER_ADMIN_TOKEN
          valueFrom:
            secretKeyRef:
              key: token
              name: muster-operator
        image: muster:0.1.0
        lifecycle:
          preStop:
            sleep:
              seconds: 5
        livenessProbe:
          failureThreshold: 3
          httpGet:
            path: /live
            port: http
          periodSeconds: 10
          timeoutSeconds: 5
        name: muster
        ports:
        - containerPort: 4100
          name: cluster
        - containerPort: 4000
          name: http
        - containerPort: 9090
          name: metrics
        readinessProbe:
          failureThreshold: 2
          httpGet:
            path: /ready?unready=404
            port: http
          periodSeconds: 2
          timeoutSeconds: 2
        resources:
          limits:
            memory: 2Gi
          requests:
            cpu: 500m
            memory: 512Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        startupProbe:
          failureThreshold: 60
          httpGet:
            path: /startup
            port: http
          periodSeconds: 1
        volumeMounts:
        - mountPath: /etc/muster-cluster
          name: cluster
          readOnly: true
        - mountPath: /etc/muster
          name: config
          readOnly: true
        - mountPath: /var/lib/muster
          name: data
        - mountPath: /tmp
          name: tmp
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: muster
      terminationGracePeriodSeconds: 50
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/name: muster
        maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
      volumes:
      - emptyDir:
          sizeLimit: 64Mi
        name: data
      - name: cluster
        secret:
          defaultMode: 288
          secretName: muster-cluster-tls
      - emptyDir: {}
        name: tmp
      - configMap:
          name: muster-2d45h44bkd
        name: config
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  labels:
    app.kubernetes.io/name: muster
  name: muster
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: muster
  unhealthyPodEvictionPolicy: AlwaysAllow
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/name: muster
  name: muster
spec:
  ingress:
  - ports:
    - port: http
  - from:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring
    ports:
    - port: metrics
  - from:
    - podSelector:
        matchLabels:
          app.kubernetes.io/name: muster
    ports:
    - port: cluster
  podSelector:
    matchLabels:
      app.kubernetes.io/name: muster
  policyTypes:
  - Ingress
