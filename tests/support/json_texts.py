"""Awkward JSON and awkward channels, and ways to compare JSON that lose nothing."""

import json
import random
from decimal import Decimal
from typing import Any

CARRIED = [
    '{"n": 100000000000000000001}', "[-9223372036854775809,18446744073709551616,9007199254740993]", "9" * 308,
    "1.10", "[0.1234567890123456789012,99999999999999.99,123456789012345678901234567890.5]", "[1E2,1e+2,1e-7,-0.0]",
    "[1e-400,5e-324,1.7976931348623157e308,1e307]", '"a\\u0000b"', '{"\\u0000":"\\uD83D\\uDE00\\/"}',
    '"é 방 😀 \u2028 \ufeff \x7f \uffff"', '{"a":1,"A":2,"a ":3,"a":4}', ' {\r\n"a" :\t[ ]\n} ', "null", '""',
    '"</pre><script>\'%s\\\\"', "[" * 30 + "1" + "]" * 30,
]  # fmt: skip
"""Every door takes these."""
DEEP = "[" * 254 + "1" + "]" * 254
"""The databases do not take this as an argument of the procedure."""
REFUSED = [
    b'"hi \\ud83d"', b'{"\\udc00":1}', b'"\xff"', b'"\xed\xa0\xbd"', b'"a\0b"', b'{"a\tb":1}', b"NaN",
    b"9" * 5000, b"1.", b"[" * 513 + b"1" + b"]" * 513, b"[" * 2000 + b"]" * 2000,
]  # fmt: skip
"""No door takes these as text."""
HUGE = [b"1e400", b"[-1.8e308]", b"9" * 309]
DEEPER = b"[" * 512 + b"1" + b"]" * 512
"""A backend may send these as text. Clients may not, and Python cannot write them."""
KEYS = ["a", "A", "á", "a\u0301", "a b", "ss", "ß", "😀", "😁", "\U0001fae8", "\U0001fae9" * 128, "a:\\'\"%_{b}"]
"""All differ. Python 3.11 knows a version of Unicode without the last two emoji."""
REFUSED_KEYS = ["a ", " a", "a\0", "a\n", "a\xa0", "a\u200db", "\ufeffa", "\U00013439", "😀" * 129]


def random_json(chance: random.Random, depth: int = 3) -> str:
    def digits(*counts: int) -> str:
        return str(chance.randrange(1, 10 ** chance.choice(counts)))

    def text() -> str:
        value = "".join(chance.choices('aA é"\\/\0\n\x7f\u2028방😀', k=chance.randrange(4)))
        return json.dumps(value, ensure_ascii=chance.random() < 0.5)

    match chance.randrange(7 if depth else 5):
        case 0:
            return chance.choice(("", "-")) + digits(1, 19, 20, 40)
        case 1:
            return f"{digits(1, 4)}.{digits(1, 4, 25)}{chance.choice(('', '0', 'e5', 'E-20', 'e+30'))}"
        case 2:
            return repr(chance.random() * 10 ** chance.randrange(-20, 20))
        case 3:
            return text()
        case 4:
            return chance.choice(("true", "false", "null"))
        case 5:
            return f"[{', '.join(random_json(chance, depth - 1) for _ in range(chance.randrange(5)))}]"
    return "{" + ",".join(f"{text()}:{random_json(chance, depth - 1)}" for _ in range(chance.randrange(5))) + "}"


def damaged(chance: random.Random, text: str) -> str:
    """``text`` with a small change, after which it may or may not be JSON."""
    at = chance.randrange(len(text))
    added = chance.choice([*'"\\,:[]{}.eE+-0 \t\n\0', "", "\\u", "\\ud83d", "\\udc00", "e308", "e400"])
    return text[:at] + added + text[at + chance.randrange(2) :]


def spelling(text: Any) -> str:
    """Equal for JSON with the same keys in the same order, the same strings, and numbers that are written alike."""
    text = text if isinstance(text, str) else bytes(text).decode()
    return ascii(json.loads(text, parse_float=str.encode, parse_int=str.encode, object_pairs_hook=tuple))


def meaning(text: Any) -> str:
    """Equal for JSON with the same integers, strings and floats."""
    return meaning_of(json.loads(text if isinstance(text, str) else bytes(text).decode()))


def meaning_of(value: Any) -> str:
    """The same for decoded data. A float is what it prints."""
    if isinstance(value, float | Decimal):
        return f"ratio{Decimal(str(value)).as_integer_ratio()}"
    if isinstance(value, dict):
        return f"{{{','.join(f'{key!a}:{meaning_of(inner)}' for key, inner in value.items())}}}"
    return f"[{','.join(map(meaning_of, value))}]" if isinstance(value, list) else ascii(value)
