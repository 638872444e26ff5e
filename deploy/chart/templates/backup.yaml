{{- if .Values.backup.schedule }}
{{- $name := printf "%s-backup" .Release.Name }}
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
  resources: {requests: {storage: {{ .Values.backup.size }}}}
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
      template:
        metadata:
          labels: {{- include "kvstore.labels" . | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext: {{- include "kvstore.podSecurity" . | nindent 12 }}
          containers:
            - name: backup
              image: {{ include "kvstore.image" . }}
              imagePullPolicy: {{ .Values.image.pullPolicy }}
              {{- include "kvstore.kvctl" . | nindent 14 }}
              workingDir: /backup
              command: [sh, -ec]
              args:
                - |
                  file=kvstore-$(date -u +%Y-%m-%dT%H-%M-%SZ).db
                  rm -f kvstore-*.db.part # left by a job that was killed
                  {{- if .Values.backup.keySecret }}
                  export KVSTORE_BACKUP_KEY_FILE=/etc/kvstore-backup/key
                  {{- end }}
                  kvctl backup create $file
                  kvctl backup verify $file || { rm $file; exit 1; }
                  {{- if gt (int .Values.backup.keep) 0 }}
                  ls kvstore-*.db | head -n -{{ int .Values.backup.keep }} | xargs -r rm --
                  {{- end }}
                  kvctl backup list
              securityContext: {{- include "kvstore.containerSecurity" . | nindent 16 }}
              volumeMounts:
                - {name: backup, mountPath: /backup}
                {{- if .Values.backup.keySecret }}
                - {name: backup-key, mountPath: /etc/kvstore-backup}
                {{- end }}
                {{- if .Values.tls.issuer }}
                - {name: certificate, mountPath: /etc/kvstore}
                {{- end }}
          volumes:
            - {name: backup, persistentVolumeClaim: {claimName: {{ $name }}}}
            {{- with .Values.backup.keySecret }}
            - {name: backup-key, secret: {secretName: {{ . }}}}
            {{- end }}
            {{- if .Values.tls.issuer }}
            - {name: certificate, secret: {secretName: {{ .Release.Name }}-tls}}
            {{- end }}
{{- end }}
