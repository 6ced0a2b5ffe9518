# Gives every pod the DNS name POD.RELEASE.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/instance: {{ .Release.Name }}}
{{- if not .Values.secrets.invite }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-dashboard
spec:
  selector: {app.kubernetes.io/instance: {{ .Release.Name }}, app.kubernetes.io/component: dashboard}
  ports: [{name: http, port: 7780}]
{{- if .Values.broker.serviceType }}
{{- range $number, $_ := include "isles.brokers" . | splitList "," }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-broker-{{ $number }}
  annotations: {{ toJson $.Values.broker.serviceAnnotations }}
spec:
  {{- with $.Values.broker.loadBalancerSourceRanges }}
  {{- if ne $.Values.broker.serviceType "LoadBalancer" }}{{ fail "broker.loadBalancerSourceRanges needs broker.serviceType: LoadBalancer." }}{{ end }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  type: {{ $.Values.broker.serviceType }}
  selector: {statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-broker-{{ $number }}}
  ports: [{name: control, port: 7700}, {name: bulk, port: 7701}, {name: events, port: 7702}]
{{- end }}
{{- end }}
{{- end }}
