{{- $name := .Release.Name }}
# Routes clients to any member that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  selector: {{- include "kvstore.member" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
# Gives each member a DNS name even before it is ready, because members need each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels: {{- include "kvstore.member" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "kvstore.member" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
---
# Evicts one member at a time, so that draining nodes keeps the quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kvstore.member" . | nindent 6 }}
---
# Only members may connect to a peer port. Without TLS, anyone who reaches it can act as a member.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "kvstore.member" . | nindent 6 }}
  ingress:
    {{- if .Values.metricsFrom }}
    - ports: [{port: client}]
    - ports: [{port: metrics}]
      from:
        - podSelector: # the upgrade hook reads /readyz
            matchLabels: {{- include "kvstore.labels" . | nindent 14 }}
        {{- toYaml .Values.metricsFrom | nindent 8 }}
    {{- else }}
    - ports: [{port: client}, {port: metrics}]
    {{- end }}
    - ports: [{port: peer}]
      from:
        - podSelector:
            matchLabels: {{- include "kvstore.member" . | nindent 14 }}
{{- if .Values.tls.issuer }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  secretName: {{ $name }}-tls
  issuerRef: {name: {{ .Values.tls.issuer }}, kind: {{ .Values.tls.issuerKind }}}
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  usages: [server auth, client auth]
  dnsNames:
    - localhost
    - {{ $name }}
    - {{ $name }}.{{ .Release.Namespace }}.svc
    - {{ $name }}-peers.{{ .Release.Namespace }}.svc
    - "*.{{ $name }}-peers.{{ .Release.Namespace }}.svc"
{{- end }}
