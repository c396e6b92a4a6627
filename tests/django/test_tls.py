"""The relay's connection is never weaker than Django's, however ``OPTIONS`` asks for TLS."""

from contextlib import closing

import pytest
from django.db import connections

from loadtest.harness.django_setup import database_entry
from tests.support.databases import ON_MYSQLDB_TOO
from tests.support.tls_matrix import CIPHER, LEAKY_DRIVERS, compare, outcome_of, read_cipher
from zzol_relay.django.databases import engine_of

pytestmark = [pytest.mark.release, pytest.mark.driver_tls]


def own_cipher(alias):
    with closing(connections[alias]) as connection, connection.cursor() as cursor:
        cursor.execute(CIPHER)
        return cursor.fetchone()[1]


@LEAKY_DRIVERS
@ON_MYSQLDB_TOO
def test_the_relay_is_as_strict_as_django(engine_driver, certificate_servers, tls_ways, configure):
    def connect_both(url, way):
        configure({"default": database_entry(url.replace("pymysql", engine_driver), **way)})
        relay = outcome_of(read_cipher, engine_of("default"))
        return outcome_of(own_cipher, "default"), relay

    compare(certificate_servers, [way for way in tls_ways if "in_url" not in way], connect_both)
