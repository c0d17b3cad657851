apiVersion: apps/v1
kind: Deployment
metadata:
  name: muster-worker
spec:
  # `replicas` is left out, so that applying this file does not undo an autoscaler's choice.
  strategy:
    rollingUpdate:
      # An old worker hands its tasks over only after a new one has connected.
      maxUnavailable: 0
      maxSurge: 25%
  template:
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # This covers MUSTER_DRAIN_SECONDS, and the time that stopped handlers need to unwind.
      terminationGracePeriodSeconds: 320
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: worker
          image: muster-worker
          env:
            - name: MUSTER_URL
              value: http://muster:4000
            - name: MUSTER_KEY
              valueFrom:
                secretKeyRef:
                  name: muster-worker
                  key: key
            # The name lasts as long as the volume below, also when the container restarts.
            - name: MUSTER_WORKER_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: MUSTER_PROBE_PORT
              value: "8081"
            - name: MUSTER_DRAIN_SECONDS
              value: "300"
          ports:
            - name: probes
              containerPort: 8081
          # Importing a framework or loading a model may take minutes.
          startupProbe:
            httpGet:
              path: /live
              port: probes
            periodSeconds: 2
            failureThreshold: 150
          readinessProbe:
            httpGet:
              path: /ready
              port: probes
            periodSeconds: 5
            timeoutSeconds: 3
          livenessProbe:
            httpGet:
              path: /live
              port: probes
            periodSeconds: 10
            timeoutSeconds: 3
            failureThreshold: 6
            # A hung worker cannot drain, so its restart does not wait for that.
            terminationGracePeriodSeconds: 10
          resources:
            requests:
              cpu: 250m
              memory: 512Mi
            limits:
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop:
                - ALL
          volumeMounts:
            - name: scratch
              mountPath: /tmp
      volumes:
        - name: scratch
          emptyDir: {}
