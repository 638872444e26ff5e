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
                  kvctl snapshot save $file
                  kvctl snapshot status $file
                  {{- if gt (int .Values.backup.keep) 0 }}
                  ls kvstore-*.db | head -n -{{ int .Values.backup.keep }} | xargs -r rm --
                  {{- end }}
                  ls -l
              securityContext: {{- include "kvstore.containerSecurity" . | nindent 16 }}
              volumeMounts:
                - {name: backup, mountPath: /backup}
                {{- if .Values.tls.issuer }}
                - {name: certificate, mountPath: /etc/kvstore}
                {{- end }}
          volumes:
            - {name: backup, persistentVolumeClaim: {claimName: {{ $name }}}}
            {{- if .Values.tls.issuer }}
            - {name: certificate, secret: {secretName: {{ .Release.Name }}-tls}}
            {{- end }}
{{- end }}
