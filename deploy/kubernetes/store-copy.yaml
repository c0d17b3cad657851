# Copies the store of a stopped single node to PostgreSQL. See "From one node to a cluster" in deploy/README.md.
apiVersion: batch/v1
kind: Job
metadata:
  name: muster-store-copy
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: copy
          image: muster
          args: ["store", "copy", "--from", "/var/lib/muster", "--to", "store.url"]
          # If the cluster will set store.schema or store.tls_ca, set them here too.
          env:
            - name: MUSTER_STORE_URL
              valueFrom:
                secretKeyRef:
                  name: muster-stores
                  key: postgres-url
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: data
              mountPath: /var/lib/muster
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: data-muster-0
        - name: tmp
          emptyDir: {}
