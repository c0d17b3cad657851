apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: muster-self
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: muster-cluster-ca
spec:
  isCA: true
  commonName: muster-cluster
  secretName: muster-cluster-ca
  duration: 87600h
  privateKey:
    algorithm: ECDSA
    size: 256
  issuerRef:
    name: muster-self
    kind: Issuer
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: muster-cluster
spec:
  ca:
    secretName: muster-cluster-ca
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: muster-cluster-tls
spec:
  secretName: muster-cluster-tls
  duration: 8760h
  renewBefore: 2160h
  privateKey:
    algorithm: ECDSA
    encoding: PKCS8
    size: 256
    rotationPolicy: Always
  usages:
    - digital signature
    - server auth
    - client auth
  uris:
    - muster://node/*
  issuerRef:
    name: muster-cluster
    kind: Issuer
