"""The finding about the limit on blocks."""

from __future__ import annotations

from collections.abc import Iterator

from zzol_relay.hub.blocks.change import MAX_BLOCKS
from zzol_relay.operations.diagnosis import Finding
from zzol_relay.operations.diagnosis.facts import Facts

_WARNING_RATIO = 0.8


def check_blocks(facts: Facts) -> Iterator[Finding]:
    count = facts.sample.blocks
    if count >= _WARNING_RATIO * MAX_BLOCKS:
        is_full = count >= MAX_BLOCKS
        consequence = "New blocks are refused" if is_full else f"At {MAX_BLOCKS:,}, new blocks will be refused"
        yield Finding(
            "block-limit", "critical" if is_full else "warning",
            f"There are {count:,} active blocks. {consequence}.",
            "Lift the blocks that you no longer need, and give new ones an end with 'until'. For closed accounts, stop"
            " issuing tokens, and block the user only until the last token expires.",
            link="/blocks", command="zzol-relay blocks list",
        )  # fmt: skip
