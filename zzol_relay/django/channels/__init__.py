"""A channel layer for Django Channels. docs/guides/channels.md is its guide.

``layer`` records or publishes each message. ``mailboxes`` has the groups and the queues of this process's sockets.
"""

from zzol_relay.django.channels.layer import ChannelLayer

__all__ = ["ChannelLayer"]
