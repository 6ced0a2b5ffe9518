{{- $brokers := include "isles.brokers" . }}
{{- $learners := 0 }}
{{- range .Values.regions }}{{ $learners = add $learners (dig "workers" $.Values.regionDefaults.workers .) }}{{ end }}
{{- if .Values.regions }}
# A worker reads the total only if it starts the run. In a pod template, scaling one region would restart all workers.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-workers
data:
  total: {{ max 1 $learners | quote }}
{{- end }}

{{- range $name, $given := .Values.regions }}
{{- if not (regexMatch "^[a-z0-9]([a-z0-9-]*[a-z0-9])?$" $name) }}
{{- fail (printf "Invalid region name %q. Use lower-case letters, digits and dashes." $name) }}
{{- end }}
{{- $region := deepCopy $.Values.regionDefaults }}
{{- range $key, $value := $given }}{{ $_ := set $region $key $value }}{{ end }}

{{- $key := printf "worker-%s.key" $name }}
{{- $route := printf "--id $(POD) --region %s --key /keys/%s --broker %s" $name $key $brokers }}
{{- if $.Values.secrets.invite }}
{{- if $region.relay }}{{ fail "secrets.invite installs no relay. Name one in the invite, with `isles invite --relay`." }}{{ end }}
{{- $key = printf "%s.invite" $name }}
{{- $route = print "--invite /keys/" $key }}
{{- else if $region.relay }}
{{- $route = printf "%s --relay %s-relay-%s-0.%s:7700" $route $.Release.Name $name $.Release.Name }}
{{- include "isles.workload" (list $ (dict
  "name" (print "relay-" $name) "image" "broker" "replicas" 1 "probe" 7703
  "command" (printf "isles broker --store /data/store --bind 0.0.0.0 --health-port 7703 --region %s --key /keys/relay-%s.key --upstream %s" $name $name $brokers)
  "keys" (list (printf "relay-%s.key" $name))
) (merge (deepCopy $.Values.relay) (pick $region "nodeSelector" "tolerations"))) }}
{{- end }}

{{- $gpus := int $region.gpus }}
{{- $command := print "isles worker --checkpoint-dir /data/checkpoints " $route }}
{{- if gt $gpus 1 }}
{{- $command = printf "torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node %d --no-python %s --parallel %s" $gpus $command $region.parallel }}
{{- end }}
{{- include "isles.workload" (list $ (dict
  "name" (print "worker-" $name) "image" "train" "replicas" $region.workers "trains" true "command" (print "isles supervise --hold " $command)
  "isWorker" true "hasRanks" (gt $gpus 1)
  "env" (dict "HF_HOME" "/data/cache" "ISLES_WORKER__DEVICE" (ternary "cuda" "cpu" (gt $gpus 0)))
  "keys" (list $key) "secret" $.Values.secrets.training
) $region) }}
{{- end }}
