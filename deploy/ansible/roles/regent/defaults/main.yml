# On the machine that runs Ansible: the package, and the directory of `regent deploy`. The role makes the directory
# once. It holds the key of the authority: keep it safe.
regent_package: "{{ playbook_dir }}/regent.deb"
regent_dir: "{{ playbook_dir }}/prod"

# For each host: the address at which the others reach it, and ZONE or REGION/ZONE.
regent_ip: "{{ ansible_default_ipv4.address }}"
regent_place: ""

# The major version of PostgreSQL: by default the distribution's own, and on other releases the newest tested one.
regent_postgresql_version: >-
  {{ {"bullseye": 13, "bookworm": 15, "trixie": 17, "jammy": 14, "noble": 16}.get(ansible_distribution_release, 18) }}
regent_postgresql_package: "postgresql-{{ regent_postgresql_version }}"
# The first database. The password of its user is in app-password in regent_dir.
regent_app_user: app
regent_app_database: app
# How long a host may take to come back, or to copy the data.
regent_wait: 10m
