# Forwards only client paths to the Service in kubernetes-serve.yml. Requires Gateway API 1.2 or later, and a Gateway
# with an HTTPS listener. Set your hostname, and the names of your Gateway and its listener.
#
# Configure the following in your controller, because a route can't specify them:
# - Allow WebSockets. Some controllers need a policy for that, or `appProtocol: kubernetes.io/ws` on the service's port.
# - Set the idle timeout above the hub's ping interval (25 s).
# - Do not buffer or compress the responses.
# - Overwrite X-Forwarded-For and X-Forwarded-Proto.
# - Keep query strings out of the logs, because they can hold a token.
#
# While no pod is ready, the Gateway returns errors. A plain EventSource then stops reconnecting, but ZzolEventSource retries.
# See docs/clients/http.md.
#
# Do not add /dashboard or /api here. docs/running/deploy.md shows how operators reach the dashboard.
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
      # Disable the request timeout, which applies even to an active stream. By default, Envoy would close every event stream
      # after 15 s. If your controller doesn't support this field, raise the timeout in the controller's settings.
      timeouts: {request: 0s}
    - matches:
        - path: {type: Exact, value: /emulation}
      backendRefs:
        - {name: zzol-relay, port: 8000}
