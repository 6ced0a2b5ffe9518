{{- with .Values.ingress }}{{ if .host }}
{{- if $.Values.secrets.invite }}{{ fail "secrets.invite installs no broker, so ingress.host has nothing to serve." }}{{ end }}
{{- $numbers := include "isles.brokers" $ | splitList "," | len | until }}
{{- range $numbers }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-websocket-{{ . }}
spec:
  selector: {statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-broker-{{ . }}}
  ports: [{name: websocket, port: 7704}]
{{- end }}
---
# Only the active broker listens, so each has its own path, and clients list both.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $.Release.Name }}
  annotations: {{ toJson .annotations }}
spec:
  {{- with .className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- if .tlsSecret }}
  tls: [{hosts: [{{ quote .host }}], secretName: {{ quote .tlsSecret }}}]
  {{- end }}
  rules:
    - host: {{ quote .host }}
      http:
        paths:
          {{- range $numbers }}
          - path: /{{ $.Release.Name }}/broker-{{ . }}
            pathType: Prefix
            backend: {service: {name: {{ $.Release.Name }}-websocket-{{ . }}, port: {name: websocket}}}
          {{- end }}
{{- end }}{{ end }}
