"""The example for psycopg with an unchanged pool, which neither reorders the hosts nor retries a connection early."""

import sys
from pathlib import Path

from payments import Database, serve
from psycopg_pool import ConnectionPool

conninfo = Path(sys.argv[1]).read_text().strip()
database = Database(conninfo)
database.pool = ConnectionPool(conninfo, open=False)
serve(database)
