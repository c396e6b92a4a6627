# Passes on the paths of clients, and no others, to the service of kubernetes-serve.yml. It needs Gateway API 1.2 or
# later, and a Gateway with a listener for HTTPS. Set your host, and the names of your Gateway and its listener.
#
# A route cannot ask for these things, so set them in your controller:
# - Allow WebSockets. Some controllers need a policy for that, or `appProtocol: kubernetes.io/ws` on the service's port.
# - Let a connection be idle for longer than the time between the hub's pings (25 s).
# - Do not buffer or compress the responses.
# - Overwrite X-Forwarded-For and X-Forwarded-Proto.
# - Keep query strings out of the logs, because they can hold a token.
#
# While no pod is ready the Gateway answers with an error, which closes a plain EventSource, but no ZzolEventSource.
# See docs/clients/http.md.
#
# Do not add /dashboard or /api here. docs/running/proxies.md shows how operators reach the dashboard.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: zzol-relay
spec:
  parentRefs:
    - {name: public, sectionName: https}
  hostnames: [game.example]
  rules:
    - matches:
        - path: {type: PathPrefix, value: /connection}
      backendRefs:
        - {name: zzol-relay, port: 8000}
      # This limit is for the whole response, however busy it is. With its default, Envoy would cut each stream of
      # events after 15 s. 0s turns it off. If your controller does not support this field, raise its own limit.
      timeouts: {request: 0s}
    - matches:
        - path: {type: Exact, value: /emulation}
      backendRefs:
        - {name: zzol-relay, port: 8000}
