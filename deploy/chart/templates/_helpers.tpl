{{- define "kvstore.labels" -}}
app.kubernetes.io/name: kvstore
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "kvstore.member" -}}
{{ include "kvstore.labels" . }}
app.kubernetes.io/component: member
{{- end }}

{{- define "kvstore.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "kvstore.scheme" -}}
{{ if .Values.tls.issuer }}https{{ else }}http{{ end }}
{{- end }}

{{- /* The environment that a pod needs to run kvctl: endpoints, certificates and credentials. */}}
{{- define "kvstore.kvctl" -}}
env:
  - name: KVCTL_ENDPOINTS
    value: {{ include "kvstore.scheme" . }}://{{ .Release.Name }}.{{ .Release.Namespace }}.svc:2379
  {{- if .Values.tls.issuer }}
  - {name: KVCTL_CACERT, value: /etc/kvstore/ca.crt}
  - {name: KVCTL_CERT, value: /etc/kvstore/tls.crt}
  - {name: KVCTL_KEY, value: /etc/kvstore/tls.key}
  {{- end }}
{{- with .Values.secret }}
envFrom: [{secretRef: {name: {{ . }}}}]
{{- end }}
{{- end }}

{{- define "kvstore.podSecurity" -}}
runAsNonRoot: true
runAsUser: 10001
runAsGroup: 10001
fsGroup: 10001
fsGroupChangePolicy: OnRootMismatch
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "kvstore.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}
