{{- $name := include "claimlock.fullname" . }}
{{- $embedded := include "claimlock.embedded" . }}
{{- $secretFiles := include "claimlock.secretFiles" . | fromJson }}
{{- $release := include "claimlock.selectorLabels" . | fromYaml }}
{{- $store := dict "claimlock/store" (include "claimlock.store" .) }}
{{- $running := lookup "apps/v1" "Deployment" .Release.Namespace $name }}
{{- /* An upgrade that recreates the Deployment may change the store. A new selector stops rollbacks across it. */}}
{{- with dig "spec" "selector" "matchLabels" "claimlock/since-revision" (and .Release.IsUpgrade (not $running) .Release.Revision) $running }}
{{- $_ := set $store "claimlock/since-revision" (toString .) }}
{{- end }}
{{- $replicas := include "claimlock.replicas" . }}
{{- if or (.Values.autoscaling).enabled (.Values.autoscaling).external }}
{{- /* Removing spec.replicas resets it to 1, unless Helm applies server-side and no longer owns it. Until then, repeat the live count. */}}
{{- $omit := or (not $running) (dig "metadata" "annotations" "claimlock/replicas" "" $running) }}
{{- range dig "metadata" "managedFields" list $running }}
{{- if and (eq .manager "helm") (eq .operation "Apply") }}{{ $omit = not (hasKey (dig "fieldsV1" "f:spec" dict .) "f:replicas") }}{{ end }}
{{- end }}
{{- $replicas = empty $omit | ternary (dig "spec" "replicas" 0 $running | toString) "" }}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "claimlock.metadata" (dict "root" .) | nindent 2 }}
  annotations: {{ empty $replicas | ternary "{claimlock/replicas: omitted}" "{}" }}
spec:
  {{- with $replicas }}
  replicas: {{ . }}
  {{- end }}
  {{- /* A selector is immutable, so no tool can change the kind of store in a rolling update or a rollback. */}}
  selector:
    matchLabels:
      {{- merge dict $release $store | toYaml | nindent 6 }}
  {{- if $embedded }}
  {{- /* Not a StatefulSet: scaling one would give each pod its own store. Here, a second pod cannot lock the volume. */}}
  strategy:
    type: Recreate
  {{- else }}
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  {{- /* Clusters cache DNS for 30 s. An old pod may stop only once every cached answer has a new one. */}}
  minReadySeconds: 30
  {{- end }}
  template:
    metadata:
      labels:
        {{- merge (include "claimlock.labels" . | fromYaml) $store .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        {{- /* Each pod carries its configuration, so an invalid one cannot reach the old pods. */}}
        {{- $targets := (include "claimlock.newTargets" . | fromJson).fromSecrets | toJson }}
        {{- merge (dict "claimlock/config" (include "claimlock.toml" .Values.config | trim) "claimlock/targets" $targets) .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      serviceAccountName: {{ $name | quote }}
      automountServiceAccountToken: {{ or .Values.serviceAccount.automountToken (and .Values.auth.serviceAccounts.enabled (empty .Values.auth.serviceAccounts.jwksUrl)) }}
      {{- /* Service links would add CLAIMLOCK_* variables that are not settings. */}}
      enableServiceLinks: false
      {{- if .Values.tls.certSecret.name }}
      {{- /* Lets the CLI reach its own pod, even an unready one, by the name in the certificate. */}}
      hostAliases: [{ip: {{ eq .Values.listenAddress "[::]" | ternary "::1" "127.0.0.1" | quote }}, hostnames: [{{ include "claimlock.serverName" . | quote }}]}]
      {{- end }}
      terminationGracePeriodSeconds: {{ add .Values.drain.graceSeconds 5 }}
      securityContext: {{ toJson .Values.podSecurityContext }}
      {{- $scheduling := pick .Values "imagePullSecrets" "priorityClassName" "nodeSelector" "tolerations" "affinity" }}
      {{- if not $embedded }}
      {{- $scheduling = merge (include "claimlock.placement" . | fromJson) (omit $scheduling "affinity") }}
      {{- end }}
      {{- range $key, $value := $scheduling }}
      {{- with $value }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      containers:
        - name: claimlock
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default (print .Chart.AppVersion (empty $embedded | ternary "-slim" "")) }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [serve]
          env:
            {{- include "claimlock.env" . | nindent 12 }}
          ports:
            - {name: grpc, containerPort: 7420}
            - {name: http, containerPort: 7421}
          terminationMessagePolicy: FallbackToLogsOnError
          {{- range $key, $value := pick .Values "startupProbe" "livenessProbe" "readinessProbe" "resources" "securityContext" }}
          {{- with $value }}
          {{ $key }}: {{ toJson . }}
          {{- end }}
          {{- end }}
          {{- /* No subPath, so that rotated files reach the running server. */}}
          volumeMounts:
            - {name: config, mountPath: /etc/claimlock, readOnly: true}
            {{- if $secretFiles }}
            - {name: secrets, mountPath: /run/secrets/claimlock, readOnly: true}
            {{- end }}
            {{- if $embedded }}
            - {name: data, mountPath: /var/lib/claimlock}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: config
          projected:
            sources:
              - downwardAPI: {items: [{path: claimlock.toml, fieldRef: {fieldPath: "metadata.annotations['claimlock/config']"}}]}
              {{- if .Values.auth.serviceAccounts.enabled }}
              - configMap: {name: {{ $name | quote }}, items: [{key: credentials.toml, path: credentials.toml}]}
              {{- end }}
        {{- if $secretFiles }}
        - name: secrets
          projected:
            {{- /* 0440: the server reads them through the pod's fsGroup. */}}
            defaultMode: 288
            sources:
              {{- range $secretFiles }}
              - secret:
                  name: {{ .name | quote }}
                  optional: {{ .optional }}
                  items: [{{ pick . "key" "path" | toJson }}]
              {{- end }}
        {{- end }}
        {{- if $embedded }}
        - name: data
          persistentVolumeClaim: {claimName: {{ .Values.persistence.existingClaim | default $name | quote }}}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
