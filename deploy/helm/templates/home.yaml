{{- if not .Values.secrets.invite }}
{{- $brokers := include "isles.brokers" . }}
{{- $isShared := not (empty .Values.secrets.store) }}
{{- $serve := print "isles broker --store /data/store --bind 0.0.0.0 --health-port 7703" (empty .Values.ingress.host | ternary "" " --websocket-port 7704") }}
{{- /* A stop also ends the sleep, and counts as a success. */}}
{{- $idle := "trap 'kill $!; exit 0' TERM; sleep infinity & wait" }}

{{- include "isles.workload" (list . (dict
  "name" "broker" "image" "broker" "replicas" (ternary 2 1 $isShared) "probe" (ternary 0 7703 .Values.broker.stopped) "hasBudget" true
  "command" (ternary "sh -c" $serve .Values.broker.stopped) "arguments" (ternary (list $idle) list .Values.broker.stopped)
  "env" (dict "ISLES_BROKER__KEYS" "/keys")
  "keys" (list "broker.key" "allowed.toml" "revoked.txt") "secret" .Values.secrets.store
) (ternary (omit .Values.broker "storage") .Values.broker $isShared)) }}

{{- include "isles.workload" (list . (dict
  "name" "outer" "image" "train" "replicas" .Values.outer.replicas "hasBudget" true
  "command" (print "isles supervise --hold isles outer --id $(POD) --scratch-dir /data --key /keys/outer.key --broker " $brokers)
  "keys" (list "outer.key")
) .Values.outer) }}

{{- include "isles.workload" (list . (dict
  "name" "evaluator" "image" "train" "replicas" .Values.evaluator.replicas "trains" true
  "command" (print "isles supervise --hold isles evaluate --id $(POD) --save-dir /data/models --key /keys/operator.key --broker " $brokers)
  "env" (dict "HF_HOME" "/data/cache" "ISLES_OPERATOR__KEY" "/keys/operator.key")
  "keys" (list "operator.key") "secret" .Values.secrets.training
) .Values.evaluator) }}

{{- include "isles.workload" (list . (dict
  "name" "follower" "image" "train" "replicas" .Values.follower.replicas "trains" true
  "command" (print "isles follow --stay --output /data/result --broker " $brokers)
  "arguments" (empty .Values.follower.onEvent | ternary list (list (print "--on-event=" (replace "$" "$$" .Values.follower.onEvent))))
  "env" (dict "HF_HOME" "/data/cache" "ISLES_OPERATOR__KEY" "/keys/operator.key")
  "keys" (list "operator.key") "secret" .Values.secrets.training
) .Values.follower) }}

{{- include "isles.workload" (list . (dict
  "name" "dashboard" "image" "broker" "replicas" .Values.dashboard.replicas "probe" 7780
  "command" (print "isles dashboard --host 0.0.0.0 --port 7780 --broker " $brokers)
  "env" (dict "ISLES_OPERATOR__KEY" "/keys/operator.key")
  "keys" (list "operator.key") "secret" .Values.secrets.dashboard
) .Values.dashboard) }}
{{- end }}
