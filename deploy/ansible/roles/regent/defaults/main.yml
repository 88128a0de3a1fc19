# Paths on the machine that runs Ansible: the package, and the output directory of `regent deploy`. The role creates
# that directory on its first run. It contains the CA key, so keep it safe.
regent_package: "{{ playbook_dir }}/regent.deb"
regent_dir: "{{ playbook_dir }}/prod"

# Set these per host: the address at which the other hosts reach it, and its location as ZONE or REGION/ZONE.
regent_ip: "{{ ansible_default_ipv4.address }}"
regent_place: ""

# The kind of hosts, which determines the timeouts: lan, cloud or noisy. It is used only on the first run.
regent_environment: lan

# The major version of PostgreSQL. The default is the distribution's own version, or the newest tested version if the
# distribution's release is not listed here.
regent_postgresql_version: >-
  {{ {"bullseye": 13, "bookworm": 15, "trixie": 17, "jammy": 14, "noble": 16}.get(ansible_distribution_release, 18) }}
regent_postgresql_package: "postgresql-{{ regent_postgresql_version }}"
# The application's user and database. The user's password is stored in the file app-password in regent_dir.
regent_app_user: app
regent_app_database: app
# How long to wait for a host to restart, or to clone the database.
regent_wait: 10m
