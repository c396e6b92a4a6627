# Forwards only client paths to the Service in kubernetes-serve.yml. Set your hostname and TLS secret.
# Prefer kubernetes-gateway.yml: these annotations are for ingress-nginx, which was retired in March 2026 and gets no
# security fixes. With another Ingress controller, use its equivalents of the three annotations.
#
# Set error-log-path to /dev/null in the controller's ConfigMap, because it logs full URLs, which can contain tokens.
# While no pod is ready, the controller returns 503. A plain EventSource then stops reconnecting, but ZzolEventSource retries.
# See docs/clients/http.md.
#
# Do not add /dashboard or /api here. docs/running/deploy.md shows how operators reach the dashboard.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: zzol-relay
  annotations:
    # Forward streamed responses immediately.
    nginx.ingress.kubernetes.io/proxy-buffering: "off"
    # Must be longer than the hub's ping interval (25 s).
    nginx.ingress.kubernetes.io/proxy-read-timeout: "60"
    # Don't log requests, because query strings can contain tokens.
    nginx.ingress.kubernetes.io/enable-access-log: "false"
spec:
  ingressClassName: nginx
  tls:
    - {hosts: [game.example], secretName: game-example-tls}
  rules:
    - host: game.example
      http:
        paths:
          - {path: /connection, pathType: Prefix, backend: {service: {name: zzol-relay, port: {name: http}}}}
          - {path: /emulation, pathType: Exact, backend: {service: {name: zzol-relay, port: {name: http}}}}
