{{/* The StatefulSet of one role. Takes the root context, the role's fixed fields, and the user's values for it. */}}
{{- define "isles.workload" }}
{{- $root := index . 0 }}{{ $role := index . 1 }}{{ $own := index . 2 }}{{ $values := $root.Values }}
{{- $labels := dict "app.kubernetes.io/instance" $root.Release.Name "app.kubernetes.io/component" $role.name }}
{{- $input := and $role.trains $values.inputClaim }}
{{- $env := $role.env | default dict }}
{{- if hasPrefix "isles supervise " $role.command }}{{ $_ := set $env "SUPERVISOR_IN_CONTAINER" "1" }}{{ end }}
{{- if not $values.secrets.invite }}{{ $_ := set $env "LOGS_AT_HOME" "1" }}{{ end }}
{{- range $section, $table := $values.settings }}{{ range $key, $value := $table }}
{{- $_ := set $env (printf "ISLES_%s__%s" $section $key | upper) (kindIs "string" $value | ternary $value (toJson $value)) }}
{{- end }}{{ end }}
{{- $resources := deepCopy ($own.resources | default dict) }}
{{- /* Kubernetes takes a limit as the request, and refuses a request above it. */}}
{{- range $name, $amount := $values.defaultRequests }}
{{- if not (hasKey ($resources.limits | default dict) $name) }}{{ $_ := merge $resources (dict "requests" (dict $name $amount)) }}{{ end }}
{{- end }}
{{- $grace := int (dig "terminationGracePeriodSeconds" 120 $own) }}
{{- if $role.hasRanks }}
{{- /* torchrun kills its ranks after this time, so it gets nearly all of the pod's. */}}
{{- $_ := set $env "TORCH_ELASTIC_SHUTDOWN_TIMEOUT" (max 1 (sub $grace 5)) }}
{{- end }}
{{- if int $own.gpus }}{{ $_ := merge $resources (dict "limits" (dict "nvidia.com/gpu" (toString $own.gpus))) }}{{ end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $root.Release.Name }}-{{ $role.name }}
spec:
  serviceName: {{ $root.Release.Name }}
  replicas: {{ $role.replicas }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ toJson $labels }}
  template:
    metadata:
      labels: {{ merge dict $labels ($own.podLabels | default dict) | toJson }}
      {{- with $own.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- range $key := list "serviceAccountName" "priorityClassName" }}{{ with get $own $key }}
      {{ $key }}: {{ quote . }}
      {{- end }}{{ end }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      shareProcessNamespace: true # as a container's first process, Python would ignore a stop while it starts
      terminationGracePeriodSeconds: {{ $grace }}
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
      imagePullSecrets: {{ toJson $values.imagePullSecrets }}
      nodeSelector: {{ $own.nodeSelector | default dict | toJson }}
      tolerations: {{ $own.tolerations | default list | toJson }}
      {{- if not $role.trains }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {{ toJson $labels }}}}
      {{- end }}
      containers:
        - name: isles
          image: {{ get $values.images $role.image | required (printf "Set images.%s to that target of the Dockerfile in your registry." $role.image) | quote }}
          command: {{ concat (splitList " " $role.command) ($role.arguments | default list) | toJson }}
          workingDir: {{ if $input }}/input{{ else }}/data{{ end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- if and $role.isWorker (not (hasKey $env "ISLES_RUN__LEARNERS")) }}
            - {name: ISLES_RUN__LEARNERS, valueFrom: {configMapKeyRef: {name: {{ $root.Release.Name }}-workers, key: total}}}
            {{- end }}
            {{- range $name, $value := $env }}
            - {name: {{ quote $name }}, value: {{ toString $value | replace "$" "$$" | quote }}}
            {{- end }}
          {{- with $role.secret }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          {{- with $role.probe }}
          startupProbe: {httpGet: {path: /healthz, port: {{ . }}}, timeoutSeconds: 5, failureThreshold: 60}
          readinessProbe: {httpGet: {path: /healthz, port: {{ . }}}, timeoutSeconds: 5}
          livenessProbe: {httpGet: {path: /healthz, port: {{ . }}}, timeoutSeconds: 5, failureThreshold: 6}
          {{- end }}
          resources: {{ toJson $resources }}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: keys, mountPath: /keys, readOnly: true}
            - {name: data, mountPath: /data}
            - {name: shm, mountPath: /dev/shm}
            {{- if $input }}
            - {name: input, mountPath: /input, readOnly: true}
            {{- end }}
            {{- range $own.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: keys
          secret:
            secretName: {{ $values.secrets.invite | default $values.secrets.keys | quote }}
            optional: {{ has "revoked.txt" $role.keys }} # that file exists only after a revocation
            items:
              {{- range $role.keys }}
              - {key: {{ . }}, path: {{ . }}}
              {{- end }}
        - {name: shm, emptyDir: {medium: Memory}}
        {{- if $input }}
        - {name: input, persistentVolumeClaim: {claimName: {{ quote $input }}, readOnly: true}}
        {{- end }}
        {{- range $own.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  {{- if not $own.storage }}
        - {name: data, emptyDir: {}}
  {{- else }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ quote $own.storage }}}}
        {{- with $values.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
  {{- end }}
{{- /* A budget for a single pod would either allow everything or block every node drain. */}}
{{- if and $role.hasBudget $values.disruptionBudgets (gt (int $role.replicas) 1) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $root.Release.Name }}-{{ $role.name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ toJson $labels }}
{{- end }}
{{- end }}

{{/* Only the active broker listens, so clients get the address of each pod. */}}
{{- define "isles.brokers" -}}
{{- if not (or .Values.follower .Values.secrets.invite) }}{{ fail "The values lack this chart's defaults. Upgrade with --reset-then-reuse-values instead of --reuse-values." }}{{ end -}}
{{ .Release.Name }}-broker-0.{{ .Release.Name }}:7700
{{- if .Values.secrets.store }},{{ .Release.Name }}-broker-1.{{ .Release.Name }}:7700{{ end }}
{{- end }}
