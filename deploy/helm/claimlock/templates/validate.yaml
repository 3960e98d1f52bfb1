{{- /* Checks that values.schema.json cannot express with a useful message. Renders nothing. */ -}}
{{- $v := .Values -}}
{{- $quorum := include "claimlock.lockQuorum" . -}}
{{- /* In a URL's login, even with an unescaped slash, or in a parameter. */ -}}
{{- $password := `(?i)://[^/?\s]*:([^/]+|\d*[a-z+]\S*)@|(^|[?&;\s])(ssl|sentinel_?)?pass(word)?\s*=` -}}

{{- if and (include "claimlock.embedded" .) (gt (include "claimlock.replicas" . | int) 1) -}}
{{- fail "replicas: the embedded store supports only one replica; set redis.url or redis.urlSecret.name to run more" -}}
{{- end -}}

{{- with include "claimlock.autoscaling" . | fromJson -}}
{{- if and (or .enabled .external) (include "claimlock.embedded" $) -}}
{{- fail "autoscaling: the embedded store supports only one replica; set redis.url or redis.urlSecret.name" -}}
{{- else if and .enabled .external -}}
{{- fail "set only one of autoscaling.enabled and autoscaling.external" -}}
{{- else if and .enabled (gt .minReplicas .maxReplicas) -}}
{{- fail "autoscaling.minReplicas must not exceed autoscaling.maxReplicas" -}}
{{- else if and .enabled (not (or (($v.resources).requests).cpu (($v.resources).limits).cpu)) -}}
{{- fail "autoscaling.enabled requires resources.requests.cpu" -}}
{{- end -}}
{{- end -}}

{{- range $name, $store := pick $v "redis" "ledger" -}}
{{- if and $store.url $store.urlSecret.name -}}
{{- fail (printf "set only one of %s.url and %s.urlSecret.name" $name $name) -}}
{{- end -}}
{{- if regexMatch $password $store.url -}}
{{- fail (printf "%s.url must not contain a password; use %s.passwordSecret or %s.urlSecret" $name $name $name) -}}
{{- end -}}
{{- range $key, $secret := omit $store "url" -}}
{{- $forMembers := and $quorum (eq $name "redis") (has $key (list "caSecret" "clientCertSecret")) -}}
{{- if and $secret.name (not (or $store.url $store.urlSecret.name $forMembers)) -}}
{{- fail (printf "%s.%s requires %s.url or %s.urlSecret.name" $name $key $name $name) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- with $v.lockQuorum -}}
{{- if and .urls .urlSecret.name -}}
{{- fail "set only one of lockQuorum.urls and lockQuorum.urlSecret.name" -}}
{{- end -}}
{{- if regexMatch $password (join " " .urls) -}}
{{- fail "lockQuorum.urls must not contain a password; use lockQuorum.urlSecret" -}}
{{- end -}}
{{- if not (has (len .urls) (list 0 3 5 7)) -}}
{{- fail (printf "lockQuorum.urls needs 3, 5 or 7 URLs, but has %d" (len .urls)) -}}
{{- end -}}
{{- if and .maxLease (not $quorum) -}}
{{- fail "lockQuorum.maxLease requires lockQuorum.urls or lockQuorum.urlSecret.name" -}}
{{- end -}}
{{- end -}}

{{- if and $v.tls.clientCaSecret.name (not $v.tls.certSecret.name) -}}
{{- fail "tls.clientCaSecret requires tls.certSecret.name" -}}
{{- end -}}

{{- if and $v.auth.credentialsSecret.name $v.auth.serviceAccounts.enabled -}}
{{- fail "set only one of auth.credentialsSecret and auth.serviceAccounts; to use both, put a [[jwt]] rule in the Secret and set serviceAccount.automountToken" -}}
{{- end -}}

{{- if and ($v.cli).tokenSecretName (not (or $v.auth.credentialsSecret.name $v.auth.serviceAccounts.enabled)) -}}
{{- fail "cli.tokenSecretName requires auth.credentialsSecret or auth.serviceAccounts" -}}
{{- end -}}

{{- if ge (int $v.drain.delaySeconds) (int $v.drain.graceSeconds) -}}
{{- fail "drain.delaySeconds must be less than drain.graceSeconds" -}}
{{- end -}}

{{- if and $v.metrics.serviceMonitor.enabled $v.networkPolicy.enabled (not $v.networkPolicy.monitoring) -}}
{{- fail "the NetworkPolicy would block the ServiceMonitor; add Prometheus to networkPolicy.monitoring" -}}
{{- end -}}

{{- /* Set directly, these would be overridden, expose a password or bypass the other checks. */ -}}
{{- $managed := dict
  "config" "config" "data-dir" "persistence"
  "grpc-addr" "listenAddress" "http-addr" "listenAddress"
  "insecure" "tls" "no-credentials" "auth"
  "drain-delay" "drain.delaySeconds" "drain-grace" "drain.graceSeconds"
  "redis-url" "redis.url" "redis-url-file" "redis.urlSecret"
  "redis-password" "redis.passwordSecret" "redis-sentinel-password" "redis.sentinelPasswordSecret"
  "ledger-url" "ledger.url" "ledger-url-file" "ledger.urlSecret" "ledger-password" "ledger.passwordSecret"
  "lock-quorum-url" "lockQuorum.urls" "lock-quorum-url-file" "lockQuorum.urlSecret"
  "lock-quorum-max-lease" "lockQuorum.maxLease"
-}}
{{- range $setting, $value := $managed -}}
{{- if hasKey $v.config $setting -}}
{{- fail (printf "config.%s is managed by the chart; set %s instead" $setting $value) -}}
{{- end -}}
{{- range $v.extraEnv -}}
{{- if eq .name (print "CLAIMLOCK_" $setting | upper | replace "-" "_") -}}
{{- fail (printf "extraEnv: %s is managed by the chart; set %s instead" .name $value) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- /* Anyone who can read a pod can read these. A $(VARIABLE) in extraEnv is expanded only in the container. */ -}}
{{- $secretName := `(?i)password$|^(CLAIMLOCK_)?credential$|^OTEL_\w+_HEADERS$` -}}
{{- $exposed := "must not contain a password or token, which the pod's specification would show; remove it, and set" -}}
{{- range $setting, $value := $v.config -}}
{{- if and $value (or (regexMatch $secretName $setting) (regexMatch $password (toString $value))) -}}
{{- fail (printf "config.%s %s CLAIMLOCK_%s in extraEnv with valueFrom.secretKeyRef" $setting $exposed (upper $setting | replace "-" "_")) -}}
{{- end -}}
{{- end -}}
{{- range $v.extraEnv -}}
{{- $value := .value | default "" | toString -}}
{{- $literal := regexReplaceAll `(:|\w+\s*=\s*'?)\$\(\w+\)` $value "" -}}
{{- if or (and $value (regexMatch $secretName .name) (not (contains "$(" $value))) (regexMatch $password $literal) -}}
{{- fail (printf "extraEnv: the value of %s %s valueFrom.secretKeyRef instead" .name $exposed) -}}
{{- end -}}
{{- end -}}
{{- range $key, $url := pick $v.auth.serviceAccounts "issuer" "jwksUrl" -}}
{{- if regexMatch $password $url -}}
{{- fail (printf "auth.serviceAccounts.%s must not contain a password; put a [[jwt]] rule in auth.credentialsSecret instead" $key) -}}
{{- end -}}
{{- end -}}

{{- /* Before the next check, whose advice stops every pod. */ -}}
{{- $has := include "claimlock.protection" . | fromJson }}{{ $missing := list -}}
{{- if not $has.tls }}{{ $missing = append $missing "TLS (tls.certSecret.name)" }}{{ end -}}
{{- if not $has.auth }}{{ $missing = append $missing "authentication (auth.credentialsSecret.name or auth.serviceAccounts.enabled)" }}{{ end -}}
{{- if and $missing (not $v.insecure) -}}
{{- fail (printf "the server requires %s. For a new deployment, claimlock init --kubernetes %s writes these values; for a running one, see docs/kubernetes.md. For a trial, or if a mesh or the network protects the port, add --set insecure=true" (join " and " $missing) .Release.Namespace) -}}
{{- end -}}

{{- /* Compares the stores with the Deployment's or, if it was deleted, with those of the pods that have yet to stop. */ -}}
{{- $name := include "claimlock.fullname" . -}}
{{- $store := include "claimlock.store" . -}}
{{- $pods := list }}{{ $stop := print "deployment " $name -}}
{{- with lookup "apps/v1" "Deployment" .Release.Namespace $name -}}
{{- $pods = list .spec.template -}}
{{- else -}}
{{- $stop = print "deployment,replicaset,pod --selector claimlock/store,app.kubernetes.io/instance=" .Release.Name ",app.kubernetes.io/name=" .Chart.Name -}}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items -}}
{{- $labels := .metadata.labels | default dict -}}
{{- $ours := pick $labels "app.kubernetes.io/name" "app.kubernetes.io/instance" | deepEqual (include "claimlock.selectorLabels" $ | fromYaml) -}}
{{- if and $ours (hasKey $labels "claimlock/store") }}{{ $pods = append $pods . }}{{ end -}}
{{- end -}}
{{- end -}}
{{- range $pod := $pods -}}
{{- $change := "" }}{{ $env := list }}{{ $files := list -}}
{{- $running := get .metadata.labels "claimlock/store" -}}
{{- if ne $running $store -}}
{{- $change = printf "the store from %s to %s" $running $store -}}
{{- else if not (include "claimlock.embedded" $) -}}
{{- range .spec.containers }}{{ if eq .name "claimlock" }}{{ $env = .env }}{{ end }}{{ end -}}
{{- range .spec.volumes }}{{ if eq .name "secrets" }}{{ range (.projected).sources -}}
{{- with .secret }}{{ $files = append $files (merge (pick . "name") (first .items)) }}{{ end -}}
{{- end }}{{ end }}{{ end -}}
{{- $old := (include "claimlock.targets" (dict "namespace" $.Release.Namespace "env" $env "files" $files) | fromJson).all -}}
{{- $old = merge (dig "metadata" "annotations" "claimlock/targets" "{}" $pod | fromJson) $old -}}
{{- $new := include "claimlock.newTargets" $ | fromJson -}}
{{- range $key, $hashes := $new.all -}}
{{- $same := false -}}
{{- range $hashes }}{{ $same = or $same (has . (get $old $key)) }}{{ end -}}
{{- $secret := ((get $v $key | default dict).urlSecret).name -}}
{{- if and (not $same) $secret (not (hasKey $new.fromSecrets $key)) -}}
{{- fail (printf "%s.urlSecret: cannot rule out a change of store, because Secret %s is missing or lacks the key" $key $secret) -}}
{{- end -}}
{{- if not $same }}{{ $change = print "the servers or database of " $key }}{{ end -}}
{{- end -}}
{{- end -}}
{{- with $change -}}
{{- fail (printf "changing %s in a rolling update would grant claims or locks twice; if the change is intended, see docs/kubernetes.md and first run: kubectl delete %s --namespace %s --cascade=foreground" . $stop $.Release.Namespace) -}}
{{- end -}}
{{- end -}}
