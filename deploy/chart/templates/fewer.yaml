{{- /* Removes members from the cluster when the replicas are lowered. Otherwise they would count as members that are
down. It runs again afterwards, for a member that was still joining.

A rollback runs this hook as it was rendered for the target revision, so the hook finds the members when it runs. It must
not block the rollback of a cluster that is broken, unless members have to go; the ConfigMap tells it which case it is. */}}
{{- $old := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $isLowered := lt (int .Values.replicas) (int (dig "spec" "replicas" 0 $old)) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-replicas
  labels: {{- include "kvstore.labels" . | nindent 4 }}
data:
  replicas: {{ .Values.replicas | quote }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-fewer
  labels: {{- include "kvstore.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-rollback,post-rollback{{ if $isLowered }},pre-upgrade,post-upgrade{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 3
  template:
    metadata:
      labels: {{- include "kvstore.labels" . | nindent 8 }}
      {{- with include "kvstore.podMetadata" . }}{{ indent 6 . }}{{ end }}
    spec:
      restartPolicy: Never
      {{- include "kvstore.pod" . | nindent 6 }}
      containers:
        - name: fewer
          image: {{ include "kvstore.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- include "kvstore.kvctl" . | nindent 10 }}
            - name: PRESENT_REPLICAS
              valueFrom: {configMapKeyRef: {name: {{ .Release.Name }}-replicas, key: replicas, optional: true}}
          command: [sh, -ec]
          args:
            - |
              {{- if include "kvstore.keySecret" . }}
              {{- include "kvstore.logIn" . | nindent 14 }}
              {{- end }}
              replicas={{ int .Values.replicas }}
              if ! members=$(kvctl member list); then
                [ "$PRESENT_REPLICAS" ] && [ "$PRESENT_REPLICAS" -le $replicas ] || exit 1
              fi
              # A member that has never started has no name yet, so the peer URL gives the number of its pod.
              echo "$members" | sed -n 's|^\([0-9a-f]*\),.*//{{ .Release.Name }}-\([0-9]*\)\.{{ .Release.Name }}-peers\.{{ .Release.Namespace }}\.svc:2380.*|\2 \1|p' |
                sort -rn | while read -r number id; do
                  [ "$number" -lt $replicas ] || kvctl member remove "$id"
                done
          {{- with .Values.jobResources }}
          resources: {{ toJson . }}
          {{- end }}
          securityContext: {{- include "kvstore.containerSecurity" . | nindent 12 }}
          {{- if include "kvstore.keySecret" . }}
          volumeMounts: {{- include "kvstore.keyMounts" . | nindent 12 }}
      volumes: {{- include "kvstore.keyVolumes" . | nindent 8 }}
          {{- else if .Values.tls.issuer }}
          volumeMounts: [{name: certificate, mountPath: /etc/kvstore}]
      volumes:
        - {name: certificate, secret: {secretName: {{ .Release.Name }}-tls}}
          {{- end }}
