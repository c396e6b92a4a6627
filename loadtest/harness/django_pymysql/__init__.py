"""An ENGINE for Django, so that one process can use PyMySQL beside mysqlclient."""
