# Passes on the paths of clients, and no others, to the service of kubernetes-serve.yml. Set your host and its secret.
# The annotations are those of ingress-nginx, which was retired in March 2026 and gets no security fixes. So prefer
# kubernetes-gateway.yml. With another Ingress controller, ask for the same three things as these annotations.
#
# The controller's error log has whole addresses too, and so tokens: set error-log-path in its ConfigMap to /dev/null.
# While no pod is ready it answers 503, which closes a plain EventSource, but no ZzolEventSource. See docs/clients/http.md.
#
# Do not add /dashboard or /api here. docs/running/proxies.md shows how operators reach the dashboard.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: zzol-relay
  annotations:
    # Pass on each part of a response at once.
    nginx.ingress.kubernetes.io/proxy-buffering: "off"
    # Longer than the time between the hub's pings (25 s).
    nginx.ingress.kubernetes.io/proxy-read-timeout: "60"
    # A query string can hold a token.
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
