{{- /* Keeps the files that only old pods read. Those of chart 0.2.0 read claimlock.toml here, not from an annotation. */ -}}
{{- $old := lookup "v1" "ConfigMap" .Release.Namespace (include "claimlock.fullname" .) | dig "data" dict -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "claimlock.metadata" (dict "root" .) | nindent 2 }}
data:
  claimlock.toml: {{ dig "claimlock.toml" (include "claimlock.toml" .Values.config | trim) $old | toJson }}
  {{- with .Values.auth.serviceAccounts }}
  {{- if .enabled }}
  {{- $issuer := pick . "issuer" "audience" }}
  {{- if .jwksUrl }}
  {{- $_ := set $issuer "jwks-url" .jwksUrl }}
  {{- else }}
  {{- $_ := set $issuer "jwks-url" "https://kubernetes.default.svc/openid/v1/jwks" }}
  {{- $_ := set $issuer "jwks-ca-file" "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt" }}
  {{- $_ := set $issuer "jwks-token-file" "/var/run/secrets/kubernetes.io/serviceaccount/token" }}
  {{- end }}
  credentials.toml: |
    {{- range .rules }}
    [[jwt]]
    {{- merge dict $issuer . | include "claimlock.toml" | trim | nindent 4 }}
    {{- end }}
  {{- else if hasKey $old "credentials.toml" }}
  credentials.toml: {{ get $old "credentials.toml" | toJson }}
  {{- end }}
  {{- end }}
