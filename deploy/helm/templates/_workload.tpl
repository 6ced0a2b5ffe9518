{{/* The StatefulSet of one role. Takes the root context, the role's fixed fields, and the user's values for it. */}}
{{- define "isles.workload" }}
{{- $root := index . 0 }}{{ $role := index . 1 }}{{ $own := index . 2 }}{{ $values := $root.Values }}
{{- $labels := dict "app.kubernetes.io/instance" $root.Release.Name "app.kubernetes.io/component" $role.name }}
{{- $input := and $role.trains $values.inputClaim }}
{{- $env := $role.env | default dict }}
{{- range $section, $table := $values.settings }}{{ range $key, $value := $table }}
{{- $_ := set $env (printf "ISLES_%s__%s" $section $key | upper) (kindIs "string" $value | ternary $value (toJson $value)) }}
{{- end }}{{ end }}
{{- $resources := deepCopy ($own.resources | default dict) }}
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
      labels: {{ toJson $labels }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 120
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
          command: {{ splitList " " $role.command | toJson }}
          workingDir: {{ if $input }}/input{{ else }}/data{{ end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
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
{{- end }}

{{/* Only the active broker listens, so clients get the address of each pod. */}}
{{- define "isles.brokers" -}}
{{ .Release.Name }}-broker-0.{{ .Release.Name }}:7700
{{- if .Values.secrets.store }},{{ .Release.Name }}-broker-1.{{ .Release.Name }}:7700{{ end }}
{{- end }}
