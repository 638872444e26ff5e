{{- if .Values.monitoring }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "kvstore.member" . | nindent 6 }}
  endpoints:
    - port: metrics
      relabelings: # the alerts select jobs whose name starts with "kvstore"
        - {targetLabel: job, replacement: kvstore/{{ .Release.Name }}}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec: {{- .Files.Get "monitoring/alerts.yaml" | replace "kvstore.*-backup" (printf "%s-backup" .Release.Name) | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-dashboard
  labels: {{- include "kvstore.labels" . | nindent 4 }}
    grafana_dashboard: "1"
data:
  kvstore.json: | {{- .Files.Get "monitoring/dashboard.json" | nindent 4 }}
{{- end }}
