"""Summarize the errors of the events that an action covers."""

from __future__ import annotations

import dataclasses
import re
from collections import Counter, defaultdict
from collections.abc import Iterable

_WORD = re.compile(r"([\w-]+)")
_MAX_VARIANTS = 10


@dataclasses.dataclass(frozen=True, slots=True)
class FoldedMessage:
    """One line of a preview. ``messages`` maps each exact message to its number of events."""

    text: str
    messages: Counter[str]


def fold(errors: Iterable[str]) -> list[FoldedMessage]:
    """Fold the errors into preview lines, most frequent first.

    Among messages with the same first word and punctuation, a word that has over ten variants becomes ``…``. One
    "HTTP 500" thus stands out among 150 "HTTP 404"s with different IDs. Error groups can't do this: they ignore
    numbers such as status codes, yet are split by IDs that contain letters.
    """
    counts = Counter(errors)
    by_shape = defaultdict(list)
    for message in counts:
        parts = _WORD.split(message)
        first_word = parts[1:2]
        punctuation = parts[::2]
        by_shape[(*first_word, *punctuation)].append(parts)
    lines: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for similar in by_shape.values():
        varies = [len(set(variants)) > _MAX_VARIANTS for variants in zip(*similar, strict=True)]
        for parts in similar:
            message = "".join(parts)
            text = "".join("…" if is_folded else part for part, is_folded in zip(parts, varies, strict=True))
            lines[text][message] = counts[message]
    folded = [FoldedMessage(text, messages) for text, messages in lines.items()]
    return sorted(folded, key=lambda line: (-line.messages.total(), line.text))
