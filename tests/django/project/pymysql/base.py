"""Django's MySQL backend as it is after ``pymysql.install_as_MySQLdb()``, without changing the rest of the process."""

import importlib.util
import sys

import pymysql
import pymysql.constants
import pymysql.converters

_AS_MYSQLDB = {"MySQLdb": pymysql, "MySQLdb.constants": pymysql.constants, "MySQLdb.converters": pymysql.converters}
_before = {name: sys.modules.get(name) for name in _AS_MYSQLDB}
sys.modules.update(_AS_MYSQLDB)
try:
    _spec = importlib.util.find_spec("django.db.backends.mysql.base")
    _backend = importlib.util.module_from_spec(_spec)
    _spec.loader.exec_module(_backend)
finally:
    for _name, _module in _before.items():
        if _module is None:
            del sys.modules[_name]
        else:
            sys.modules[_name] = _module

DatabaseWrapper = _backend.DatabaseWrapper
