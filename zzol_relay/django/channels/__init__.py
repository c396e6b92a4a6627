"""A channel layer for Django Channels. docs/guides/channels.md is its guide.

1. ``layer``: checks each call, and decides whether it is recorded or direct.
2. ``delivery``: records or publishes it, and reads the stream. ``in_tests`` does that within the process.
3. ``order``: chooses the channel of its event.
4. ``direct_sends``: waits through a stall of Redis, and lets a group change follow a send.
5. ``mailboxes``: the groups and the queues of this process's sockets.
"""

from zzol_relay.django.channels.layer import ChannelLayer

__all__ = ["ChannelLayer"]
