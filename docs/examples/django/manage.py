"""A small Django project for docs/two-sites.md. SHOP_DB is the connection string of one site."""

import os
import sys

from django.conf import settings
from django.core.management import execute_from_command_line
from psycopg.conninfo import conninfo_to_dict

options = conninfo_to_dict(os.environ["SHOP_DB"])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
settings.configure(
    DATABASES={"default": database},
    DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "shop"],
)
execute_from_command_line(sys.argv)
