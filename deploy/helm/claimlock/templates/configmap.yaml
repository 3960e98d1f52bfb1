{{- $old := lookup "v1" "ConfigMap" .Release.Namespace (include "claimlock.fullname" .) | dig "data" "credentials.toml" "" -}}
{{- /* After service accounts are disabled, the old pods still read the file. */ -}}
{{- if or .Values.auth.serviceAccounts.enabled $old -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "claimlock.metadata" (dict "root" .) | nindent 2 }}
data:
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
  {{- else }}
  credentials.toml: {{ toJson $old }}
  {{- end }}
  {{- end }}
{{- end }}
