{{- /* A job creates the cluster key, because each render would make another, and rendered manifests get published. The
Secret is no object of the release, so that it outlives it, as the volumes do. */}}
{{- if include "kvstore.hasOwnKey" . }}
{{- $name := printf "%s-key" .Release.Name }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- if not (contains (printf "\"secretName\":%q" $name) (toJson .spec.template.spec.volumes)) }}
{{- fail "this release runs without the chart's own cluster key. If it has no TLS, set insecure=true to keep it open to every pod. Otherwise keep its clusterKeySecret or tls.issuer" }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
automountServiceAccountToken: false
---
# Kubernetes cannot limit `create` to one name. The job can read, change and delete nothing.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* The pod of a Job cannot be changed, so another pod needs another name. */}}
  name: {{ $name }}-{{ include "kvstore.keyPod" . | sha256sum | trunc 6 }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  template: {{- include "kvstore.keyPod" . | nindent 4 }}
{{- end }}

{{- define "kvstore.keyPod" -}}
metadata:
  labels: {{- include "kvstore.labels" . | nindent 4 }}
    app.kubernetes.io/component: key
  {{- with include "kvstore.podMetadata" . }}{{ indent 2 . }}{{ end }}
spec:
  restartPolicy: Never
  serviceAccountName: {{ .Release.Name }}-key
  {{- include "kvstore.pod" (dict "Values" (omit .Values "serviceAccountName")) | nindent 2 }}
  containers:
    - name: key
      image: {{ include "kvstore.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      env:
        - name: NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
      command:
        - python
        - -c
        - | {{- .Files.Get "scripts/key.py" | trim | nindent 10 }}
      args:
        - {{ .Release.Name }}
        - $(NAMESPACE)
        {{- range $n := until 3 }}
        - {{ $.Release.Name }}-{{ $n }}.{{ $.Release.Name }}-peers.{{ $.Release.Namespace }}.svc
        {{- end }}
      {{- with .Values.jobResources }}
      resources: {{ toJson . }}
      {{- end }}
      securityContext: {{- include "kvstore.containerSecurity" . | nindent 8 }}
      volumeMounts: [{name: account, mountPath: /etc/kvstore-account}]
  volumes:
    - name: account
      projected:
        sources:
          - serviceAccountToken: {path: token, expirationSeconds: 600}
          - configMap: {name: kube-root-ca.crt}
{{- end }}
