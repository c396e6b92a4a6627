"""The Django project, with the lifespan of the guide."""

from channels.routing import ProtocolTypeRouter

from tests.adapters.programs import channels_server
from tests.support.pages import Page

_guide = {}
exec(Page("guides/channels.md").programs["layer_lifespan.py"], _guide)

app = ProtocolTypeRouter(channels_server.app.application_mapping | {"lifespan": _guide["lifespan"]})
