{{- $name := include "muster.name" . }}
{{- $cluster := .Values.cluster }}
{{- $drainSeconds := div (add .Values.settings.drain.unready_ms .Values.settings.drain.timeout_ms) 1000 }}
{{- $annotations := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9090" }}
{{- /* A change of the settings changes this annotation, which replaces the pods. */}}
{{- $_ := set $annotations "checksum/settings" (include "muster.toml" . | sha256sum) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "muster.selector" . | nindent 4 }}
spec:
  {{- if not $cluster.enabled }}
  # A second pod would have a store of its own.
  replicas: 1
  {{- end }}
  serviceName: {{ $name }}-headless
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "muster.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "muster.selector" . | nindent 8 }}
      annotations: {{- mergeOverwrite $annotations .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "muster.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      # Besides the drain, this covers 5 seconds in preStop, 11 seconds to leave the cluster, and a margin.
      terminationGracePeriodSeconds: {{ add $drainSeconds 20 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "muster.selector" . | nindent 14 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "muster.selector" . | nindent 20 }}
      containers:
        - name: muster
          {{- include "muster.container" . | nindent 10 }}
          args: ["serve"]
          env:
            - name: MUSTER_CONFIG
              value: /etc/muster/muster.toml
            {{- include "muster.secretVariable" (list "MUSTER_ADMIN_TOKEN" .Values.operatorSecret "token") | nindent 12 }}
            {{- with .Values.oidcSecret }}
            {{- include "muster.secretVariable" (list "MUSTER_OIDC_CLIENT_SECRET" . "client-secret") | nindent 12 }}
            {{- end }}
            {{- if $cluster.enabled }}
            {{- include "muster.secretVariable" (list "MUSTER_STORE_URL" $cluster.storesSecret "postgres-url") | nindent 12 }}
            {{- if $cluster.redis }}
            {{- include "muster.secretVariable" (list "MUSTER_CLUSTER_REDIS_URL" $cluster.storesSecret "redis-url") | nindent 12 }}
            {{- include "muster.secretVariable" (list "MUSTER_CLUSTER_SECRET" $cluster.encryptionSecret "secret") | nindent 12 }}
            {{- end }}
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: MUSTER_CLUSTER_NAME
              value: {{ $name }}
            - name: MUSTER_CLUSTER_NODE
              value: $(POD_NAME)
            - name: MUSTER_CLUSTER_LISTEN
              value: "[::]:4100"
            - name: MUSTER_CLUSTER_ADVERTISE
              value: $(POD_NAME).{{ $name }}-headless:4100
            - name: MUSTER_CLUSTER_DNS
              value: {{ $name }}-headless:4100
            - name: MUSTER_CLUSTER_CA
              value: /etc/muster-cluster/ca.crt
            - name: MUSTER_CLUSTER_CERTIFICATE
              value: /etc/muster-cluster/tls.crt
            - name: MUSTER_CLUSTER_KEY
              value: /etc/muster-cluster/tls.key
            {{- end }}
            {{- if .Values.migration.enabled }}
            - name: MUSTER_STORE_MIGRATE
              value: "false"
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            {{- if $cluster.enabled }}
            - name: cluster
              containerPort: 4100
            {{- end }}
            - name: http
              containerPort: 4000
            - name: metrics
              containerPort: 9090
          # A node responds here from its first second, also while it migrates its store.
          startupProbe:
            httpGet:
              path: /startup
              port: http
            periodSeconds: 1
            failureThreshold: 60
          # An outage of the database does not fail this probe.
          livenessProbe:
            httpGet:
              path: /live
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # With this query, an outage of the database for all pods leaves them ready, and requests wait for it.
          readinessProbe:
            httpGet:
              path: /ready?unready=404
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          lifecycle:
            # The node serves as usual until the proxies have learned that the pod is stopping.
            preStop:
              sleep:
                seconds: 5
          volumeMounts:
            {{- if $cluster.enabled }}
            - name: cluster
              mountPath: /etc/muster-cluster
              readOnly: true
            {{- end }}
            - name: config
              mountPath: /etc/muster
              readOnly: true
            - name: data
              mountPath: /var/lib/muster
            - name: tmp
              mountPath: /tmp
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- if $cluster.enabled }}
        - name: data
          emptyDir:
            sizeLimit: 64Mi
        - name: cluster
          secret:
            secretName: {{ include "muster.tlsSecret" . | quote }}
            # This is 0440. YAML parsers disagree about octal numbers.
            defaultMode: 288
        {{- end }}
        - name: tmp
          emptyDir: {}
        - name: config
          configMap:
            name: {{ $name }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- if not $cluster.enabled }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: ["ReadWriteOnce"]
        {{- with .Values.volume.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.volume.size }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  {{- end }}
