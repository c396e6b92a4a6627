"""The guard for messages that are logged only once."""

from zzol_relay.base.log import Once


def test_each_key_is_first_only_once():
    once = Once()
    assert [once.is_first(key) for key in ("a", "b", "a", "b")] == [True, True, False, False]


def test_guards_are_independent_and_need_no_key():
    one, other = Once(), Once()
    assert [one.is_first(), one.is_first(), other.is_first()] == [True, False, True]


def test_keys_beyond_the_limit_are_neither_first_nor_stored():
    once = Once(limit=2)
    assert [once.is_first(key) for key in ("a", "a", "b", "c", "a")] == [True, False, True, False, False]
    assert list(once.seen) == ["a", "b"]
