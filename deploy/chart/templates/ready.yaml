{{- /* Kubernetes restarts Parallel pods from the highest down, and does not look at lower ones. So this hook stops an
upgrade that would restart a healthy member while a lower one is down. It needs no credentials. */}}
{{- $old := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $staying := min (int .Values.replicas) (int (dig "spec" "replicas" 0 $old)) | int }}
{{- if gt $staying 1 }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-ready
  labels: {{- include "kvstore.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-1" # before members are removed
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
                      urllib.request.urlopen(f"http://{pod}/readyz?exclude=non_learner", timeout=10).close()
                  except OSError as error:
                      down.append(f"{pod} is not ready ({error})")
                  else:
                      if down:
                          sys.exit(f"{'; '.join(down)}. Restarting {pod} now could lose the quorum. "
                                   "Bring the member back first, or upgrade with --no-hooks.")
          args:
            {{- range $n := until $staying }}
            - {{ $.Release.Name }}-{{ $n }}.{{ $.Release.Name }}-peers.{{ $.Release.Namespace }}.svc:2381
            {{- end }}
          securityContext: {{- include "kvstore.containerSecurity" . | nindent 12 }}
{{- end }}
