{{- /* Removes members from the cluster before a scale-down. Otherwise they would count as members that are down. */}}
{{- $old := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- if and $old (lt (int .Values.replicas) (int (dig "spec" "replicas" 0 $old))) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-fewer
  labels: {{- include "kvstore.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 3
  template:
    metadata:
      labels: {{- include "kvstore.labels" . | nindent 8 }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext: {{- include "kvstore.podSecurity" . | nindent 8 }}
      containers:
        - name: fewer
          image: {{ include "kvstore.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- include "kvstore.kvctl" . | nindent 10 }}
          command: [sh, -ec]
          args:
            - |
              members=$(kvctl member list) # not in a pipeline, which would hide its failure
              {{- range $n := untilStep (sub (int (dig "spec" "replicas" 0 $old)) 1 | int) (sub (int .Values.replicas) 1 | int) -1 }}
              {{- /* A member that has never started has no name yet, only its peer URL. */}}
              id=$(echo "$members" | awk -F', ' -v pod={{ $.Release.Name }}-{{ $n }} '$3 == pod || index($4, "//" pod ".") {print $1}')
              for one in $id; do kvctl member remove "$one"; done
              {{- end }}
          securityContext: {{- include "kvstore.containerSecurity" . | nindent 12 }}
          {{- if .Values.tls.issuer }}
          volumeMounts: [{name: certificate, mountPath: /etc/kvstore}]
      volumes:
        - {name: certificate, secret: {secretName: {{ .Release.Name }}-tls}}
          {{- end }}
{{- end }}
