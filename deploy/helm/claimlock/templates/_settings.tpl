{{/* "true" on the embedded store, otherwise empty. */}}
{{- define "claimlock.embedded" -}}
{{- if not (or .Values.redis.url .Values.redis.urlSecret.name) }}true{{ end -}}
{{- end -}}

{{/* "true" with a lock quorum, otherwise empty. */}}
{{- define "claimlock.lockQuorum" -}}
{{- if or .Values.lockQuorum.urls .Values.lockQuorum.urlSecret.name }}true{{ end -}}
{{- end -}}

{{/* Pods that differ in this value must never run at the same time: each would grant the same claim or lock. */}}
{{- define "claimlock.store" -}}
{{- include "claimlock.embedded" . | empty | ternary "redis" "embedded" -}}
{{- if or .Values.ledger.url .Values.ledger.urlSecret.name }}-with-ledger{{ end -}}
{{- if include "claimlock.lockQuorum" . }}-with-lock-quorum{{ end -}}
{{- end -}}

{{- define "claimlock.replicas" -}}
{{- if kindIs "invalid" .Values.replicas -}}
{{- include "claimlock.embedded" . | empty | ternary 2 1 -}}
{{- else -}}
{{- int .Values.replicas -}}
{{- end -}}
{{- end -}}

{{/* Repeats the defaults, because `--reuse-values` takes them from the previous chart, which may have none. */}}
{{- define "claimlock.autoscaling" -}}
{{- merge dict (.Values.autoscaling | default dict) (dict "minReplicas" 2 "maxReplicas" 10 "targetCPUUtilizationPercentage" 80) | toJson -}}
{{- end -}}

{{/*
The pod's `affinity` and `topologySpreadConstraints`, as JSON. The default is explicit, because Karpenter does not apply the
scheduler's own. It spreads over zones by anti-affinity, because a node that lacks the key of one constraint is subject to none.
`--reuse-values` carries the default of charts up to 0.6.0 through every later upgrade, so that is replaced too.
*/}}
{{- define "claimlock.placement" -}}
{{- $selector := dict "matchLabels" (include "claimlock.selectorLabels" . | fromYaml) -}}
{{- $revision := list "pod-template-hash" -}}
{{- $nodes := dict "topologyKey" "kubernetes.io/hostname" "maxSkew" 1 "whenUnsatisfiable" "ScheduleAnyway" -}}
{{- $zones := dict "topologyKey" "topology.kubernetes.io/zone" -}}
{{- $entries := .Values.topologySpreadConstraints -}}
{{- $affinity := .Values.affinity | default dict | deepCopy -}}
{{- if or (not $entries) (eq (toJson $entries) (list $nodes (merge dict $zones $nodes) | toJson)) -}}
{{- $entries = list $nodes -}}
{{- /* Older API servers have no matchLabelKeys for an affinity. */ -}}
{{- if and (not $affinity.podAntiAffinity) (semverCompare ">=1.31.0-0" .Capabilities.KubeVersion.Version) -}}
{{- $term := dict "weight" 100 "podAffinityTerm" (merge (dict "labelSelector" $selector "matchLabelKeys" $revision) $zones) -}}
{{- $_ := set $affinity "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" (list $term)) -}}
{{- end -}}
{{- end -}}
{{- $constraints := list -}}
{{- range $entries -}}
{{- $defaults := dict -}}
{{- if not (hasKey . "labelSelector") -}}
{{- $_ := set $defaults "labelSelector" $selector -}}
{{- /* Pods that a rollout is about to stop must not count. For a hard constraint, that could stall the rollout. */ -}}
{{- if and (eq .whenUnsatisfiable "ScheduleAnyway") (not (hasKey . "matchLabelKeys")) -}}
{{- $_ := set $defaults "matchLabelKeys" $revision -}}
{{- end -}}
{{- end -}}
{{- $constraints = append $constraints (merge (deepCopy .) $defaults) -}}
{{- end -}}
{{- dict "affinity" $affinity "topologySpreadConstraints" $constraints | toJson -}}
{{- end -}}

{{/* A JSON object that says whether `tls` and `auth` are on. Their files may also come from `extraVolumes`. */}}
{{- define "claimlock.protection" -}}
{{- $v := .Values }}{{ $env := dict -}}
{{- range $v.extraEnv }}{{ $_ := set $env .name (or .value .valueFrom) }}{{ end -}}
{{- $tls := or $v.tls.certSecret.name (get $v.config "tls-cert-file") $env.CLAIMLOCK_TLS_CERT_FILE -}}
{{- $auth := or $v.auth.credentialsSecret.name $v.auth.serviceAccounts.enabled (get $v.config "credentials-file") $env.CLAIMLOCK_CREDENTIALS_FILE -}}
{{- dict "tls" (not (empty $tls)) "auth" (not (empty $auth)) | toJson -}}
{{- end -}}

{{- define "claimlock.serverName" -}}
{{- (.Values.cli).serverName | default (printf "%s.%s.svc" (include "claimlock.fullname" .) .Release.Namespace) -}}
{{- end -}}

{{/* A JSON object that maps each variable to the Secret key whose file it names. */}}
{{- define "claimlock.secretFiles" -}}
{{- $v := .Values -}}
{{- $all := dict
  "CLAIMLOCK_REDIS_URL_FILE" $v.redis.urlSecret
  "CLAIMLOCK_REDIS_PASSWORD_FILE" $v.redis.passwordSecret
  "CLAIMLOCK_REDIS_SENTINEL_PASSWORD_FILE" $v.redis.sentinelPasswordSecret
  "CLAIMLOCK_REDIS_CA_FILE" $v.redis.caSecret
  "CLAIMLOCK_REDIS_CERT_FILE" (dict "name" $v.redis.clientCertSecret.name "key" "tls.crt")
  "CLAIMLOCK_REDIS_KEY_FILE" (dict "name" $v.redis.clientCertSecret.name "key" "tls.key")
  "CLAIMLOCK_LEDGER_URL_FILE" $v.ledger.urlSecret
  "CLAIMLOCK_LEDGER_PASSWORD_FILE" $v.ledger.passwordSecret
  "PGSSLROOTCERT" $v.ledger.caSecret
  "PGSSLCERT" (dict "name" $v.ledger.clientCertSecret.name "key" "tls.crt")
  "PGSSLKEY" (dict "name" $v.ledger.clientCertSecret.name "key" "tls.key")
  "CLAIMLOCK_LOCK_QUORUM_URL_FILE" $v.lockQuorum.urlSecret
  "CLAIMLOCK_TLS_CERT_FILE" (dict "name" $v.tls.certSecret.name "key" "tls.crt")
  "CLAIMLOCK_TLS_KEY_FILE" (dict "name" $v.tls.certSecret.name "key" "tls.key")
  "CLAIMLOCK_TLS_CLIENT_CA_FILE" $v.tls.clientCaSecret
  "CLAIMLOCK_CREDENTIALS_FILE" $v.auth.credentialsSecret
  "CLAIMLOCK_SEALING_KEYS_FILE" $v.encryption.keysSecret
-}}
{{- $cli := dict "CLAIMLOCK_CREDENTIAL_FILE" (dict "name" ($v.cli).tokenSecretName "key" "token") -}}
{{- with $v.tls.certSecret.name -}}
{{- $ca := or ($v.cli).caSecretName (and (lookup "v1" "Secret" $.Release.Namespace . | dig "data" "ca.crt" "") .) -}}
{{- $client := or ($v.cli).clientCertSecretName (and $v.tls.clientCaSecret.name .) -}}
{{- $_ := set $cli "CLAIMLOCK_CA_FILE" (dict "name" $ca "key" "ca.crt") -}}
{{- $_ := set $cli "CLAIMLOCK_CLIENT_CERT_FILE" (dict "name" $client "key" "tls.crt") -}}
{{- $_ := set $cli "CLAIMLOCK_CLIENT_KEY_FILE" (dict "name" $client "key" "tls.key") -}}
{{- end -}}
{{- $files := dict -}}
{{- range $variable, $secret := merge $all $cli -}}
{{- if $secret.name -}}
{{- $path := $variable | trimPrefix "CLAIMLOCK_" | trimSuffix "_FILE" | lower | replace "_" "-" -}}
{{- $_ := set $files $variable (dict "name" $secret.name "key" $secret.key "path" $path "optional" (hasKey $cli $variable)) -}}
{{- end -}}
{{- end -}}
{{- toJson $files -}}
{{- end -}}

{{/* The stores are set in variables, from which claimlock.targets reads those of a running pod. */}}
{{- define "claimlock.env" -}}
{{- $v := .Values -}}
{{- $has := include "claimlock.protection" . | fromJson -}}
{{- $env := dict
  "CLAIMLOCK_CONFIG" "/etc/claimlock/claimlock.toml"
  "CLAIMLOCK_GRPC_ADDR" (print $v.listenAddress ":7420")
  "CLAIMLOCK_HTTP_ADDR" (print $v.listenAddress ":7421")
  "CLAIMLOCK_INSECURE" (not $has.tls)
  "CLAIMLOCK_NO_CREDENTIALS" (not $has.auth)
  "CLAIMLOCK_DRAIN_GRACE" (printf "%ds" (int $v.drain.graceSeconds))
-}}
{{- if include "claimlock.embedded" . -}}
{{- $_ := set $env "CLAIMLOCK_DATA_DIR" "/var/lib/claimlock" -}}
{{- else -}}
{{- /* A drain does not wait for minReadySeconds, so an evicted pod must itself outlast the cached DNS answers that have it. */ -}}
{{- $delay := kindIs "invalid" $v.drain.delaySeconds | ternary (div (mul $v.drain.graceSeconds 2) 3 | min 30) $v.drain.delaySeconds -}}
{{- $_ := set $env "CLAIMLOCK_DRAIN_DELAY" (printf "%ds" (int $delay)) -}}
{{- end -}}
{{- with $v.redis.url }}{{ $_ := set $env "CLAIMLOCK_REDIS_URL" . }}{{ end -}}
{{- with $v.ledger.url }}{{ $_ := set $env "CLAIMLOCK_LEDGER_URL" . }}{{ end -}}
{{- with $v.lockQuorum.urls }}{{ $_ := set $env "CLAIMLOCK_LOCK_QUORUM_URL" (join "," .) }}{{ end -}}
{{- with $v.lockQuorum.maxLease }}{{ $_ := set $env "CLAIMLOCK_LOCK_QUORUM_MAX_LEASE" . }}{{ end -}}
{{- if $v.ledger.caSecret.name }}{{ $_ := set $env "PGSSLMODE" "verify-full" }}{{ end -}}
{{- if $v.auth.serviceAccounts.enabled -}}
{{- $_ := set $env "CLAIMLOCK_CREDENTIALS_FILE" "/etc/claimlock/credentials.toml" -}}
{{- end -}}
{{- range $variable, $file := include "claimlock.secretFiles" . | fromJson -}}
{{- $_ := set $env $variable (print "/run/secrets/claimlock/" $file.path) -}}
{{- end -}}
{{- if $v.tls.certSecret.name }}{{ $_ := set $env "CLAIMLOCK_ENDPOINT" (printf "https://%s:7420" (include "claimlock.serverName" .)) }}{{ end -}}
{{- range $v.extraEnv }}{{ $_ := unset $env .name }}{{ end -}}
{{- $list := list -}}
{{- range $name, $value := $env -}}
{{- $list = append $list (dict "name" $name "value" (toString $value)) -}}
{{- end -}}
{{- concat $list $v.extraEnv | toYaml -}}
{{- end -}}

{{/* Writes a map as TOML. Helm reads every number as a float, which toToml would write with a fraction or exponent. */}}
{{- define "claimlock.toml" -}}
{{- range $key, $value := . }}
{{- if not (kindIs "invalid" $value) }}
{{ toJson $key }} = {{ include "claimlock.tomlValue" $value }}
{{- end }}
{{- end }}
{{- end -}}

{{- define "claimlock.tomlValue" -}}
{{- if kindIs "map" . -}}
{ {{ include "claimlock.toml" . | trim | replace "\n" ", " }} }
{{- else -}}
{{- toJson . -}}
{{- end -}}
{{- end -}}
