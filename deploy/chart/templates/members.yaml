{{- $name := .Release.Name }}
{{- $settings := dict }}
{{- range $key, $value := .Values.settings }}
{{- if eq $key "name" }}
{{- fail "settings.name cannot be set, because each member is named after its pod" }}
{{- else if eq $key "insecure" }}
{{- fail "set the value insecure in place of settings.insecure, because the jobs and the URLs depend on it too" }}
{{- else if not (kindIs "invalid" $value) }}
{{- range kindIs "slice" $value | ternary $value (list $value) }}
{{- /* Helm reads the numbers of a values file as floats, which are exact only below 2^53. */}}
{{- if and (kindIs "float64" .) (ge (float64 .) 9007199254740992.0) }}
{{- fail (printf "settings.%s has a number so large that Helm rounds it; put it in quotes" $key) }}
{{- end }}
{{- end }}
{{- $text := kindIs "string" $value | ternary $value (kindIs "slice" $value | ternary (join "," $value) (toJson $value)) }}
{{- $_ := set $settings (printf "KVSTORE_%s" ($key | upper | replace "-" "_")) $text }}
{{- end }}
{{- end }}
{{- if and (include "kvstore.keySecret" .) (hasKey $settings "KVSTORE_TLS_SAN") }}{{/* the jobs dial the Service */}}
{{- $_ := set $settings "KVSTORE_TLS_SAN" (printf "%s,%s" (include "kvstore.serviceNames" .) $settings.KVSTORE_TLS_SAN) }}
{{- end }}
{{- if and .Values.restore (ne (int .Values.replicas) 1) }}
{{- fail "set replicas to 1 to restore a backup; the other members join afterwards" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.member" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: {{- include "kvstore.member" . | nindent 6 }}
  podManagementPolicy: Parallel # a member is ready only with a quorum, so pods must not wait for each other to start
  updateStrategy:
    type: RollingUpdate
    # With the feature gate MaxUnavailableStatefulSet, no pod is restarted while any other is down. Without it, the
    # chart's hook checks this once, before an upgrade or a rollback.
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels: {{- include "kvstore.member" . | nindent 8 }}
      {{- with include "kvstore.podMetadata" . }}{{ indent 6 . }}{{ end }}
    spec:
      terminationGracePeriodSeconds: 30
      {{- include "kvstore.pod" . | nindent 6 }}
      topologySpreadConstraints:
        {{- range $key, $when := dict "kubernetes.io/hostname" "DoNotSchedule" "topology.kubernetes.io/zone" "ScheduleAnyway" }}
        - maxSkew: 1
          topologyKey: {{ $key }}
          whenUnsatisfiable: {{ $when }}
          labelSelector:
            matchLabels: {{- include "kvstore.member" $ | nindent 14 }}
        {{- end }}
      containers:
        - name: kvstore
          image: {{ include "kvstore.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [sh, -ec]
          args:
            - |
              {{- if include "kvstore.hasOwnKey" . }}
              {{- .Files.Get "scripts/own_key.sh" | trim | nindent 14 }}
              {{- end }}
              {{- if include "kvstore.keySecret" . }}
              {{- include "kvstore.logIn" . | nindent 14 }}
              {{- end }}
              {{- .Files.Get "scripts/member.sh" | trim | nindent 14 }}
          env: {{- if .Values.restore }} &env{{ end }}
            {{- range include "kvstore.ownSettings" . | fromYamlArray }}
            {{- if not (hasKey $settings .name) }}
            - {{ toYaml . | indent 14 | trim }}
            {{- end }}
            {{- end }}
            {{- range $variable, $value := $settings }}
            - {name: {{ $variable }}, value: {{ quote $value }}}
            {{- end }}
          {{- with .Values.secret }}
          envFrom: [{secretRef: {name: {{ . }}}}]
          {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          startupProbe: # allows an hour, because a new member waits for the others and copies their data
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 5
            failureThreshold: 720
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 10
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- include "kvstore.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvstore}
            - {name: tmp, mountPath: /tmp}
            {{- if include "kvstore.keySecret" . }}
            {{- include "kvstore.keyMounts" . | nindent 12 }}
            {{- end }}
            {{- if .Values.backup.keySecret }}
            - {name: backup-key, mountPath: /etc/kvstore-backup}
            {{- end }}
            {{- if .Values.tls.issuer }}
            - {name: certificate, mountPath: /etc/kvstore}
            {{- end }}
            {{- if (.Values.serviceAccounts).issuer }}
            - {name: issuer, mountPath: /etc/kvstore-issuer}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      {{- if .Values.restore }}
      initContainers:
        - name: restore
          image: {{ include "kvstore.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env: *env
          command: [sh, -ec]
          args:
            - |
              {{- if .Values.backup.keySecret }}
              export KVSTORE_BACKUP_KEY_FILE=/etc/kvstore-backup/key
              {{- end }}
              data=${KVSTORE_DATA_DIR:-data}
              [ ! -e "$data" ] || { echo "Nothing is restored, because this member has data."; exit; }
              {{- if include "kvstore.hasOwnKey" . }}
              touch "$data.has-key"
              {{- end }}
              # A restored backup moves its revision past the time by itself, but a snapshot in etcd's format does not.
              magic=$(od -An -tx1 -j16 -N4 /backup/{{ .Values.restore }})
              [ "$magic" != " ed da 0c ed" ] || bump="--bump-revision $(date +%s)00000 --mark-compacted"
              kvstore restore --from /backup/{{ .Values.restore }} --data-dir "$data" --name $KVSTORE_NAME \
                --initial-cluster $KVSTORE_NAME=$KVSTORE_INITIAL_ADVERTISE_PEER_URLS \
                --initial-advertise-peer-urls $KVSTORE_INITIAL_ADVERTISE_PEER_URLS \
                --initial-cluster-token $KVSTORE_INITIAL_CLUSTER_TOKEN $bump
          workingDir: /var/lib/kvstore
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- include "kvstore.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvstore}
            - {name: tmp, mountPath: /tmp}
            - {name: backup, mountPath: /backup, readOnly: true}
            {{- if .Values.backup.keySecret }}
            - {name: backup-key, mountPath: /etc/kvstore-backup}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if include "kvstore.keySecret" . }}
        {{- include "kvstore.keyVolumes" . | nindent 8 }}
        {{- end }}
        {{- if .Values.restore }}
        - {name: backup, persistentVolumeClaim: {claimName: {{ $name }}-backup}}
        {{- end }}
        {{- with .Values.backup.keySecret }}
        - {name: backup-key, secret: {secretName: {{ . }}}}
        {{- end }}
        {{- if .Values.tls.issuer }}
        - {name: certificate, secret: {secretName: {{ $name }}-tls}}
        {{- end }}
        {{- if (.Values.serviceAccounts).issuer }}
        - name: issuer
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
