"""The dashboard: an ASGI application that shows problems of a deployment and handles its dead letters.

``relay.dashboard(…)`` creates it, ``zzol-relay dashboard`` serves it. It needs the extra ``dashboard``.

To read the code, begin with ``app``, which has the routes. A request passes the middleware in ``headers`` and
``root_path``. ``pages`` then checks it with ``auth`` and ``origins``. Each page has a module: ``overview`` (with
``live``, ``charts`` and ``consumer_rows``), ``failure_lists`` (with ``payloads``), ``job_pages`` (with ``jobs``),
``events``, ``scheduled``, ``pauses``, ``clients``, and ``login`` (with ``rate_limit``). ``forms`` parses POST bodies,
and ``menu`` counts dead letters for the navigation.
"""

import sys

from zzol_relay.base.early.lazy_adapters import add_arguments, add_members
from zzol_relay.dashboard.app import make_dashboard
from zzol_relay.dashboard.auth import Access, Authenticator, Viewer

__all__ = ["Access", "Authenticator", "Viewer", "make_dashboard"]

add_members(Access, "dashboard_arguments.OldAccess", asks="Use has_login.")  # compat
add_arguments(sys.modules[__name__], "make_dashboard", "dashboard_arguments.make_dashboard")  # compat
