apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: muster
spec:
  # Every apply undoes a scaling. To scale, add components/node-scaling instead of editing this number.
  # The field stays, because removing it would shrink every running cluster to one pod at its next apply.
  replicas: 3
  template:
    spec:
      containers:
        - name: muster
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: MUSTER_STORE_URL
              valueFrom:
                secretKeyRef:
                  name: muster-stores
                  key: postgres-url
            - name: MUSTER_CLUSTER_REDIS_URL
              valueFrom:
                secretKeyRef:
                  name: muster-stores
                  key: redis-url
            - name: MUSTER_CLUSTER_SECRET
              valueFrom:
                secretKeyRef:
                  name: muster-cluster
                  key: secret
            - name: MUSTER_CLUSTER_NAME
              value: muster
            - name: MUSTER_CLUSTER_NODE
              value: $(POD_NAME)
            - name: MUSTER_CLUSTER_LISTEN
              value: "[::]:4100"
            - name: MUSTER_CLUSTER_ADVERTISE
              value: $(POD_NAME).muster-headless:4100
            - name: MUSTER_CLUSTER_DNS
              value: muster-headless:4100
            # A certificate says which node it stands for, so each pod has one of its own.
            - name: MUSTER_CLUSTER_CA
              value: /etc/muster-cluster/ca.pem
            - name: MUSTER_CLUSTER_CERTIFICATE
              value: /etc/muster-cluster/$(POD_NAME).pem
            - name: MUSTER_CLUSTER_KEY
              value: /etc/muster-cluster/$(POD_NAME)-key.pem
          ports:
            - name: cluster
              containerPort: 4100
          volumeMounts:
            - name: cluster
              mountPath: /etc/muster-cluster
              readOnly: true
      volumes:
        # Nothing is kept here: what lasts is in PostgreSQL.
        - name: data
          emptyDir:
            sizeLimit: 64Mi
        - name: cluster
          secret:
            secretName: muster-cluster-tls
            defaultMode: 0440
