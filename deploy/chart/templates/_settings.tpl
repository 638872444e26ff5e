{{- define "kvstore.serviceNames" -}}
{{ .Release.Name }},{{ .Release.Name }}.{{ .Release.Namespace }},{{ .Release.Name }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- /* The settings that the chart gives every member. An entry of `settings` replaces one of them. */}}
{{- define "kvstore.ownSettings" -}}
{{- $name := .Release.Name }}
{{- $peers := printf "%s-peers.%s.svc" $name .Release.Namespace }}
{{- $scheme := include "kvstore.scheme" . }}
{{- $initialMembers := min 3 .Values.replicas | int }}
- name: KVSTORE_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: KVSTORE_ZONE # empty if Kubernetes does not copy this label from nodes to pods
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
- name: KVSTORE_JOIN
  value: {{ range $n := until $initialMembers }}{{ if $n }},{{ end }}{{ $name }}-{{ $n }}.{{ $peers }}:2380{{ end }}
- {name: KVSTORE_BOOTSTRAP_EXPECT, value: {{ $initialMembers | quote }}}
- {name: KVSTORE_INITIAL_CLUSTER_TOKEN, value: {{ $name }}.{{ .Release.Namespace }}}
- {name: KVSTORE_LISTEN_PEER_URLS, value: "{{ $scheme }}://0.0.0.0:2380"}
- {name: KVSTORE_INITIAL_ADVERTISE_PEER_URLS, value: "{{ $scheme }}://$(KVSTORE_NAME).{{ $peers }}:2380"}
- {name: KVSTORE_LISTEN_CLIENT_URLS, value: "{{ $scheme }}://0.0.0.0:2379"}
- {name: KVSTORE_ADVERTISE_CLIENT_URLS, value: "{{ $scheme }}://$(KVSTORE_NAME).{{ $peers }}:2379"}
- {name: KVSTORE_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2381"}
{{- if include "kvstore.isInsecure" . }}
- {name: KVSTORE_INSECURE, value: "true"}
{{- end }}
{{- if include "kvstore.keySecret" . }}
- {name: KVSTORE_CLUSTER_KEY, value: /etc/kvstore-key/key}
- {name: KVSTORE_TLS_SAN, value: {{ include "kvstore.serviceNames" . | quote }}}
- {name: KVSTORE_URL, value: "kvstores://127.0.0.1?credentials=/etc/kvstore-root"} # for `kubectl exec POD -- kvctl`
{{- end }}
{{- if .Values.tls.issuer }}
- {name: KVSTORE_CERT_FILE, value: /etc/kvstore/tls.crt}
- {name: KVSTORE_KEY_FILE, value: /etc/kvstore/tls.key}
{{- if .Values.tls.clientCertificates }}
- {name: KVSTORE_CLIENT_CERT_AUTH, value: "true"}
- {name: KVSTORE_TRUSTED_CA_FILE, value: /etc/kvstore/ca.crt}
{{- end }}
- {name: KVSTORE_PEER_CERT_FILE, value: /etc/kvstore/tls.crt}
- {name: KVSTORE_PEER_KEY_FILE, value: /etc/kvstore/tls.key}
- {name: KVSTORE_PEER_TRUSTED_CA_FILE, value: /etc/kvstore/ca.crt}
- {name: KVSTORE_PEER_CLIENT_CERT_AUTH, value: "true"}
# The issuer may sign other certificates too, so peers must have this name. Pod addresses change, so they
# are not verified.
- {name: KVSTORE_PEER_CERT_ALLOWED_HOSTNAME, value: {{ $peers }}}
- {name: KVSTORE_PEER_SKIP_CLIENT_SAN_VERIFICATION, value: "true"}
{{- end }}
{{- if (.Values.serviceAccounts).issuer }}
- {name: KVSTORE_OIDC_ISSUER_URL, value: {{ .Values.serviceAccounts.issuer | quote }}}
- {name: KVSTORE_OIDC_AUDIENCE, value: {{ .Values.serviceAccounts.audience | default "kvstore" | quote }}}
- {name: KVSTORE_OIDC_JWKS_URL, value: "https://kubernetes.default.svc/openid/v1/jwks"}
- {name: KVSTORE_OIDC_CA_FILE, value: /etc/kvstore-issuer/ca.crt}
- {name: KVSTORE_OIDC_DISCOVERY_TOKEN_FILE, value: /etc/kvstore-issuer/token}
{{- end }}
{{- end }}
