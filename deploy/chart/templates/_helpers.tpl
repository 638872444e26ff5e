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

{{- /* These two give "true" or nothing. The text "false", as from --set-string, must not open the cluster. */}}
{{- define "kvstore.isInsecure" -}}
{{ if eq (toString .Values.insecure) "true" }}true{{ end }}
{{- end }}

{{- define "kvstore.hasOwnKey" -}}
{{ if not (or (include "kvstore.isInsecure" .) .Values.tls.issuer .Values.clusterKeySecret) }}true{{ end }}
{{- end }}

{{- /* The name of the Secret with the cluster key, if there is one. */}}
{{- define "kvstore.keySecret" -}}
{{ if include "kvstore.hasOwnKey" . }}{{ .Release.Name }}-key{{ else }}{{ .Values.clusterKeySecret | default "" }}{{ end }}
{{- end }}

{{- define "kvstore.scheme" -}}
{{ if or .Values.tls.issuer (include "kvstore.keySecret" .) }}https{{ else }}http{{ end }}
{{- end }}

{{- /* With a cluster key, a pod that runs kvctl first writes root's credentials, into memory. */}}
{{- define "kvstore.logIn" -}}
kvstore key credentials /etc/kvstore-key/key root /etc/kvstore-root --days 3650
{{- end }}

{{- define "kvstore.keyMounts" -}}
- {name: cluster-key, mountPath: /etc/kvstore-key}
- {name: root, mountPath: /etc/kvstore-root}
{{- end }}

{{- define "kvstore.keyVolumes" -}}
{{- if .Values.tls.issuer }}
  {{- fail "set either clusterKeySecret or tls.issuer" }}
{{- end -}}
- {name: cluster-key, secret: {secretName: {{ include "kvstore.keySecret" . }}, defaultMode: 288}} # 0440
- {name: root, emptyDir: {medium: Memory}}
{{- end }}

{{- /* The environment that a pod needs to run kvctl: endpoints, certificates and credentials. It ends with the list
`env`, so that a template can add variables. */}}
{{- define "kvstore.kvctl" -}}
{{- with .Values.secret -}}
envFrom: [{secretRef: {name: {{ . }}}}]
{{ end -}}
env:
  - name: KVCTL_ENDPOINTS
    value: {{ include "kvstore.scheme" . }}://{{ .Release.Name }}.{{ .Release.Namespace }}.svc:2379
    {{- if include "kvstore.keySecret" . }}?credentials=/etc/kvstore-root{{ end }}
  {{- if .Values.tls.issuer }}
  - {name: KVCTL_CACERT, value: /etc/kvstore/ca.crt}
  - {name: KVCTL_CERT, value: /etc/kvstore/tls.crt}
  - {name: KVCTL_KEY, value: /etc/kvstore/tls.key}
  {{- end }}
{{- end }}

{{- /* The entries of a map of labels or annotations. Only strings pass, since Helm reads `no` as false and 1.10 as 1.1. */}}
{{- define "kvstore.strings" -}}
{{- if not (has (kindOf .) (list "map" "invalid")) }}
  {{- fail "podLabels and podAnnotations must be maps" }}
{{- end }}
{{- range $name, $value := . }}
  {{- if kindIs "string" $value }}
  {{ quote $name }}: {{ quote $value }}
  {{- else if not (kindIs "invalid" $value) }}{{/* null removes an entry */}}
  {{- fail (printf "the pod label or annotation %s must be a string: quote it in a file, or use --set-string and escape the dots of its name" $name) }}
  {{- end }}
{{- end }}
{{- end }}

{{- /* The user's labels and annotations of all pods. This continues the map `labels`. */}}
{{- define "kvstore.podMetadata" -}}
{{- include "kvstore.strings" .Values.podLabels }}
{{- range $name, $_ := .Values.podLabels }}
  {{- if has $name (list "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component") }}
  {{- fail (printf "podLabels must not set %s, by which the chart selects its pods" $name) }}
  {{- end }}
{{- end }}
{{- with include "kvstore.strings" .Values.podAnnotations }}
annotations:{{ . }}
{{- end }}
{{- end }}

{{- /* What all pods share. Service links are off because variables such as KVSTORE_PORT look like settings. */}}
{{- define "kvstore.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- range $field, $value := pick .Values "imagePullSecrets" "serviceAccountName" "nodeSelector" "tolerations" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
securityContext:
  runAsNonRoot: true
  {{- /* With --reuse-values, a release of an older chart has no userId. */}}
  {{- $userId := hasKey .Values "userId" | ternary .Values.userId 10001 }}
  {{- if gt (int $userId) 0 }}
  runAsUser: {{ int $userId }}
  runAsGroup: {{ int $userId }}
  fsGroup: {{ int $userId }}
  {{- else if ne (toString $userId) "auto" }}
  {{- fail "userId must be a number above 0, or auto" }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "kvstore.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- /* A pod that only mounts the backup claim. */}}
{{- define "kvstore.bind" -}}
metadata:
  labels: {{- include "kvstore.labels" . | nindent 4 }}
  {{- with include "kvstore.podMetadata" . }}{{ indent 2 . }}{{ end }}
spec:
  restartPolicy: Never
  {{- include "kvstore.pod" . | nindent 2 }}
  containers:
    - name: bind
      image: {{ include "kvstore.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: ["true"]
      {{- with .Values.jobResources }}
      resources: {{ toJson . }}
      {{- end }}
      securityContext: {{- include "kvstore.containerSecurity" . | nindent 8 }}
      volumeMounts: [{name: backup, mountPath: /backup}]
  volumes:
    - {name: backup, persistentVolumeClaim: {claimName: {{ .Release.Name }}-backup}}
{{- end }}
