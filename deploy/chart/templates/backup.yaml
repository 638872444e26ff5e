{{- if .Values.backup.schedule }}
{{- $name := printf "%s-backup" .Release.Name }}
{{- /* Not every storage class can enlarge a claim, so an existing one keeps its size unless a size is given. */}}
{{- $old := lookup "v1" "PersistentVolumeClaim" .Release.Namespace $name }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep} # backups outlive the release
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.storage.className }}
  storageClassName: {{ . }}
  {{- end }}
  resources: {requests: {storage: {{ .Values.backup.size | default (dig "spec" "resources" "requests" "storage" "70Gi" $old) }}}}
---
# A WaitForFirstConsumer storage class binds a claim only when a pod mounts it, and `helm --wait` waits for that.
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* The pod of a Job cannot be changed, so another pod needs another name. */}}
  name: {{ .Release.Name }}-bind-{{ include "kvstore.bind" . | sha256sum | trunc 6 }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  template: {{- include "kvstore.bind" . | nindent 4 }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 21600 # a job that hangs would prevent all later ones
      template:
        metadata:
          labels: {{- include "kvstore.labels" . | nindent 12 }}
            app.kubernetes.io/component: backup
          {{- with include "kvstore.podMetadata" . }}{{ indent 10 . }}{{ end }}
        spec:
          restartPolicy: Never
          {{- include "kvstore.pod" . | nindent 10 }}
          containers:
            - name: backup
              image: {{ include "kvstore.image" . }}
              imagePullPolicy: {{ .Values.image.pullPolicy }}
              {{- include "kvstore.kvctl" . | nindent 14 }}
              workingDir: /backup
              command: [sh, -ec]
              args:
                - |
                  {{- if include "kvstore.keySecret" . }}
                  {{- include "kvstore.logIn" . | nindent 18 }}
                  {{- end }}
                  exec 9>.lock
                  flock 9 # a job that was started by hand may run beside the scheduled one
                  rm -f kvstore-*.part kvstore-*.unverified # left by a job that failed
                  file=kvstore-$(date -u +%Y-%m-%dT%H-%M-%SZ).db
                  {{- if .Values.backup.keySecret }}
                  export KVSTORE_BACKUP_KEY_FILE=/etc/kvstore-backup/key
                  {{- end }}
                  kvctl backup create $file.unverified
                  kvctl backup verify $file.unverified
                  mv $file.unverified $file
                  sync .
                  {{- if gt (int .Values.backup.keep) 0 }}
                  python - $file {{ int .Values.backup.keep }} <<'END'
                  {{- .Files.Get "scripts/prune.py" | trim | nindent 18 }}
                  END
                  {{- end }}
                  kvctl backup list
              {{- with .Values.jobResources }}
              resources: {{ toJson . }}
              {{- end }}
              securityContext: {{- include "kvstore.containerSecurity" . | nindent 16 }}
              volumeMounts:
                - {name: backup, mountPath: /backup}
                {{- if include "kvstore.keySecret" . }}
                {{- include "kvstore.keyMounts" . | nindent 16 }}
                {{- end }}
                {{- if .Values.backup.keySecret }}
                - {name: backup-key, mountPath: /etc/kvstore-backup}
                {{- end }}
                {{- if .Values.tls.issuer }}
                - {name: certificate, mountPath: /etc/kvstore}
                {{- end }}
          volumes:
            - {name: backup, persistentVolumeClaim: {claimName: {{ $name }}}}
            {{- if include "kvstore.keySecret" . }}
            {{- include "kvstore.keyVolumes" . | nindent 12 }}
            {{- end }}
            {{- with .Values.backup.keySecret }}
            - {name: backup-key, secret: {secretName: {{ . }}}}
            {{- end }}
            {{- if .Values.tls.issuer }}
            - {name: certificate, secret: {secretName: {{ .Release.Name }}-tls}}
            {{- end }}
{{- end }}
