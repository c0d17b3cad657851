{{- if and .Values.cluster.enabled .Values.cluster.certManager }}
{{- $name := include "muster.name" . -}}
# A private certificate authority, and one certificate that is valid for every node.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-cluster-ca
spec:
  isCA: true
  commonName: {{ $name }}-cluster
  secretName: {{ $name }}-cluster-ca
  duration: 87600h
  privateKey:
    algorithm: ECDSA
    size: 256
  issuerRef:
    name: {{ $name }}-self
    kind: Issuer
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-cluster
spec:
  ca:
    secretName: {{ $name }}-cluster-ca
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-cluster-tls
spec:
  secretName: {{ include "muster.tlsSecret" . | quote }}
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
    name: {{ $name }}-cluster
    kind: Issuer
{{- end }}
