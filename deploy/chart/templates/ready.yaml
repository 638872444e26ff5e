{{- /* Kubernetes restarts Parallel pods from the highest down, and does not look at lower ones. So this hook stops an
upgrade or a rollback that would restart a healthy member while a lower one is down. Pods that do not exist yet are the
highest, so they stop nothing. It needs no credentials. */}}
{{- if gt (int .Values.replicas) 1 }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-ready
  labels: {{- include "kvstore.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ if ne (int .Values.uncheckedRevision) (int .Release.Revision) }}pre-upgrade,{{ end }}pre-rollback
    helm.sh/hook-weight: "-1" # before members are removed
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 1
  template:
    metadata:
      labels: {{- include "kvstore.labels" . | nindent 8 }}
      {{- with include "kvstore.podMetadata" . }}{{ indent 6 . }}{{ end }}
    spec:
      restartPolicy: Never
      {{- include "kvstore.pod" . | nindent 6 }}
      containers:
        - name: ready
          image: {{ include "kvstore.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - python
            - -c
            - |
              import sys, urllib.request
              down = []
              for pod in sys.argv[1:]:
                  try:
                      urllib.request.urlopen(f"http://{pod}/readyz?exclude=non_learner&exclude=audit_log", timeout=10).close()
                  except OSError as error:
                      down.append(f"{pod} is not ready ({error})")
                  else:
                      if down:
                          sys.exit(f"{'; '.join(down)}. Restarting {pod} now could lose the quorum. "
                                   "Bring the member back first, or upgrade with --set uncheckedRevision=NEXT_REVISION.")
          args:
            {{- range $n := until (int .Values.replicas) }}
            - {{ $.Release.Name }}-{{ $n }}.{{ $.Release.Name }}-peers.{{ $.Release.Namespace }}.svc:2381
            {{- end }}
          {{- with .Values.jobResources }}
          resources: {{ toJson . }}
          {{- end }}
          securityContext: {{- include "kvstore.containerSecurity" . | nindent 12 }}
{{- end }}
