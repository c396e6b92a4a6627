"""Who a client is, and what its token allows.

A client's *grant* is its identity and permissions, from a verified token or from your backend.

1. ``tokens``: issues and checks tokens. ``ClientAuthenticator`` checks that one fits its connection or subscription.
2. ``jwks``: fetches the keys of a login service, and again if a token names an unknown key.
3. ``public_keys``: reads one of these keys, and says with which algorithms it may be used.

Checking a token never waits. Only a token with an unknown key waits for a fetch.
"""
