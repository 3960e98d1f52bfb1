{{/* A Redis URL without credentials, as a "host:port/[primary/]database" for each host, separated by spaces. */}}
{{- define "claimlock.redisTarget" -}}
{{- $parts := regexReplaceAll `^[\w+]+:(//)?|[?#].*` . "" | splitn "/" 2 -}}
{{- $path := print "/" ($parts._1 | default "") | trimSuffix "/" | trimSuffix "/0" -}}
{{- $port := regexMatch `(?i)^\w+\+sentinel:` . | ternary ":26379" ":6379" -}}
{{- range lower $parts._0 | splitList "," -}}
{{- print . (regexMatch `:\d+$` . | ternary "" $port) $path (regexFind `\bdb=[1-9]\d*` $) " " -}}
{{- end -}}
{{- end -}}

{{/* The parameters that select a database, from `url` (a URL or key=value pairs) and the PG* variables in `env`. */}}
{{- define "claimlock.ledgerTarget" -}}
{{- $e := .env -}}
{{- $p := dict "host" $e.PGHOST "hostaddr" $e.PGHOSTADDR "port" $e.PGPORT "dbname" $e.PGDATABASE "user" $e.PGUSER "service" $e.PGSERVICE -}}
{{- $pairs := regexFindAll `\w+\s*=\s*('(\\.|[^'])*'|(\\.|\S)*)` .url -1 -}}
{{- if regexMatch `^\w+://` .url -}}
{{- $pairs = regexReplaceAll `^\w+://(?:([^:/]*)[^/]*@)?([^/?]*)/?([^?]*)\??` .url "user=${1}&host=${2}&dbname=${3}&" | splitList "&" -}}
{{- end -}}
{{- range $pairs -}}
{{- $pair := splitn "=" 2 . -}}
{{- with $pair._1 }}{{ $_ := set $p (trim $pair._0) (trimAll " '" .) }}{{ end -}}
{{- end -}}
{{- $hosts := list -}}
{{- range $p.host | default "" | lower | splitList "," -}}
{{- $hosts = append $hosts (regexMatch `:\d+$` . | ternary . (print . ":" ($p.port | default "5432"))) -}}
{{- end -}}
{{- list (sortAlpha $hosts) $p.hostaddr $p.service ($p.dbname | default $p.user) | toJson -}}
{{- end -}}

{{/*
Takes a `namespace`, a container's `env` and the Secret `files` that it mounts. Returns JSON in which `all` maps each
store to hashes of its addresses, without credentials. Pods that have a hash in common use the same store.
Pods record `fromSecrets`, because a Secret can be edited, so later charts must compute the same hashes.
*/}}
{{- define "claimlock.targets" -}}
{{- $env := dict }}{{ $all := dict }}{{ $fromSecrets := dict -}}
{{- range .env }}{{ $_ := set $env .name (empty .valueFrom | ternary .value (toJson .valueFrom)) }}{{ end -}}
{{- range $store := list "redis" "ledger" "lockQuorum" -}}
{{- $variable := print "CLAIMLOCK_" (snakecase $store | upper) "_URL" -}}
{{- $url := get $env $variable }}{{ $secret := "" -}}
{{- range $.files -}}
{{- if eq .path (print $variable "_FILE" | get $env | base) -}}
{{- $secret = print .name "/" .key -}}
{{- $url = lookup "v1" "Secret" $.namespace .name | dig "data" .key "" | b64dec | trim -}}
{{- end -}}
{{- end -}}
{{- $bare := regexReplaceAll `://[^/]*@` $url "://" }}{{ $targets := list -}}
{{- if not $url -}}
{{- $targets = list $secret -}}
{{- else if eq $store "ledger" -}}
{{- $targets = include "claimlock.ledgerTarget" (dict "url" $url "env" $env) | list -}}
{{- else if eq $store "redis" -}}
{{- $targets = include "claimlock.redisTarget" $bare | trim | splitList " " -}}
{{- else -}}
{{- range regexFindAll `[^\s,]+` $bare -1 }}{{ $targets = append $targets (include "claimlock.redisTarget" .) }}{{ end -}}
{{- $targets = sortAlpha $targets | join "" | list -}}
{{- end -}}
{{- $hashes := list -}}
{{- range $targets }}{{ $hashes = append $hashes (sha256sum . | trunc 16) }}{{ end -}}
{{- $_ := set $all $store $hashes -}}
{{- if and $secret $url }}{{ $_ := set $fromSecrets $store $hashes }}{{ end -}}
{{- end -}}
{{- dict "all" $all "fromSecrets" $fromSecrets | toJson -}}
{{- end -}}

{{- define "claimlock.newTargets" -}}
{{- include "claimlock.targets" (dict "namespace" .Release.Namespace "env" (include "claimlock.env" . | fromYamlArray) "files" (include "claimlock.secretFiles" . | fromJson)) -}}
{{- end -}}
