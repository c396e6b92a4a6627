"""Predicts who is in which channel, by the rules in ``docs/clients/subscriptions.md``. It uses no code of the hub."""

from dataclasses import dataclass, field

CHANNELS = ("room:A", "log:A")

# Why a device is in a channel. The last two come from hub.subscribe(), and also say how long a block lasts.
OWN, TOKEN, LASTING, BRIEF = "own", "token", "lasting", "brief"


@dataclass(eq=False)
class Device:
    name: str
    user: str
    token_channels: tuple[str, ...] = ()
    is_online: bool = False
    channels: dict[str, str] = field(default_factory=dict)


class Model:
    """``stored`` holds the subscriptions that survive reconnects. Like ``blocks``, it's keyed by user and channel."""

    def __init__(self):
        self.devices = [Device("phone", "ann"), Device("laptop", "ann", CHANNELS[:1]), Device("tablet", "bob")]
        self.stored = {}
        self.blocks = {}

    def online(self, user, only=None):
        return [each for each in self.devices if each.is_online and each.user == user and only in (None, each)]

    def is_blocked(self, user, channel):
        return (user, channel) in self.blocks or (user, None) in self.blocks

    def connect(self, device):
        """The device asks to get every channel back, even those that it was removed from."""
        stored = {channel: reason for (user, channel), reason in self.stored.items() if user == device.user}
        wanted = stored | dict.fromkeys(device.token_channels, TOKEN)
        device.is_online = not self.is_blocked(device.user, None)
        device.channels = {each: reason for each, reason in wanted.items() if not self.is_blocked(device.user, each)}

    def join(self, device, channel):
        if not self.is_blocked(device.user, channel):
            device.channels.setdefault(channel, OWN)

    def subscribe(self, user, channel, duration, only=None):
        if (user, channel) in self.blocks:
            return
        if only is None:
            self.stored[user, channel] = duration
        for device in self.online(user, only):
            if device.channels.get(channel) not in (OWN, TOKEN):
                device.channels[channel] = duration

    def unsubscribe(self, user, channel, only=None):
        if only is None or only.channels.get(channel) in (TOKEN, LASTING, BRIEF):
            self.stored.pop((user, channel), None)
        for device in self.online(user, only):
            device.channels.pop(channel, None)

    def disconnect(self, user, only=None):
        for device in self.online(user, only):
            device.is_online = False
            device.channels = {}

    def block(self, user, channel, duration):
        if self.blocks.get((user, channel)) != LASTING:
            self.blocks[user, channel] = duration
        for each in [channel] if channel else CHANNELS:
            self.unsubscribe(user, each)
        if channel is None:
            self.disconnect(user)

    def unblock(self, user, channel):
        self.blocks.pop((user, channel), None)

    def expire(self):
        for table in (self.stored, self.blocks, *(device.channels for device in self.devices)):
            for key in [key for key, value in table.items() if value == BRIEF]:
                del table[key]
