"""The foundation that all features build on: events, settings and connections. It never imports a feature.

Nearly every module uses ``config``, ``errors``, ``telemetry``, ``log`` or ``batches``. Read the subpackages as you need
them:

- ``events``: the ``Event`` class, its JSON payload, and its encoding as a stream entry.
- ``database``: table definitions, row states and MySQL connections.
- ``redis``: key names, stream entries, epochs and Redis connections.
- ``deployment``: state shared between processes, such as heartbeats, pauses and each stream's shards.
- ``background``: infrastructure for background loops, tasks and threads.
- ``reporting``: observers, and the masking that keeps passwords and payloads out of messages.
- ``config``: the settings of a single process.
- ``effective_settings``: the settings that apply to the whole deployment.
- ``requirements``: what the relay requires of MySQL and Redis.

The remaining modules are:

- ``part`` and ``context``: the interface that each feature implements, and the shared objects that it receives.
- ``retry_policy``: backoff, retry limits and throttling.
- ``http_client``: the client for all outgoing HTTP requests.
- ``interruptions``: recognizes exceptions raised by signals and time limits.
- ``lazy_names``: defers a package's imports until its names are first used.
- ``untraced``: keeps the relay's polling out of the application's traces.
- ``signals``: handles SIGTERM and SIGINT in long-running commands.
- ``private_access``: rules and helpers for using other libraries' private APIs.
- ``pyjwt_versions``: passes keys to PyJWT in the form that its version expects.
- ``listening``: opens the listening sockets for ``serve`` and the dashboard.
- ``matched_texts``: parts of messages that the relay's own code looks for.
- ``plurals``: puts counts into messages.
"""
